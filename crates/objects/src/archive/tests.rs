//! The ports, on directories and on a mock of an object store.

mod directories;
mod mock;
mod object_stores;

use std::path::Path;

use bytes::Bytes;
use futures::TryStreamExt as _;

use super::*;
use crate::Variables;

fn open(
    data: &Path,
    credentials_file: Option<&Path>,
    url: &str,
) -> Result<Arc<dyn ObjectStore>, ObjectError> {
    let credentials = Credentials::load(credentials_file, Variables::default()).unwrap();
    ArchiveStores::new(data.to_owned(), credentials).open(&"nyc".into(), url)
}

async fn put(store: &dyn ObjectStore, path: &str) -> Result<(), ObjectError> {
    store.put(path.to_owned(), vec![Bytes::from("01234"), Bytes::from("56789")]).await
}

async fn list(store: &dyn ObjectStore, folder: &str) -> Result<Vec<String>, ObjectError> {
    let entries = store.list(folder.to_owned()).map_ok(|entry| format!("{} {}", entry.path, entry.bytes));
    let mut entries: Vec<String> = entries.try_collect().await?;
    entries.sort();
    Ok(entries)
}

/// Returns the errors of a put, a get, a list and a delete.
async fn errors(store: &dyn ObjectStore) -> [ObjectError; 4] {
    [
        put(store, "c/a").await.unwrap_err(),
        store.get("c/a".to_owned(), None).await.unwrap_err(),
        list(store, "c").await.unwrap_err(),
        store.delete(vec!["c/a".to_owned()]).await.unwrap_err(),
    ]
}

#[test]
fn location_must_meet_the_rules_of_the_cluster_map() {
    let url = "az://container@account.blob.core.windows.net/a";
    assert!(Location::parse(url).is_ok());
    let error = check_archive_location(url).unwrap_err().to_string();
    assert!(error.starts_with("the URL must have no user name"), "{error}");
}

/// Checks the behavior that every kind of location must have.
async fn check_contract(store: &dyn ObjectStore) {
    let get = |range| store.get("c/1/a".to_owned(), range);
    assert_eq!(get(None).await, Err(ObjectError::Missing));
    assert_eq!(list(store, "c").await.unwrap(), [""; 0]);
    store.put("c/1/a".to_owned(), vec![Bytes::from("replaced")]).await.unwrap();
    for path in ["c/1/a", "c/1/b/c", "c/10/a", "c/marker"] {
        put(store, path).await.unwrap();
    }
    assert_eq!(get(None).await.unwrap(), "0123456789");
    for (range, expected) in [(3..7, "3456"), (8..20, "89"), (10..20, ""), (15..20, ""), (3..3, "")] {
        assert_eq!(get(Some(range)).await.unwrap(), expected);
    }
    assert_eq!(list(store, "c/1").await.unwrap(), ["c/1/a 10", "c/1/b/c 10"]);

    store.delete(["c/1/a", "c/2/missing", "c/1/b/c"].map(str::to_owned).into()).await.unwrap();
    store.delete(Vec::new()).await.unwrap();
    assert_eq!(get(Some(0..1)).await, Err(ObjectError::Missing));
    assert_eq!(list(store, "").await.unwrap(), ["c/10/a 10", "c/marker 10"]);
}

#[test]
fn mistyped_url_is_no_directory() {
    for url in ["s3:/bucket", "s3:bucket", "~/archive", "nyc=archive", "S4://bucket", ""] {
        assert!(matches!(open(Path::new("/data"), None, url), Err(ObjectError::Refused(_))), "{url}");
    }
}
