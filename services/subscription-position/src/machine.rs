//! Adapts the position state to a Raft state machine, and shares that state with the request handlers.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use trunkline_cluster::metadata::Feed;
use trunkline_delivery::position::{DeleteIdle, Entry, Positions};
use trunkline_ports::StateMachine;
use trunkline_ports::consensus::EntryValidator;
use trunkline_rpc::Process;
use trunkline_types::GroupId;
use trunkline_wire::internal::MetadataChange;

use crate::metrics::Metrics;

/// One group's applied state. Only the state machine writes it; request handlers read it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedState(Arc<Mutex<Positions>>);

impl SharedState {
    pub(crate) fn read(&self) -> MutexGuard<'_, Positions> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

/// The Raft state machine of one position group.
pub(crate) struct PositionStateMachine {
    state: SharedState,
    process: Process,
    metrics: Metrics,
    group: GroupId,
    feed: Feed,
}

impl PositionStateMachine {
    pub(crate) fn new(
        state: SharedState,
        process: Process,
        metrics: Metrics,
        group: GroupId,
        feed: Feed,
    ) -> Self {
        Self { state, process, metrics, group, feed }
    }

    /// Runs `change` on the state and updates the gauges.
    fn change(&self, change: impl FnOnce(&mut Positions) -> Bytes) -> Bytes {
        let mut positions = self.state.read();
        let sizes = |positions: &Positions| {
            let groups = positions.consumer_groups();
            [positions.len(), groups.len(), groups.counted_bytes()]
                .map(|size| i64::try_from(size).unwrap_or(i64::MAX))
        };
        let before = sizes(&positions);
        let result = change(&mut positions);
        let after = sizes(&positions);
        self.metrics.subscriptions.inc_by(after[0] - before[0]);
        self.metrics.consumer_groups.inc_by(after[1] - before[1]);
        self.metrics.consumer_group_bytes.inc_by(after[2] - before[2]);
        result
    }
}

impl StateMachine for PositionStateMachine {
    fn validator(&self) -> EntryValidator {
        |entry| Entry::decode(entry).map(drop).map_err(|error| error.to_string())
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        match Entry::decode(entry) {
            Ok(entry) => {
                let change = subscription_change(index, &entry);
                let result = self.change(|positions| positions.apply(index, entry).encode().into());
                if let Some(change) = change {
                    self.feed.record(self.group, change);
                }
                result
            }
            Err(error) => {
                // Skipping the entry would make this voter's state diverge from the others.
                self.process.refuse(&error.to_string());
                Bytes::new()
            }
        }
    }

    fn snapshot(&self) -> Bytes {
        self.state.read().snapshot().into()
    }

    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String> {
        let mut outcome = Ok(());
        self.change(|positions| {
            outcome = positions.restore(bytes).map_err(|error| error.to_string());
            Bytes::new()
        });
        self.feed.restored(self.group, index);
        outcome
    }
}

/// Returns the change that the subscription's dispatcher must check, if the entry can cause one.
fn subscription_change(index: u64, entry: &Entry) -> Option<MetadataChange> {
    let (topic, consumer) = match entry {
        Entry::Seek(seek) => (seek.topic_id, &seek.consumer),
        Entry::Update(update) => (update.topic_id, &update.consumer),
        Entry::Delete(delete) | Entry::DeleteIdle(DeleteIdle { delete, .. }) => {
            (delete.topic_id, &delete.consumer)
        }
        _ => return None,
    };
    Some(MetadataChange {
        index,
        topic_id: topic.0,
        consumer: consumer.as_str().to_owned(),
        ..Default::default()
    })
}
