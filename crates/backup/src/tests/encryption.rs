//! Encrypted locations. tests/e2e/api checks them against the `age` program.

use age::secrecy::ExposeSecret as _;
use bytes::Bytes;
use object_store::path::Path;
use trunkline_objects::{AGE_PREFIX, Keys};

use super::*;

struct KeyPair {
    secret: String,
    public: String,
}

impl KeyPair {
    #[expect(deprecated, reason = "`age-keygen` creates X25519 keys by default")]
    fn new() -> Self {
        let key = age::x25519::Identity::generate();
        Self { secret: key.to_string().expose_secret().to_owned(), public: key.to_public().to_string() }
    }

    fn post_quantum() -> Self {
        let key = age::pq::Identity::generate();
        Self { secret: key.to_string().expose_secret().to_owned(), public: key.to_public().to_string() }
    }

    fn open(&self, store: &Store, further: &[&Self]) -> Location {
        let further: Vec<String> = further.iter().map(|pair| pair.public.clone()).collect();
        store.location().with_keys(Some(Keys::parse(self.secret.as_bytes(), &further).unwrap()))
    }
}

async fn stored(store: &Store, name: &Path) -> Bytes {
    store.objects.get(name).await.unwrap().bytes().await.unwrap()
}

#[tokio::test]
async fn each_recipient_can_prune_and_restore() {
    for new in [KeyPair::new as fn() -> KeyPair, KeyPair::post_quantum] {
        let (cluster, store, job, recovery) = (source(), Store::default(), new(), new());
        let location = job.open(&store, &[&recovery]);
        back_up(&cluster, &location).await.unwrap();
        push(&cluster, "orders", 2);
        back_up(&cluster, &location).await.unwrap();
        assert_eq!(
            store.names(&format!("data/{:020}", 2)).await.len(),
            3,
            "contents, one index, and messages"
        );
        assert_eq!(prune(&recovery.open(&store, &[]), &KEEP_ONE).await.unwrap().removed, [1]);
        for pair in [job, recovery] {
            assert_eq!(restored(&pair.open(&store, &[]), None).await, cluster.contents());
        }
        for name in store.names("").await {
            assert!(stored(&store, &name).await.starts_with(AGE_PREFIX), "{name}");
        }
    }
}

#[tokio::test]
async fn other_keys_change_nothing() {
    let (cluster, job, other) = (source(), KeyPair::new(), KeyPair::new());
    // A first backup that has failed decides too, if it has begun to write objects.
    for is_committed in [false, true] {
        let (plain, encrypted) = (Store::default(), Store::default());
        for location in [plain.location(), job.open(&encrypted, &[])] {
            location.prepare().await.unwrap();
            if is_committed {
                back_up(&cluster, &location).await.unwrap();
            }
        }
        let names = (plain.names("").await, encrypted.names("").await);
        for (location, expected) in [
            (encrypted.location(), Error::KeyMissing),
            (other.open(&encrypted, &[&job]), Error::WrongKey),
            (job.open(&plain, &[]), Error::NotEncrypted),
        ] {
            let mut errors = vec![create(&cluster, &location, &FULL, QUIET).await.unwrap_err()];
            if is_committed {
                errors.push(list(&location).await.unwrap_err());
                errors.push(verify(&location, Some(1), QUIET).await.unwrap_err());
                errors.push(prune(&location, &KEEP_ONE).await.unwrap_err());
            }
            assert!(errors.iter().all(|error| error.to_string() == expected.to_string()), "{errors:?}");
        }
        let result = back_up(&cluster, &job.open(&encrypted, &[&other])).await;
        assert!(matches!(result, Err(Error::OtherRecipients)), "{result:?}");
        assert_eq!((plain.names("").await, encrypted.names("").await), names);
    }
}

#[tokio::test]
async fn backup_that_saves_nothing_leaves_the_location_empty() {
    let (cluster, store) = (source(), Store::default());
    cluster.before_calls(|_, _| Err(Status::permission_denied("no grant")));
    back_up(&cluster, &store.location()).await.unwrap_err();
    assert!(store.names("").await.is_empty());
}

#[tokio::test]
async fn forgotten_recipient_is_rejected() {
    let (cluster, store, job) = (source(), Store::default(), KeyPair::new());
    back_up(&cluster, &job.open(&store, &[&KeyPair::new()])).await.unwrap();
    assert!(matches!(back_up(&cluster, &job.open(&store, &[])).await, Err(Error::OtherRecipients)));
}

#[tokio::test]
async fn lost_list_of_recipients_is_not_replaced() {
    let (cluster, store, job, recovery) = (source(), Store::default(), KeyPair::new(), KeyPair::new());
    back_up(&cluster, &job.open(&store, &[&recovery])).await.unwrap();
    let name = Path::from("recipients.json");
    let truncated = stored(&store, &name).await.slice(..100);
    for content in [None, Some(truncated)] {
        match content {
            Some(content) => drop(store.objects.put(&name, content.into()).await.unwrap()),
            None => store.objects.delete(&name).await.unwrap(),
        }
        let result = back_up(&cluster, &job.open(&store, &[])).await;
        assert!(matches!(result, Err(Error::RecipientsLost)), "{result:?}");
        assert_eq!(restored(&recovery.open(&store, &[]), None).await, cluster.contents());
    }
}

#[tokio::test]
async fn truncated_swapped_and_decrypted_objects_are_damage() {
    let (cluster, original, job) = (source(), Store::default(), KeyPair::new());
    let keys = Keys::parse(job.secret.as_bytes(), &[]).unwrap();
    for _ in 0..2 {
        create(&cluster, &job.open(&original, &[]), &FULL, QUIET).await.unwrap();
    }
    let manifests = original.names("manifests").await;
    let mut names = original.names(&format!("data/{:020}", 2)).await;
    names.push(manifests[1].clone());
    for name in names {
        let (content, swapped) = (stored(&original, &name).await, stored(&original, &manifests[0]).await);
        let decrypted = Bytes::from(keys.decrypt(&content).unwrap());
        for damaged in [content.slice(..content.len() - 1), content.slice(..5), swapped, decrypted] {
            let store = original.fork();
            store.objects.put(&name, damaged.into()).await.unwrap();
            let (location, target) = (job.open(&store, &[]), FakeCluster::new(2));
            match restore(&target, &location, &RestoreOptions::default(), QUIET).await {
                Err(Error::Damaged(damaged)) => assert_eq!(damaged[0].object, name.as_ref()),
                other => panic!("{name}: {other:?}"),
            }
            assert_eq!(verify(&location, Some(1), QUIET).await.unwrap().damaged, []);
        }
    }
}

#[tokio::test]
async fn names_do_not_reveal_equal_content() {
    let location = KeyPair::new().open(&Store::default(), &[]);
    let put = || location.put(1, "payload", Bytes::from_static(b"yes"));
    assert_ne!(put().await.unwrap().name, put().await.unwrap().name);
}

#[tokio::test]
async fn lost_commit_response_is_success_with_keys() {
    let store = Store::default();
    store.faults().repeat_commit = true;
    assert_eq!(back_up(&source(), &KeyPair::new().open(&store, &[])).await.unwrap().number, 1);
}

#[test]
fn invalid_keys_are_not_quoted() {
    let KeyPair { secret, public } = KeyPair::new();
    for (file, further) in [
        (String::new(), vec![]),
        (public, vec![]),
        (format!("{secret}x"), vec![]),
        (secret.clone(), vec![secret.clone()]),
    ] {
        let error = Error::from(Keys::parse(file.as_bytes(), &further).unwrap_err());
        assert!(matches!(&error, Error::InvalidKey(text) if !text.contains(&secret)), "{error}");
    }
}
