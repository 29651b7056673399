use std::fs;

use super::*;

const ROLE: Role = Role::MessageStore;

fn open(path: &Path) -> Result<Directory, DirectoryError> {
    Directory::open(path, ROLE)
}

#[test]
fn reopening_keeps_node_and_increments_incarnation() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("deep/new");
    let first = open(&path).unwrap();
    let (node, incarnation) = (first.node(), first.incarnation());
    assert_ne!(node, NodeId(0));
    assert_eq!(incarnation.counter, 1);
    drop(first);

    let second = open(&path).unwrap();
    assert_eq!(second.node(), node);
    assert_eq!(second.incarnation().counter, 2);
    assert_ne!(second.incarnation().random, incarnation.random);
}

#[test]
fn emptied_directory_gets_new_id() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("node");
    let before = open(&path).unwrap().node();
    fs::remove_dir_all(&path).unwrap();
    assert_ne!(open(&path).unwrap().node(), before);
}

#[test]
fn lock_lasts_until_last_handle() {
    let temporary = tempfile::tempdir().unwrap();
    let handle = open(temporary.path()).unwrap();
    let clone = handle.clone();
    drop(handle);
    let error = open(temporary.path()).unwrap_err();
    assert!(error.to_string().ends_with("is in use by another process"), "{error}");
    drop(clone);
    assert_eq!(open(temporary.path()).unwrap().incarnation().counter, 2, "the refused start was not counted");
}

#[test]
fn documents_are_replaced_atomically() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = open(temporary.path()).unwrap();
    assert_eq!(directory.load("map").unwrap(), None);
    directory.save("map", br#"{"text": "a long first version"}"#).unwrap();
    directory.save("map", br#"{"text": "second"}"#).unwrap();
    assert_eq!(directory.load("map").unwrap().unwrap(), br#"{"text": "second"}"#);
    drop(directory);
    assert_eq!(open(temporary.path()).unwrap().load("map").unwrap().unwrap(), br#"{"text": "second"}"#);
}

#[tokio::test]
async fn background_save_writes_document() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = open(temporary.path()).unwrap();
    directory.save_in_background("map", br#"{"text": "here"}"#.to_vec()).await.unwrap();
    assert_eq!(directory.load("map").unwrap().unwrap(), br#"{"text": "here"}"#);
}

#[test]
fn invalid_directory_gives_one_line_error() {
    let identity = |text: &'static str| {
        move |path: &Path| document::save(&path.join("identity.json"), text.as_bytes()).unwrap()
    };
    let other_role = r#"{"format": 6, "node": "00000000000000aa", "role": "message-id", "created_ms": 0}"#;
    let zero_id = r#"{"format": 6, "node": "0000000000000000", "role": "message-store", "created_ms": 0}"#;
    type Damage = Box<dyn Fn(&Path)>;
    let cases: [(Damage, &str); 8] = [
        (Box::new(identity(r#"{"format": 1}"#)), "has format 1, but this version reads only format 6"),
        (Box::new(identity(other_role)), "belongs to a message-id node, not to a message-store node"),
        (Box::new(identity(zero_id)), "a node's id is not 0"),
        (Box::new(identity(r#"{"format": 9, "shape": "unheard of"}"#)), "has format 9; this version knows"),
        (Box::new(identity("{")), "cannot be understood"),
        (
            Box::new(|path| fs::write(path.join("incarnation.json"), "{").unwrap()),
            "incarnation.json is corrupt",
        ),
        (Box::new(|path| fs::remove_file(path.join("incarnation.json")).unwrap()), "it is missing"),
        (
            Box::new(|path| {
                fs::remove_file(path.join("identity.json")).unwrap();
                fs::create_dir(path.join("store")).unwrap();
            }),
            "holds a store and no identity",
        ),
    ];
    for (damage, expected) in cases {
        let temporary = tempfile::tempdir().unwrap();
        drop(open(temporary.path()).unwrap());
        damage(temporary.path());
        let line = open(temporary.path()).unwrap_err().to_string();
        assert!(line.contains(expected) && !line.contains('\n'), "{line:?} does not say {expected:?}");
    }
}

#[test]
fn crash_before_identity_starts_new_node() {
    let temporary = tempfile::tempdir().unwrap();
    drop(open(temporary.path()).unwrap());
    fs::remove_file(temporary.path().join("identity.json")).unwrap();
    assert_eq!(open(temporary.path()).unwrap().incarnation().counter, 1);
}

#[test]
fn interrupted_save_keeps_old_document() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = open(temporary.path()).unwrap();
    directory.save("map", br#"{"text": "old"}"#).unwrap();
    fs::write(temporary.path().join("documents/map.new"), b"half of the n").unwrap();
    assert_eq!(directory.load("map").unwrap().unwrap(), br#"{"text": "old"}"#);
}

#[test]
fn every_flipped_bit_is_detected() {
    let temporary = tempfile::tempdir().unwrap();
    open(temporary.path()).unwrap().save("map", br#"{"version": 1}"#).unwrap();
    for name in ["identity.json", "incarnation.json", "documents/map"] {
        let path = temporary.path().join(name);
        let intact = fs::read(&path).unwrap();
        serde_json::from_slice::<serde_json::Value>(&intact).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, flipped).unwrap();
            assert!(
                matches!(document::load(&path), Err(DirectoryError::Checksum { .. })),
                "{name}, bit {bit}"
            );
        }
        let error = open(temporary.path()).and_then(|directory| directory.load("map")).unwrap_err();
        assert!(error.to_string().contains(&format!("{name} is corrupt")), "{error}");
        fs::write(&path, intact).unwrap();
    }
}

#[test]
fn copies_are_recognized_until_accepted() {
    let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let open = |path: &Path| Directory::open(path, Role::MessageId).unwrap();
    let copy_files = |from: &Path, to: &Path| {
        for name in ["identity.json", "incarnation.json", "fingerprint.json"] {
            fs::copy(from.join(name), to.join(name)).unwrap();
        }
    };
    assert!(!open(original.path()).is_copy());
    copy_files(original.path(), copy.path());
    assert!(!open(original.path()).is_copy(), "a restart");
    copy_files(copy.path(), original.path());
    for directory in [copy.path(), original.path()] {
        assert!(open(directory).is_copy());
        assert!(open(directory).is_copy(), "a second start");
        open(directory).accept_copy().unwrap();
        assert!(!open(directory).is_copy());
    }
}
