//! The ordering group's part of a recovery (ADR 60): each partition skips the IDs that the lost datacenters may have assigned.
//!
//! The skipped IDs belong to a log that is closed before its first record, and are marked as aborted. A partition's IDs and
//! the stores' indexes thus stay consecutive.
//!
//! A partition also skips the serials of its archive. Otherwise the objects that only the lost datacenters have committed would
//! look like uploads in progress, and no store would delete them.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use trunkline_api::Message as _;
use trunkline_api::v1::TopicOptions;
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::recovery::{RecoveryNumber, SKIPPED_IDS, SKIPPED_TOPICS};
use trunkline_types::{NodeId, Sequence, TopicId};

use super::archive;
use super::event::{OrderEvent, OrderedRun};
use super::logs::LogTable;
use super::topics::{Topic, TopicTable};
use crate::limits::ASSIGNMENT_RUNS_MAX;

/// The number of partitions that skip their IDs in one Raft entry. Each has at most five events.
const STEP_PARTITIONS_MAX: usize = ASSIGNMENT_RUNS_MAX / 4;

/// The replicated state of the group's latest recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Recovery {
    #[n(0)]
    number: RecoveryNumber,
    /// The topics up to this counter existed before the recovery.
    #[n(1)]
    last_topic: u64,
    /// The logs up to this number were opened before the recovery.
    #[n(2)]
    last_log: u32,
    /// The partitions from this ID on have yet to skip their IDs.
    #[n(3)]
    pending_from: Option<TopicId>,
    /// The stores that this and the earlier recoveries have removed.
    #[n(4)]
    lost_stores: BTreeSet<NodeId>,
    /// The number of IDs that each partition skips. It covers the recoveries that only the lost datacenters have applied.
    #[n(5)]
    ids: u64,
    /// Whether partitions skip serials too.
    #[n(6)]
    has_archive: bool,
}

/// The parts of the group's state that skipping IDs changes.
pub(super) struct Tables<'a> {
    pub(super) topics: &'a mut TopicTable,
    pub(super) logs: &'a mut LogTable,
    pub(super) retention_ms: u64,
    pub(super) events: &'a mut Vec<OrderEvent>,
}

impl Recovery {
    /// Returns whether the group has ever been recovered.
    pub(super) fn has_happened(&self) -> bool {
        self.number > RecoveryNumber::NONE
    }

    /// Returns whether partitions have yet to skip their IDs.
    pub(super) fn is_pending(&self) -> bool {
        self.pending_from.is_some()
    }

    /// Returns whether the log with this number can have ordered records that only the lost datacenters had.
    pub(super) fn may_have_lost_records(&self, log: u32) -> bool {
        log <= self.last_log
    }

    /// Returns the lowest index in the number of a transaction that began after the recovery.
    pub(super) fn first_transaction_index(&self) -> u64 {
        self.number.skipped_ids()
    }

    /// Returns whether a recovery has removed `store`.
    pub(super) fn is_lost(&self, store: NodeId) -> bool {
        self.lost_stores.contains(&store)
    }

    /// Starts the recovery `number`, unless it has started already.
    pub(super) fn start(
        &mut self,
        number: RecoveryNumber,
        lost_stores: &[NodeId],
        has_archive: bool,
        tables: &mut Tables<'_>,
    ) {
        if number <= self.number || number > RecoveryNumber::MAX {
            return;
        }
        let recoveries = u64::from(number.0 - self.number.0);
        self.ids = recoveries * SKIPPED_IDS + if self.is_pending() { self.ids } else { 0 };
        self.number = number;
        self.has_archive = has_archive;
        self.last_topic = tables.topics.counter();
        self.last_log = tables.logs.last_number();
        self.pending_from = Some(TopicId(0));
        self.lost_stores.extend(lost_stores);
        tables.topics.skip_counters(recoveries * SKIPPED_TOPICS);
        self.step(tables);
    }

    /// Makes the next partitions skip their IDs.
    pub(super) fn step(&mut self, tables: &mut Tables<'_>) {
        let Some(from) = self.pending_from else { return };
        let topics = &*tables.topics;
        let partitions = topics.iter_from(from).filter(|partition| self.must_skip(topics, partition));
        let mut ids: Vec<TopicId> =
            partitions.map(|partition| partition.id).take(STEP_PARTITIONS_MAX + 1).collect();
        self.pending_from = if ids.len() > STEP_PARTITIONS_MAX { ids.pop() } else { None };
        for id in ids {
            self.skip(id, self.ids, tables);
        }
    }

    /// Skips IDs in a partition that has just been added, or whose restore has just ended, if its topic is older than the
    /// recovery. The lost datacenters may have done the same, and assigned IDs afterward.
    pub(super) fn partition_opened(&self, id: TopicId, tables: &mut Tables<'_>) {
        if tables.topics.get(id).is_some_and(|partition| self.must_skip(tables.topics, partition)) {
            self.skip(id, self.number.skipped_ids(), tables);
        }
    }

    /// The IDs of a hidden topic are internal, and it has no archive.
    fn must_skip(&self, topics: &TopicTable, partition: &Topic) -> bool {
        !partition.id.is_hidden() && topics.counter_of(partition.id) <= self.last_topic
    }

    /// Skips the serials of a partition, and `ids` of its IDs. A restore keeps its IDs, because the backup gives them.
    fn skip(&self, id: TopicId, ids: u64, tables: &mut Tables<'_>) {
        if self.has_archive {
            archive::skip_serials(tables.topics, id, self.number.first_version(), tables.events);
        }
        if !tables.topics.get(id).is_some_and(is_restoring) {
            skip_ids(id, ids, tables);
        }
    }
}

/// Returns whether the partition is being restored or imported.
pub(super) fn is_restoring(partition: &Topic) -> bool {
    TopicOptions::decode(&partition.options[..]).is_ok_and(|options| options.is_restoring())
}

fn skip_ids(topic: TopicId, count: u64, tables: &mut Tables<'_>) {
    let Tables { topics, logs, retention_ms, events } = tables;
    let Some(next_id) = topics.get(topic).map(|partition| partition.next_id) else { return };
    let count = count.min(PEER_NUMBER_MAX.saturating_sub(next_id.0));
    if count == 0 {
        return;
    }
    let bucket = topic.bucket();
    let (number, log) = logs.add_empty_closed(bucket);
    let first_id = topics.assign_ids(topic, count, *retention_ms).expect("the partition was found above");
    let runs = vec![OrderedRun { topic, first_id, count, producer_seq: None }];
    events.extend([
        OrderEvent::LogOpened { number, log, predecessor: None },
        OrderEvent::Aborted { topic, ids: first_id..first_id + count },
        OrderEvent::Ordered { number, bucket: Some(bucket), from: Sequence::FIRST, runs },
        OrderEvent::LogClosed { number, log: Some(log), end: Sequence::FIRST },
    ]);
}
