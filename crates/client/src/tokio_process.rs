//! Runs the client's background tasks on the application's Tokio runtime.

use std::time::{SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use rand::Rng as _;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use trunkline_rpc::ProcessPort;

/// A [`ProcessPort`] for a library. Unlike that of a server, it never exits the process.
pub(crate) struct TokioProcess(pub(crate) Handle);

impl ProcessPort for TokioProcess {
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.0.spawn(task)
    }

    #[allow(clippy::disallowed_methods, reason = "this is the replacement")]
    fn wall_clock_ms(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    fn random(&self) -> u64 {
        rand::rng().next_u64()
    }

    fn fail(&self, reason: &str) {
        panic!("{reason}");
    }
}
