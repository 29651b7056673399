use futures::TryStreamExt as _;
use tokio::time::{Instant, timeout};
use trunkline_ports::objects::KeyRing as _;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn open(objects: &MemoryObjects, from: &str, to: &str) -> Arc<dyn ObjectStore> {
    objects.ports(&from.into()).stores.open(&to.into(), &url_of(to)).unwrap()
}

fn setup() -> (MemoryObjects, MemoryLocation, Arc<dyn ObjectStore>) {
    let objects = MemoryObjects::new(&Random::new(1));
    let (location, store) = (objects.of("nyc"), open(&objects, "nyc", "nyc"));
    (objects, location, store)
}

async fn put(store: &Arc<dyn ObjectStore>, path: &str) -> Result<(), ObjectError> {
    store.put(path.to_owned(), vec!["01".into(), "234".into()]).await
}

async fn list(store: &Arc<dyn ObjectStore>) -> Vec<String> {
    store.list("a".to_owned()).map_ok(|listed| listed.path).try_collect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn requests_take_the_latency_and_are_counted() {
    let (_, location, store) = setup();
    location.set_latency(SECOND);
    let start = Instant::now();
    put(&store, "a/1").await.unwrap();
    put(&store, "ab/1").await.unwrap();
    assert_eq!(store.get("a/1".to_owned(), Some(3..9)).await.unwrap(), "34");
    assert_eq!(store.get("a/2".to_owned(), None).await, Err(ObjectError::Missing));
    assert_eq!(list(&store).await, ["a/1"]);
    assert_eq!(start.elapsed(), 5 * SECOND);
    let expected = Traffic { puts: 2, gets: 2, lists: 1, deletes: 0, put_bytes: 10, get_bytes: 2 };
    assert_eq!(location.traffic(), expected);
}

#[tokio::test(start_paused = true)]
async fn failed_puts_can_take_effect() {
    let (_, location, store) = setup();
    location.lose_responses(1);
    put(&store, "a/1").await.unwrap_err();
    location.heal();
    location.apply_puts_late(1, SECOND);
    put(&store, "a/2").await.unwrap_err();
    assert_eq!(location.paths(), ["a/1"]);
    sleep(SECOND).await;
    assert_eq!(location.paths(), ["a/1", "a/2"]);
}

#[tokio::test(start_paused = true)]
async fn stale_listing_has_deleted_objects_and_lacks_new_ones() {
    let (objects, location, store) = setup();
    let deleted = Arc::new(Mutex::new(Vec::new()));
    let log = deleted.clone();
    objects.watch_deletions(move |deletion| log.locked().push(deletion.path.to_owned()));
    put(&store, "a/1").await.unwrap();
    location.set_listing_lag(SECOND);
    put(&store, "a/2").await.unwrap();
    store.delete(vec!["a/1".to_owned(), "a/3".to_owned()]).await.unwrap();
    assert_eq!(*deleted.locked(), ["a/1"]);
    assert_eq!(list(&store).await, ["a/1"]);
    sleep(SECOND).await;
    assert_eq!(list(&store).await, ["a/2"]);
}

#[tokio::test(start_paused = true)]
async fn hanging_request_continues_after_the_outage() {
    let (_, location, store) = setup();
    location.set_outage(Some(Outage::Hang));
    let mut request = store.put("a/1".to_owned(), Vec::new());
    timeout(SECOND, &mut request).await.unwrap_err();
    location.set_outage(None);
    request.await.unwrap();
    location.set_outage(Some(Outage::Refuse));
    assert!(matches!(put(&store, "a/1").await, Err(ObjectError::Refused(_))));
}

#[tokio::test(start_paused = true)]
async fn cut_off_datacenter_reaches_only_its_own_location() {
    let (objects, ..) = setup();
    objects.cut_off("nyc");
    for (from, to, works) in
        [("nyc", "nyc", true), ("nyc", "sea", false), ("sea", "nyc", false), ("sea", "mci", true)]
    {
        assert_eq!(put(&open(&objects, from, to), "a/1").await.is_ok(), works, "{from} to {to}");
    }
}

#[test]
fn object_key_needs_one_of_the_keys_of_its_time() {
    let keys = MemoryKeys::new(&Random::new(1), "old");
    keys.set(&["old", "new"]);
    let (key, encrypted) = keys.generate().unwrap();
    keys.set(&["new"]);
    assert_eq!(keys.decrypt(&encrypted).unwrap().0, key.0);
    keys.set(&["other"]);
    keys.decrypt(&encrypted).unwrap_err();
}
