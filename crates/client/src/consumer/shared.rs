//! The state that a consumer, its deliveries and its background task share.

use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;
use trunkline_api::Status;
use trunkline_types::MutexExt as _;

use super::outstanding::{Outcome, Outstanding, Started};
use crate::options::ConsumeOptions;

#[derive(Debug)]
pub(super) struct State {
    pub(super) outstanding: Outstanding,
    /// Whether the application has closed or dropped the consumer.
    pub(super) is_closed: bool,
    /// Whether the background task has ended.
    pub(super) is_stopped: bool,
    /// The error that has ended it, until the application has received that error.
    pub(super) error: Option<Status>,
}

#[derive(Debug)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// Wakes [`Consumer::next`](super::Consumer::next).
    pub(super) application: Notify,
    /// Wakes the background task.
    pub(super) worker: Notify,
}

impl Shared {
    pub(super) fn new(options: ConsumeOptions) -> Self {
        let outstanding = Outstanding::new(options);
        let state = Mutex::new(State { outstanding, is_closed: false, is_stopped: false, error: None });
        Self { state, application: Notify::new(), worker: Notify::new() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Passes the outcome of a delivery to the background task. If that has ended, the ack deadline passes instead.
    pub(super) fn settle(&self, started: Started, outcome: Outcome) {
        let mut state = self.state();
        if !state.is_stopped {
            state.outstanding.settle(started, outcome);
            drop(state);
            self.worker.notify_one();
            // The next message of the key may start.
            self.application.notify_one();
        }
    }

    /// Releases the buffer, and makes the background task end once all deliveries are settled.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.is_closed = true;
        state.outstanding.release_all();
        drop(state);
        self.worker.notify_one();
    }

    /// Records the end of the background task, and fails the unconfirmed acks.
    pub(super) fn stop(&self, error: Option<Status>) {
        let mut state = self.state();
        state.outstanding.release_endable();
        let mut outcomes = std::mem::take(&mut state.outstanding.outcomes);
        if let Some(error) = &error {
            outcomes.fail_all(error);
        }
        (state.is_stopped, state.error) = (true, error);
        drop(state);
        self.application.notify_one();
    }
}
