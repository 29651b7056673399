//! The running group coordinators of this server. Each has one task, from the start of its acquisition until it stops.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout_at;
use trunkline_api::status;
use trunkline_types::ConsumerGroupName;

use super::calls::{MemberCall, Reply, ReplySender, Unanswered, WaitingCalls};
use super::ownership::Acquisition;
use super::task::{self, Command, INBOX_MAX, TaskContext};

/// The bytes that a call counts in addition to its request.
const CALL_OVERHEAD_BYTES: usize = 1_024;
const OVERLOAD_DELAY: Duration = Duration::from_millis(500);

type Inboxes = BTreeMap<ConsumerGroupName, mpsc::Sender<Command>>;

pub(super) struct TaskRegistry {
    context: TaskContext,
    inboxes: Mutex<Inboxes>,
}

impl TaskRegistry {
    pub(super) fn new(context: TaskContext) -> Arc<Self> {
        Arc::new(Self { context, inboxes: Mutex::default() })
    }

    pub(super) fn context(&self) -> &TaskContext {
        &self.context
    }

    pub(super) fn is_running(&self, name: &ConsumerGroupName) -> bool {
        self.inboxes().contains_key(name)
    }

    /// Passes `call` to the task of the consumer group. If there is none, starts one with `acquisition`, or else returns
    /// [`Unanswered::Retry`].
    pub(super) async fn call(
        self: &Arc<Self>,
        name: &ConsumerGroupName,
        call: MemberCall,
        acquisition: Option<Acquisition>,
    ) -> Reply {
        let bytes = call.request.encoded_len() + CALL_OVERHEAD_BYTES;
        let Some(memory) = self.context.memory.try_reserve(call.principal_tag, bytes) else {
            let message = "the server has no memory left for the principal's consumer groups; retry later";
            return Err(status::overloaded(message, OVERLOAD_DELAY).into());
        };
        let inbox = self.find_or_start(name, acquisition).ok_or(Unanswered::Retry(None))?;
        let ((sender, receiver), deadline) = (ReplySender::new(&call, memory), call.deadline);
        let exchange = async move {
            inbox.send((call, sender)).await.ok()?;
            receiver.await.ok()
        };
        match timeout_at(deadline, exchange).await {
            Ok(reply) => reply.unwrap_or(Err(Unanswered::Retry(None))),
            Err(_) => Err(status::deadline_exceeded().into()),
        }
    }

    fn find_or_start(
        self: &Arc<Self>,
        name: &ConsumerGroupName,
        acquisition: Option<Acquisition>,
    ) -> Option<mpsc::Sender<Command>> {
        let mut inboxes = self.inboxes();
        if let Some(sender) = inboxes.get(name) {
            return Some(sender.clone());
        }
        let (acquisition, (sender, inbox)) = (acquisition?, mpsc::channel(INBOX_MAX));
        inboxes.insert(name.clone(), sender.clone());
        drop(inboxes);
        self.context
            .ctx
            .process
            .spawn("group-coordinator", self.clone().run(name.clone(), acquisition, inbox));
        Some(sender)
    }

    async fn run(
        self: Arc<Self>,
        name: ConsumerGroupName,
        acquisition: Acquisition,
        mut inbox: mpsc::Receiver<Command>,
    ) {
        let mut calls = WaitingCalls::default();
        self.context.running.inc();
        let reason = task::run(&self.context, &name, acquisition, &mut inbox, &mut calls).await;
        self.context.running.dec();
        self.inboxes().remove(&name);
        calls.abandon(&reason);
        while let Ok((_, sender)) = inbox.try_recv() {
            sender.abandon(&reason);
        }
    }

    fn inboxes(&self) -> MutexGuard<'_, Inboxes> {
        self.inboxes.lock().expect("the lock is not poisoned")
    }
}
