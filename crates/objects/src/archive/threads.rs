//! The threads that run all requests to locations, so that TLS, hashes and file systems delay no push (ADR 57).

use std::num::NonZero;
use std::sync::{Mutex, OnceLock};

use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use trunkline_ports::objects::ObjectError;
use trunkline_types::MutexExt as _;

const CORES_PER_THREAD: usize = 4;
/// Reads continue on a second thread while one hashes a whole object for its signature.
const THREADS_MIN: usize = 2;
const THREADS_MAX: usize = 8;
/// The number of items by which a stream runs ahead of its reader.
const STREAM_ITEMS_MAX: usize = 1_024;

/// Runs `request` on these threads from the first poll of the result. Dropping the result cancels it.
pub(super) fn run<T: Send + 'static>(
    request: impl Future<Output = Result<T, ObjectError>> + Send + 'static,
) -> BoxFuture<'static, Result<T, ObjectError>> {
    let outcome = async move {
        let task = AbortOnDropHandle::new(runtime()?.spawn(request));
        task.await.map_err(|error| ObjectError::Unavailable(error.to_string()))?
    };
    outcome.boxed()
}

/// Like [`run`], for a stream. It ends after its first error.
pub(super) fn run_stream<T: Send + 'static>(
    items: impl Stream<Item = Result<T, ObjectError>> + Send + 'static,
) -> BoxStream<'static, Result<T, ObjectError>> {
    let (sender, mut receiver) = mpsc::channel(STREAM_ITEMS_MAX);
    let mut items = items.boxed();
    let forwarding = run(async move {
        while let Some(item) = items.next().await {
            let has_failed = item.is_err();
            if sender.send(item).await.is_err() || has_failed {
                break;
            }
        }
        Ok(())
    });
    let failure = forwarding.into_stream().filter_map(|outcome| future::ready(outcome.err().map(Err)));
    stream::select(stream::poll_fn(move |cx| receiver.poll_recv(cx)), failure).boxed()
}

/// Returns the runtime of the process, which the first call starts.
pub(super) fn runtime() -> Result<&'static Runtime, ObjectError> {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    static STARTING: Mutex<()> = Mutex::new(());
    let _starting = STARTING.locked();
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime);
    }
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let threads = (cores / CORES_PER_THREAD).clamp(THREADS_MIN, THREADS_MAX);
    let built =
        Builder::new_multi_thread().worker_threads(threads).thread_name("objects").enable_all().build();
    let runtime =
        built.map_err(|error| ObjectError::Unavailable(format!("cannot start threads: {error}")))?;
    Ok(RUNTIME.get_or_init(|| runtime))
}
