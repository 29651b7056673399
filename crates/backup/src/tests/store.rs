//! An object store in memory that can fail and delay requests.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::Location;

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The number of requests that succeed before all others fail.
    pub(super) requests_left: Option<usize>,
    /// Delays each request by a random time.
    pub(super) delays: Option<StdRng>,
    /// Writes a manifest, and reports that it exists already, like a retry after a lost response.
    pub(super) repeat_commit: bool,
    pub(super) ignore_create_only: bool,
    pub(super) list_nothing: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) objects: Arc<InMemory>,
    faults: Arc<Mutex<Faults>>,
}

impl Store {
    pub(super) fn location(&self) -> Location {
        Location::new("memory", Arc::new(self.clone()))
    }

    /// Returns an independent copy without faults.
    pub(super) fn fork(&self) -> Self {
        Self { objects: Arc::new(self.objects.fork()), faults: Arc::default() }
    }

    pub(super) fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap()
    }

    pub(super) async fn names(&self, directory: &str) -> Vec<Path> {
        self.objects.list(Some(&directory.into())).map_ok(|meta| meta.location).try_collect().await.unwrap()
    }

    async fn request(&self) -> Result<()> {
        // Mostly short, with a few that are long enough for another operation to run to its end.
        let delay = self.faults().delays.as_mut().map(|random| 1 << random.random_range(0..12));
        if let Some(delay) = delay {
            tokio::time::sleep(std::time::Duration::from_millis(delay)).await;
        }
        if let Some(left) = &mut self.faults().requests_left {
            let failure =
                || object_store::Error::Generic { store: "test", source: "injected failure".into() };
            *left = left.checked_sub(1).ok_or_else(failure)?;
        }
        Ok(())
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("test")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Store {
    async fn put_opts(&self, path: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        self.request().await?;
        if self.faults().ignore_create_only {
            options.mode = PutMode::Overwrite;
        }
        if self.faults().repeat_commit && path.extension() == Some("json") {
            self.objects.put_opts(path, payload.clone(), options.clone()).await?;
        }
        self.objects.put_opts(path, payload, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.request().await?;
        self.objects.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let paths = paths.and_then(move |path| {
            let store = store.clone();
            async move { store.request().await.map(|()| path) }
        });
        self.objects.delete_stream(paths.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (store, prefix) = (self.clone(), prefix.cloned());
        let listing = async move {
            store.request().await?;
            let count = if store.faults().list_nothing { 0 } else { usize::MAX };
            Result::<_>::Ok(store.objects.list(prefix.as_ref()).take(count))
        };
        futures::stream::once(listing).try_flatten().boxed()
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("every object is written with one request")
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        panic!("listings are recursive")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("objects are never copied")
    }
}
