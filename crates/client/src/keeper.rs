//! The state that the pushes of a client share with the task that watches their messages.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_types::MutexExt as _;

use crate::kept::KeptMessages;

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) kept: KeptMessages,
    /// Whether the background task is running.
    pub(crate) is_watched: bool,
    /// Whether the bound was reported since the task has started.
    pub(crate) has_overflowed: bool,
    /// The last reason for which messages were given up. The next flush returns it.
    pub(crate) abandoned: Option<Status>,
}

/// The kept messages of a client and its clones, and the means to wait for their changes.
#[derive(Debug)]
pub(crate) struct Keeper {
    state: Mutex<State>,
    /// Reports every change, except for an added message that leaves more than half of the room.
    changes: watch::Sender<()>,
    /// Each running flush holds a receiver.
    flushes: watch::Sender<()>,
    calls: AtomicU64,
}

impl Keeper {
    pub(crate) fn new(bytes_max: u64) -> Self {
        let kept = KeptMessages::new(bytes_max, Instant::now());
        Self {
            state: Mutex::new(State { kept, is_watched: false, has_overflowed: false, abandoned: None }),
            changes: watch::Sender::default(),
            flushes: watch::Sender::default(),
            calls: AtomicU64::new(0),
        }
    }

    /// Returns a new value for [`Place::call`](crate::kept::Place::call).
    pub(crate) fn next_call(&self) -> u64 {
        self.calls.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns whether a push to `endpoint` follows all kept messages of `topic`.
    pub(crate) fn is_held_by(&self, topic: &str, endpoint: usize) -> bool {
        self.state().kept.is_held_by(topic, endpoint)
    }

    /// Returns whether [`Self::wait_for_room`] would wait.
    pub(crate) fn is_blocking(&self) -> bool {
        self.state().kept.blocks_until(Instant::now()).is_some()
    }

    /// Waits until the copies are below the bound, or have stopped getting IDs.
    pub(crate) async fn wait_for_room(&self) {
        let mut changes = self.changes.subscribe();
        loop {
            let Some(until) = self.state().kept.blocks_until(Instant::now()) else { return };
            let _ = timeout_at(until, changes.changed()).await;
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    pub(crate) fn notify(&self) {
        self.changes.send_replace(());
    }

    /// Changes the kept messages, and wakes the tasks that wait for them.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut KeptMessages) -> T) -> T {
        let result = change(&mut self.state().kept);
        self.notify();
        result
    }

    /// Like [`Self::update`], for a change that can give up messages of `topic`, and then returns the cause. A flush never
    /// sees the change without the cause.
    pub(crate) fn update_or_abandon(
        &self,
        topic: &str,
        change: impl FnOnce(&mut KeptMessages) -> Option<String>,
    ) {
        let mut state = self.state();
        let cause = change(&mut state.kept);
        if let Some(cause) = &cause {
            let message =
                format!("acknowledged messages of topic {topic} may be lost or out of order: {cause}");
            state.abandoned = Some(Status::aborted(message));
        }
        drop(state);
        self.notify();
        if let Some(cause) = cause {
            tracing::warn!(topic, cause, "acknowledged messages may be lost or out of order");
        }
    }

    /// Waits until `condition` holds or `until` has come.
    pub(crate) async fn wait_for(&self, until: Instant, condition: impl Fn(&KeptMessages) -> bool) {
        let mut changes = self.changes.subscribe();
        loop {
            let holds = condition(&self.state().kept);
            if holds || timeout_at(until, changes.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Makes the background task check at short intervals, until the returned guard is dropped.
    pub(crate) fn hurry(&self) -> watch::Receiver<()> {
        let guard = self.flushes.subscribe();
        self.notify();
        guard
    }

    pub(crate) fn is_hurried(&self) -> bool {
        self.flushes.receiver_count() > 0
    }
}
