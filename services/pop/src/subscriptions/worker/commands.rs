//! The handle through which calls reach the worker of a dispatched subscription.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc, oneshot};
use trunkline_api::v1;
use trunkline_rpc::trace;
use trunkline_wire::internal::DispatchStatus;

use super::diagnosis::DescribeQuery;
use crate::error::PopError;
use crate::shared::calls::decoded::{AckCall, PopCall};
use crate::shared::ownership::registry::OwnerRegistry;
use crate::shared::ownership::{Reply, Unanswered};
use crate::shared::positions::SubscriptionKey;
use crate::shared::positions::change::SubscriptionChange;

/// Capacity of a worker's command queue.
const COMMANDS_MAX: usize = 2_048;

/// The workers of this server, by subscription.
pub(crate) type WorkerRegistry = OwnerRegistry<SubscriptionKey, WorkerHandle>;

/// A request to a worker. See the methods of [`WorkerHandle`].
#[derive(Debug)]
pub(crate) enum Command {
    Pop {
        call: PopCall,
        is_local: bool,
        trace: Option<String>,
        reply: oneshot::Sender<Reply<v1::PopResponse>>,
    },
    Ack {
        call: AckCall,
        reply: oneshot::Sender<Reply<v1::AckResponse>>,
    },
    Describe {
        query: DescribeQuery,
        reply: oneshot::Sender<DispatchStatus>,
    },
    Changed {
        change: SubscriptionChange,
        reply: oneshot::Sender<()>,
    },
    Release,
}

/// A handle to the worker of one subscription. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WorkerHandle {
    /// Commands are boxed because even an empty channel allocates 32 to 64 slots, and there are tens of
    /// thousands of workers.
    commands: mpsc::Sender<Box<Command>>,
    cancelled: Arc<Notify>,
    stale: Arc<Notify>,
}

/// The worker's end of a [`WorkerHandle`].
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) commands: mpsc::Receiver<Box<Command>>,
    /// Notified when a caller cancels before it has received its reply.
    pub(crate) cancelled: Arc<Notify>,
    /// Notified when the subscription or its topic may have changed.
    pub(crate) stale: Arc<Notify>,
}

/// Notifies the worker if a call's future is dropped before the reply arrives.
struct CancelGuard<'a>(Option<&'a Notify>);

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(cancelled) = self.0 {
            cancelled.notify_one();
        }
    }
}

impl WorkerHandle {
    pub(crate) fn new() -> (Self, Inbox) {
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        let (cancelled, stale) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        (
            Self { commands, cancelled: cancelled.clone(), stale: stale.clone() },
            Inbox { commands: receiver, cancelled, stale },
        )
    }

    /// Makes the worker check its subscription and topic before it serves another call.
    pub(crate) fn invalidate(&self) {
        self.stale.notify_one();
    }

    /// Runs a Pop. `is_local` is true if the client called a pop server in this datacenter.
    pub(crate) async fn pop(&self, call: PopCall, is_local: bool) -> Reply<v1::PopResponse> {
        self.request(|reply| Command::Pop { call, is_local, trace: trace::current(), reply }).await
    }

    pub(crate) async fn ack(&self, call: AckCall) -> Reply<v1::AckResponse> {
        self.request(|reply| Command::Ack { call, reply }).await
    }

    /// Returns the dispatcher's progress and diagnosis, or `None` if the worker has ended or its queue is full.
    pub(crate) async fn describe(&self, query: DescribeQuery) -> Option<DispatchStatus> {
        let (reply, progress) = oneshot::channel();
        self.commands.try_send(Box::new(Command::Describe { query, reply })).ok()?;
        progress.await.ok()
    }

    /// Reports a change to the worker, and waits until the worker has applied it or has ended.
    pub(crate) async fn notify_change(&self, change: SubscriptionChange) {
        let (reply, done) = oneshot::channel();
        // An error means that the worker has already ended.
        let _ = self.commands.send(Box::new(Command::Changed { change, reply })).await;
        let _ = done.await;
    }

    /// Requests that the worker commit its acknowledgements and end. Does not wait for that.
    pub(crate) async fn release(&self) {
        // An error means that the worker has already ended.
        let _ = self.commands.send(Box::new(Command::Release)).await;
    }

    /// Sends a command and waits for its reply. Rejects the call if the queue is full.
    async fn request<A>(&self, command: impl FnOnce(oneshot::Sender<Reply<A>>) -> Command) -> Reply<A> {
        let (reply, response) = oneshot::channel();
        match self.commands.try_send(Box::new(command(reply))) {
            Ok(()) => {
                let mut guard = CancelGuard(Some(&self.cancelled));
                let response = response.await;
                guard.0 = None;
                response.unwrap_or(Err(Unanswered::Retry(None)))
            }
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(PopError::Overloaded("too many calls are waiting on this subscription").into())
            }
            Err(mpsc::error::TrySendError::Closed(_)) => Err(Unanswered::Retry(None)),
        }
    }
}
