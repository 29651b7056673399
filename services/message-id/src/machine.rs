//! Adapts the ordering state machine to the consensus port.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ordering::group::{Answer, Entry, Shape, State};
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{Process, StateMachine};
use trunkline_runtime::metadata::Feed;
use trunkline_types::GroupId;
use trunkline_wire::internal::MetadataChange;
use trunkline_wire::{Message as _, v1};

use crate::metrics::Figures;
use crate::shared_state::SharedState;

/// Read access to an [`OrderingMachine`], which the consensus layer owns.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) state: SharedState,
    /// The last applied index. When it is published, `state` already includes that entry.
    pub(crate) applied: watch::Receiver<u64>,
    /// This node's wall clock when an entry was last applied, in milliseconds since the Unix epoch.
    pub(crate) applied_at_ms: Arc<AtomicU64>,
    /// The committed retention time in milliseconds, and when this voter applied it.
    retention: watch::Receiver<(u64, Instant)>,
}

impl View {
    /// Estimates the leader's retention time in milliseconds. It must not be used to decide a deletion.
    pub(crate) fn retention_ms(&self) -> u64 {
        let (committed_ms, at) = *self.retention.borrow();
        committed_ms.saturating_add(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}

/// The Raft state machine of one ordering group.
pub(crate) struct Machine {
    shape: Shape,
    state: SharedState,
    applied: watch::Sender<u64>,
    applied_at_ms: Arc<AtomicU64>,
    retention: watch::Sender<(u64, Instant)>,
    feed: Feed,
    process: Process,
    figures: Figures,
}

impl Machine {
    pub(crate) fn new(shape: Shape, process: Process, figures: Figures, feed: Feed) -> (Self, View) {
        let state = SharedState::new(State::new(shape));
        let (applied, watched) = watch::channel(0);
        let applied_at_ms = Arc::new(AtomicU64::new(0));
        let retention = watch::Sender::new((0, Instant::now()));
        let view = View {
            state: state.clone(),
            applied: watched,
            applied_at_ms: applied_at_ms.clone(),
            retention: retention.subscribe(),
        };
        (Self { shape, state, applied, applied_at_ms, retention, feed, process, figures }, view)
    }

    /// Publishes that the entries up to `index` are applied.
    fn tell(&self, index: u64) {
        self.applied_at_ms.store(self.process.wall_clock_ms(), Ordering::Relaxed);
        let retention_ms = self.state.read(State::time).retention_ms;
        if self.retention.borrow().0 != retention_ms {
            self.retention.send_replace((retention_ms, Instant::now()));
        }
        self.applied.send_replace(index);
    }
}

impl StateMachine for Machine {
    fn validator(&self) -> EntryValidator {
        |entry| Entry::decode(entry).map(drop).map_err(|error| error.to_string())
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let entry = match Entry::decode(entry) {
            Ok(entry) => entry,
            Err(error) => {
                // Skipping the entry would make this voter diverge from the others.
                self.process.refuse(&format!(
                    "entry {index} of ordering-{} cannot be applied: {error}",
                    self.shape.group
                ));
                return Bytes::new();
            }
        };
        let answer = self.state.write(|state| state.apply(index, &entry));
        if let Some(change) = topic_change(index, &entry, &answer) {
            self.feed.record(GroupId::ordering(self.shape.group), change);
        }
        if let Answer::Assigned { records } = answer {
            self.figures.records_ordered.inc_by(records);
        }
        Bytes::from(answer.encode())
    }

    fn applied(&mut self, index: u64) {
        self.state.write(|state| state.skip(index));
        self.tell(index);
    }

    fn snapshot(&self) -> Bytes {
        Bytes::from(self.state.read(State::snapshot))
    }

    fn restore(&mut self, index: u64, snapshot: &[u8]) -> Result<(), String> {
        let state = State::restore(self.shape, snapshot).map_err(|error| error.to_string())?;
        self.state.write(|old| {
            *old = state;
            old.skip(index);
        });
        self.feed.restored(GroupId::ordering(self.shape.group), index);
        self.tell(index);
        Ok(())
    }
}

/// Returns the change that makes cached copies of a topic stale, if the applied entry caused one.
fn topic_change(index: u64, entry: &Entry, answer: &Answer) -> Option<MetadataChange> {
    let change = MetadataChange { index, ..MetadataChange::default() };
    match (entry, answer) {
        (Entry::DeleteTopic { topic }, Answer::Deleted(true)) => {
            Some(MetadataChange { topic_id: topic.0, topic_deleted: true, ..change })
        }
        (_, Answer::Configured { id, options, taken: true }) => {
            let v1::TopicOptions { default_ack_level, message_bytes_max, .. } =
                v1::TopicOptions::decode(&options[..]).unwrap_or_default();
            Some(MetadataChange { topic_id: id.0, default_ack_level, message_bytes_max, ..change })
        }
        _ => None,
    }
}
