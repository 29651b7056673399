//! Releases delayed messages when they are due (docs/internals/adr/0022-delayed-messages-wait-in-a-delay-log.md).
//!
//! The store runs one task, a *scheduler*, for each delay log of which it is a replica. A store without delay logs
//! runs none.
//!
//! | module | responsibility |
//! |---|---|
//! | [`index`] | Keeps the waiting messages on disk, sorted by due time. |
//! | [`planner`] | Proposes the rounds that release due messages, or watches the replica that does. |
//! | [`copier`] | Appends the released messages to their topic. |
//! | [`voters`] | Calls the ordering groups, and estimates their commit time. |
//! | [`context`] | The state that a scheduler's parts share, and the limits that all schedulers share. |

mod context;
mod copier;
mod index;
mod planner;
mod voters;

use std::collections::BTreeMap;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_rpc::process::TaskGuard;
use trunkline_types::{MessageId, TopicId};

use self::context::{DelayContext, DelayLog, Progress};
use crate::disk::keys;
use crate::mailbox::input::IndexWrite;
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

/// A running scheduler, which stops when this value is dropped.
struct Scheduler {
    /// Distinguishes the scheduler from earlier ones of the same delay log.
    number: u64,
    /// The first ID of the delay log that this store cannot read.
    readable_end: watch::Sender<MessageId>,
    progress: watch::Receiver<Progress>,
    _task: TaskGuard,
}

/// Starts and stops the schedulers of a store, and writes their index rows.
pub(crate) struct Schedulers {
    context: Arc<DelayContext>,
    running: BTreeMap<TopicId, Scheduler>,
}

impl Schedulers {
    pub(crate) fn new(rpc: RpcContext, registry: &mut Registry) -> Self {
        Self { context: Arc::new(DelayContext::new(rpc, registry)), running: BTreeMap::new() }
    }

    /// Starts and stops schedulers according to the store's state, and updates the gauges. Called once a second, and
    /// when the store's roles or its diverged groups change.
    ///
    /// The index of a stopped scheduler is deleted, because the order of a diverged group may be replaced.
    pub(crate) fn update(&mut self, store: &mut StoreState) {
        for log in Vec::from_iter(self.running.keys().copied().filter(|log| !self.may_run(store, *log))) {
            self.running.remove(&log);
            let (from, to) = (keys::topic_key(log), keys::topic_end_key(log));
            store.batcher.edit_batch(|batch| batch.delete_range(keys::DELAYS, from, to));
        }
        let (mut waiting, mut overdue_ms) = (0, 0);
        for log in store.catalog.topics().ids_from(TopicId(0).delay_log()) {
            self.on_readable(store, log);
            waiting += self.waiting(store, log);
            let due_ms = self.running.get(&log).and_then(|scheduler| scheduler.progress.borrow().due_ms);
            let late_ms = due_ms.map_or(0, |due_ms| self.context.voters.now_ms(log).saturating_sub(due_ms));
            overdue_ms = late_ms.max(overdue_ms);
        }
        self.context.metrics.set_backlog(waiting, overdue_ms);
    }

    /// Passes the watermark of a delay log to its scheduler, which it starts if necessary. Ignores other topics.
    pub(crate) fn on_readable(&mut self, store: &StoreState, log: TopicId) {
        if !log.is_delay_log() {
            return;
        }
        let Some(end) = store.catalog.topic(log).map(|index| index.watermark() + 1) else { return };
        if let Some(scheduler) = self.running.get(&log) {
            scheduler.readable_end.send_if_modified(|known| std::mem::replace(known, end) != end);
        } else if self.may_run(store, log) && is_usable(store, log.base()) {
            self.running.insert(log, self.start(log, end));
        }
    }

    /// Returns the number of messages in the delay log `log` that are not known to be copied or cancelled. Returns 0
    /// until the log's scheduler has reached its ordering group.
    pub(crate) fn waiting(&self, store: &StoreState, log: TopicId) -> u64 {
        let Some((scheduler, index)) = self.running.get(&log).zip(store.catalog.topic(log)) else { return 0 };
        let progress = scheduler.progress.borrow();
        if progress.is_loaded { progress.releases.waiting(index.next_id()) } else { 0 }
    }

    /// Adds a scheduler's rows to the next write, unless the scheduler has been stopped or its topic deleted.
    pub(crate) fn on_write(&self, store: &mut StoreState, write: IndexWrite) {
        let IndexWrite { log, scheduler, rows, written } = write;
        if self.running.get(&log).is_some_and(|running| running.number == scheduler)
            && self.may_run(store, log)
        {
            store.batcher.edit_batch(|batch| batch.changes.extend(rows.changes));
            if let Some(written) = written {
                store.batcher.notify_when_durable(written);
            }
        }
    }

    fn may_run(&self, store: &StoreState, log: TopicId) -> bool {
        store.layout.is_replica(log.bucket())
            && store.catalog.is_indexed(log.bucket())
            && !store.catalog.topics().is_deleted(log)
            && self.context.rpc.diverged.check(log.bucket()).is_ok()
    }

    fn start(&self, id: TopicId, end: MessageId) -> Scheduler {
        let (number, readable_end) = (self.context.rpc.handle.next_stream_id(), watch::Sender::new(end));
        let log = DelayLog::new(self.context.clone(), id, number);
        let (progress, end) = (log.progress.subscribe(), readable_end.subscribe());
        let task = async move {
            tokio::select! {
                biased;
                never = copier::run(&log) => match never {},
                never = planner::run(&log, end) => match never {},
            }
        };
        let task = self.context.rpc.ctx.process.spawn("store-scheduler", task).abort_on_drop();
        Scheduler { number, readable_end, progress, _task: task }
    }
}

/// Returns whether `topic` is known and is not being restored. A release would take the ID of a restored message.
fn is_usable(store: &StoreState, topic: TopicId) -> bool {
    store.catalog.topic(topic).is_some_and(|topic| !topic.options().is_restoring())
}
