//! Every location here has a loopback endpoint and static credentials, so that no request leaves the machine.

use std::fs;
use std::time::Duration;

use futures::StreamExt as _;
use tempfile::NamedTempFile;
use trunkline_types::MutexExt as _;

use super::mock::{Mock, error_body};
use super::*;
use crate::archive::threads;

const CREDENTIALS: &str = "
    AWS_ACCESS_KEY_ID = 'first-id'
    AWS_SECRET_ACCESS_KEY = 'hunter2-secret'
    AWS_SESSION_TOKEN = 'hunter2-token'
    GOOGLE_BEARER_TOKEN = 'hunter2-google'
    AZURE_STORAGE_SAS_TOKEN = 'sv=1&sig=hunter2'
";
const S3: &str = "s3://bucket/prefix?region=eu-west-3&";
const ALL: [&str; 3] = [S3, "gs://bucket/prefix?", "az://bucket/prefix?account=mine&"];

async fn start(url: &str) -> (Mock, Arc<dyn ObjectStore>, NamedTempFile) {
    let (mock, file) = (Mock::start().await, NamedTempFile::new().unwrap());
    fs::write(&file, CREDENTIALS).unwrap();
    let store = open(Path::new("/data"), Some(file.path()), &format!("{url}endpoint={}", mock.endpoint));
    (mock, store.unwrap(), file)
}

#[tokio::test]
async fn s3_meets_the_contract() {
    let (mock, store, _file) = start(S3).await;
    check_contract(&*store).await;
    let state = mock.state.locked();
    assert_eq!(Vec::from_iter(state.objects.keys()), ["prefix/c/10/a", "prefix/c/marker"]);
    assert!(
        state.requests[0].contains("Credential=first-id/") && state.requests[0].contains("/eu-west-3/s3/")
    );
    assert!(!format!("{store:?}").contains("hunter2"));
}

#[tokio::test]
async fn google_and_azure_use_their_endpoint_and_credentials() {
    for (url, credential, missing) in
        [(ALL[1], "Bearer hunter2-google", "NoSuchKey"), (ALL[2], "sig=hunter2", "BlobNotFound")]
    {
        let (mock, store, _file) = start(url).await;
        put(&*store, "a").await.unwrap();
        assert_eq!(store.get("a".to_owned(), Some(3..7)).await.unwrap(), "3456");
        assert!(mock.state.locked().requests.iter().all(|request| request.contains(credential)), "{url}");
        mock.fail(404, &error_body(missing));
        assert_eq!(store.get("a".to_owned(), None).await, Err(ObjectError::Missing));
    }
}

#[tokio::test]
async fn no_error_looks_like_a_missing_object_or_has_a_secret() {
    let echo = "<Error><Code>SignatureDoesNotMatch</Code><Request>token:hunter2%2Dtoken</Request></Error>";
    for url in ALL {
        let (mock, store, _file) = start(url).await;
        for (status, body, is_refused, expected) in [
            (403, echo, true, "HTTP 403 SignatureDoesNotMatch; check the credentials"),
            (404, &error_body("NoSuchBucket"), true, "HTTP 404 NoSuchBucket; check that the bucket exists"),
            (404, &error_body("ContainerNotFound"), true, "HTTP 404 ContainerNotFound"),
            (404, "<html>another server</html>", true, "HTTP 404"),
            (301, "", true, "another region"),
            (400, &error_body("RequestTimeout"), false, "HTTP 400 RequestTimeout"),
            (503, &error_body("SlowDown"), false, "HTTP 503 SlowDown"),
        ] {
            mock.fail(status, body);
            for error in errors(&*store).await {
                let text = error.to_string();
                assert!(text.contains(expected) && !text.contains("hunter2"), "{url} {status}: {text}");
                assert_eq!(matches!(error, ObjectError::Refused(_)), is_refused, "{url}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn server_that_is_down_is_unavailable() {
    for url in ALL {
        let (mock, store, _file) = start(url).await;
        drop(mock);
        for error in errors(&*store).await {
            assert!(matches!(&error, ObjectError::Unavailable(text) if !text.contains("hunter2")), "{error}");
        }
    }
}

#[tokio::test]
async fn failed_request_is_repeated_only_twice() {
    let (mock, store, _file) = start(S3).await;
    mock.fail(500, "");
    assert!(put(&*store, "a").await.is_err());
    assert_eq!(mock.state.locked().requests.len(), 3);
}

#[tokio::test]
async fn listing_that_fails_later_ends_with_its_error() {
    let (mock, store, _file) = start(S3).await;
    for path in ["c/a", "c/b"] {
        put(&*store, path).await.unwrap();
    }
    mock.state.locked().failure = Some((3, 403, String::new()));
    let entries: Vec<_> = store.list("c".to_owned()).collect().await;
    assert!(matches!(entries[..], [Ok(_), Err(ObjectError::Refused(_))]), "{entries:?}");
}

#[tokio::test]
async fn credentials_change_without_a_restart() {
    let (mock, store, file) = start(S3).await;
    put(&*store, "a").await.unwrap();
    let replacement = NamedTempFile::new().unwrap();
    fs::write(&replacement, "[nyc]\nAWS_ACCESS_KEY_ID = 'second-id'\nAWS_SECRET_ACCESS_KEY = 'b'").unwrap();
    fs::rename(&replacement, &file).unwrap();
    let last_request = || mock.state.locked().requests.last().unwrap().clone();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    while !last_request().contains("Credential=second-id/") {
        ticks.tick().await;
        put(&*store, "a").await.unwrap();
    }
    assert!(!last_request().contains("hunter2-token"));
}

#[tokio::test]
async fn broken_credentials_file_fails_only_the_opening() {
    let (mock, file) = (Mock::start().await, NamedTempFile::new().unwrap());
    fs::write(&file, CREDENTIALS).unwrap();
    let credentials = Credentials::load(Some(file.path()), Variables::default()).unwrap();
    let stores = ArchiveStores::new("/data".into(), credentials);
    let reopen = || stores.open(&"nyc".into(), &format!("{S3}endpoint={}", mock.endpoint));
    let store = reopen().unwrap();

    fs::write(&file, "AWS_TOKEN = hunter2").unwrap();
    let error = reopen().unwrap_err().to_string();
    assert!(error.starts_with("archive.credentials-file: ") && error.contains("in line 1"), "{error}");
    put(&*store, "a").await.unwrap();
    fs::write(&file, CREDENTIALS).unwrap();
    assert!(reopen().is_ok());
}

#[tokio::test]
async fn dropped_request_is_cancelled() {
    let (mut mock, store, _file) = start(S3).await;
    mock.state.locked().hangs = true;
    tokio::select! {
        _ = store.get("a".to_owned(), None) => panic!("the get has ended"),
        _ = list(&*store, "c") => panic!("the listing has ended"),
        _ = mock.hanging.wait_for(|count| *count == 2) => {}
    }
    mock.hanging.wait_for(|count| *count == 0).await.unwrap();
}

#[tokio::test]
async fn requests_leave_the_thread_of_the_caller() {
    let name = threads::run(async { Ok(std::thread::current().name().map(str::to_owned)) });
    assert_eq!(name.await.unwrap().as_deref(), Some("objects"));
}
