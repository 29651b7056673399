//! The limits that several modules of this crate use. Those that crates share are in [`trunkline_types::limits`].

use trunkline_types::limits::{
    BATCH_MESSAGES_MAX, FRAME_BYTES_MAX, NAME_BYTES_MAX, PARTITIONS_MAX, PRODUCER_RANGES_MAX,
    SESSION_BATCH_BYTES_MAX, TRANSACTION_PARTITIONS_MAX,
};

/// Maximum size of a store's report of its durable records, per origin log. It is counted in runs: ranges of
/// consecutive records of one topic. Records that do not fit are reported after the earlier ones have got their
/// IDs.
pub(crate) const REPORT_RUNS_PER_LOG_MAX: usize = 4_096;
/// Maximum number of runs (consecutive records of one origin log and topic) in one assignment.
pub(crate) const ASSIGNMENT_RUNS_MAX: usize = 16_384;
/// Maximum number of origin logs that one ordering group tracks as open, which means that they may still get more
/// records. A report or assignment that would exceed the limit is rejected.
pub(crate) const OPEN_LOGS_PER_GROUP_MAX: usize = 1 << 20;
/// Maximum size of one batch of order events that a voter sends to a store. The events of one Raft entry are never
/// split, even if they exceed the limit.
pub(crate) const EVENTS_MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of producer IDs that one principal has in one topic. At the limit, stores reject its pushes with a new
/// producer ID. Without authentication, all clients share the limit.
///
/// IDs that a client library generates automatically are already rejected at half the limit. They thus cannot crowd
/// out the IDs that applications choose themselves.
pub(crate) const PRODUCERS_PER_TOPIC_MAX: usize = 10_000;
/// The number of a principal's producers in one partition above which idle Kafka producers are forgotten early. Each start
/// of such a producer takes a new ID, and stores reject those at twice this number.
pub(crate) const PRODUCERS_PER_TOPIC_CROWDED: usize = PRODUCERS_PER_TOPIC_MAX / 4;
/// Maximum size of the order events that one Raft entry produces. It is counted in runs: ranges of consecutive
/// records of one origin log and topic. Records beyond the limit get their IDs from a later entry.
///
/// The limit is higher than `ASSIGNMENT_RUNS_MAX` because duplicates, which get no ID, split runs. For example,
/// if record 3 is a duplicate, the assignment's run 1–5 is split into 1–2 and 4–5.
pub(crate) const ENTRY_EVENT_RUNS_MAX: usize = 2 * ASSIGNMENT_RUNS_MAX;
// The events of one entry must fit in a frame, with at most two log IDs and one event run for each of its
// runs.
const _: () = assert!(
    SESSION_BATCH_BYTES_MAX
        + EVENTS_MESSAGE_BYTES_MAX
        + ASSIGNMENT_RUNS_MAX * 192
        + ENTRY_EVENT_RUNS_MAX * 80
        < FRAME_BYTES_MAX
);
// An entry that creates, changes or deletes all partitions of a topic has fewer and smaller events than that.
const _: () = assert!(2 * PARTITIONS_MAX as usize <= ENTRY_EVENT_RUNS_MAX);
const _: () = assert!(PARTITIONS_MAX as usize * (NAME_BYTES_MAX + 1_024) <= ASSIGNMENT_RUNS_MAX * 192);
// The commit of a transaction has up to two events for each partition.
const _: () = assert!(2 * TRANSACTION_PARTITIONS_MAX <= ENTRY_EVENT_RUNS_MAX);
// I11: `ASSIGNMENT_RUNS_MAX` event runs suffice for any batch, even if six primaries have each accepted the most
// ranges of one producer. A range splits a run twice, and each earlier run of the batch can add a range.
const _: () = assert!(2 * 6 * PRODUCER_RANGES_MAX + 3 * BATCH_MESSAGES_MAX < ASSIGNMENT_RUNS_MAX);
