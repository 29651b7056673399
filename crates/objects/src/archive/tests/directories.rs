use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use futures::future::try_join_all;
use tempfile::tempdir;

use super::*;
use crate::archive::directory::{ABANDONED_AFTER, UNFINISHED, has_room};

#[tokio::test]
async fn directory_meets_the_contract() {
    let (data, absolute) = (tempdir().unwrap(), tempdir().unwrap());
    for url in ["archive/new", &format!("file://{}", absolute.path().display())] {
        check_contract(&*open(data.path(), None, url).unwrap()).await;
    }
    assert!(absolute.path().join("c/marker").exists() && !absolute.path().join("c/1/b").exists());
    let mode = |path: &str| fs::metadata(data.path().join(path)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["archive", "archive/new/c", "archive/new/c/marker"].map(mode), [0o700, 0o700, 0o600]);
    assert_eq!(fs::read_dir(absolute.path().join(UNFINISHED)).unwrap().count(), 0);
}

#[tokio::test]
async fn missing_root_is_refused_and_not_created() {
    let data = tempdir().unwrap();
    let unmounted = data.path().join("unmounted");
    for (data, url) in [(data.path(), unmounted.to_str().unwrap()), (&unmounted, "archive")] {
        for error in errors(&*open(data, None, url).unwrap()).await {
            assert!(matches!(&error, ObjectError::Refused(text) if text.contains("no directory")), "{error}");
        }
    }
    assert!(!unmounted.exists());
}

#[tokio::test]
async fn processes_share_a_directory_next_to_their_data() {
    let (machine, other_disk) = (tempdir().unwrap(), tempdir().unwrap());
    symlink(other_disk.path(), machine.path().join("sea")).unwrap();
    let [nyc, sea] = ["nyc", "sea"].map(|name| open(&machine.path().join(name), None, "../archive").unwrap());
    put(&*sea, "c/a").await.unwrap();
    assert_eq!(list(&*nyc, "c").await.unwrap(), ["c/a 10"]);
    assert!(machine.path().join("archive/c/a").exists());
}

#[tokio::test]
async fn file_of_a_crashed_writer_is_never_listed_and_is_deleted_later() {
    let data = tempdir().unwrap();
    let store = open(data.path(), None, "archive").unwrap();
    put(&*store, "c/a").await.unwrap();
    let [old, recent] = ["old", "recent"].map(|name| data.path().join("archive").join(UNFINISHED).join(name));
    let now = File::create(&recent).unwrap().metadata().unwrap().modified().unwrap();
    File::create(&old).unwrap().set_modified(now - 2 * ABANDONED_AFTER).unwrap();
    assert_eq!(list(&*store, "").await.unwrap(), ["c/a 10"]);
    assert_eq!((old.exists(), recent.exists()), (false, true));
}

#[tokio::test]
async fn writers_can_write_the_same_objects_at_once() {
    let data = tempdir().unwrap();
    let store = open(data.path(), None, "archive").unwrap();
    try_join_all(["c/1/a", "c/2/a"].repeat(20).into_iter().map(|path| put(&*store, path))).await.unwrap();
    assert_eq!(list(&*store, "c").await.unwrap(), ["c/1/a 10", "c/2/a 10"]);
}

#[test]
fn objects_do_not_fill_the_disk() {
    const GIB: u64 = 1 << 30;
    assert!(has_room(GIB, 11 * GIB, 100 * GIB) && !has_room(GIB + 1, 11 * GIB, 100 * GIB));
    assert!(has_room(GIB, 41 * GIB, 10_000 * GIB) && !has_room(2 * GIB, 41 * GIB, 10_000 * GIB));
    assert!(has_room(1_000, GIB, 100 * GIB), "a marker fits");
    assert!(has_room(GIB, 0, 0), "the size of the file system is unknown");
}
