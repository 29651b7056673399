//! The position groups' data in version 1.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::stored::DecodeError;
use trunkline_types::{GroupId, IntervalSet, NodeId, ProducerOwner};

use crate::both_groups::{Advance, Bytes, ProducerSeq, Slots, TransactionalProducer};
use crate::{Conversion, Conversions, Version1, positional};

/// The conversions for a position group.
pub const POSITION: Conversions = Conversions {
    entry: Conversion::of::<Entry>(),
    result: Conversion::of::<ApplyResult>(),
    snapshot: Conversion::of::<Snapshot>(),
};

const FORMAT: &[u8] = &[12];

impl Version1 for Entry {
    const FORMAT: &[u8] = FORMAT;
}

impl Version1 for ApplyResult {
    const FORMAT: &[u8] = FORMAT;
}

/// The end of a snapshot, if the group has taken part in a transaction. Its first part is absent until a transaction has been
/// admitted to the consumer groups.
type Extension = (Option<(Slots<Vec<String>>, BTreeMap<String, PendingOffsets>)>, Transactions);

impl Version1 for Snapshot {
    const FORMAT: &[u8] = FORMAT;

    fn read(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (mut snapshot, rest): (Self, _) = positional::take(FORMAT, bytes)?;
        if rest.is_empty() {
            return Ok(snapshot);
        }
        let (admitted, transactions): Extension = positional::read(&[], rest)?;
        let (slots, mut pending) = admitted.unwrap_or_default();
        for (name, group) in &mut snapshot.consumer_groups.groups {
            group.pending = pending.remove(name).unwrap_or_default();
        }
        snapshot.consumer_groups.slots = slots;
        Ok(Self { transactions, ..snapshot })
    }

    fn write(self) -> Vec<u8> {
        let bytes = positional::write(FORMAT, &self);
        let ConsumerGroups { groups, slots, .. } = self.consumer_groups;
        if slots.is_unused() && self.transactions.last_index == 0 {
            return bytes;
        }
        let pending = groups.into_iter().map(|(name, group)| (name, group.pending));
        let pending = pending.filter(|(_, offsets)| !offsets.is_empty()).collect();
        let extension: Extension = ((!slots.is_unused()).then_some((slots, pending)), self.transactions);
        positional::write(&bytes, &extension)
    }
}

type DeadLetterDedupKeys = BTreeMap<u64, ProducerSeq>;
type StoredErrors = BTreeMap<u64, String>;
type TokenKey = (u64, u64);
type Spans = Vec<(u64, String)>;
type OffsetKey = (u64, u32);
/// The topic, the partition, the offset and the metadata.
type Offset = (String, u32, i64, String);
type Offsets = BTreeMap<OffsetKey, Offset>;
type PendingOffsets = BTreeMap<u64, BTreeMap<OffsetKey, StoredOffset>>;
type PartitionsByTopic = BTreeMap<u64, (String, Vec<u32>)>;
/// The member ID, the instance ID and the generation.
type MemberIdentity = (String, Option<String>, i32);
/// The counted size, and the protobuf message.
type StoredMembership = (u32, Bytes);
type Epoch = (i64, i16);

frozen! {
    struct Snapshot {
        #[n(0)] subscriptions: Vec<Subscription>,
        #[n(1)] orphaned: BTreeMap<(u64, String), BTreeMap<u32, Redrives>>,
        #[n(2)] consumer_groups: ConsumerGroups,
        #[serde(skip)] #[n(3)] transactions: Transactions,
    }
    struct ConsumerGroups {
        #[n(0)] counters: Counters, #[n(1)] groups: BTreeMap<String, ConsumerGroup>,
        #[serde(skip)] #[n(2)] slots: Slots<Vec<String>>,
    }
    #[derive(Default)]
    struct Transactions { #[n(0)] last_index: u64, #[n(1)] producers: Vec<Producer> }
    enum Entry {
        #[n(0)] Create(#[n(0)] Create),
        #[n(1)] Acquire(#[n(0)] Acquire),
        #[n(2)] Commit(#[n(0)] Commit),
        #[n(3)] Seek(#[n(0)] Seek),
        #[n(4)] Update(#[n(0)] Update),
        #[n(5)] Delete(#[n(0)] Delete),
        #[n(6)] TopicDeleted(#[n(0)] u64),
        #[n(7)] DeleteIdle(#[n(0)] DeleteIdle),
        #[n(8)] RecordRedrives(#[n(0)] RecordRedrives),
        #[n(9)] ConsumerGroup(#[n(0)] Change),
        #[n(10)] HourPassed { #[n(0)] hour_seen: u64 },
        #[n(11)] Commits(#[n(0)] Vec<Commit>),
        #[n(12)] Transaction(#[n(0)] TransactionChange),
        #[n(13)] Advance(#[n(0)] Advance),
    }
    struct Create {
        #[n(0)] topic_id: u64, #[n(1)] topic: String, #[n(2)] consumer: String, #[n(3)] options: Options,
        #[n(4)] partitions: Vec<(u64, History)>, #[n(5)] token_key: TokenKey,
    }
    struct Acquire {
        #[n(0)] topic_id: u64, #[n(1)] consumer: String, #[n(2)] token_seen: u64, #[n(3)] dispatcher: PopNode,
    }
    struct Commit {
        #[n(0)] topic_id: u64, #[n(1)] consumer: String, #[n(2)] instance: u64, #[n(3)] generation: u64,
        #[n(4)] fencing_token: u64, #[n(5)] partitions: BTreeMap<u32, PartitionCommit>,
        #[n(6)] dead_letter_keys: DeadLetterDedupKeys, #[n(7)] holds_messages: bool,
        #[n(8)] errors: StoredErrors,
    }
    struct Seek {
        #[n(0)] topic_id: u64, #[n(1)] consumer: String, #[n(2)] instance: u64, #[n(3)] generation_seen: u64,
        #[n(4)] seek_id: u64, #[n(5)] partitions: BTreeMap<u32, Range<u64>>,
    }
    struct Update {
        #[n(0)] topic_id: u64, #[n(1)] consumer: String, #[n(2)] instance: u64, #[n(3)] options_seen: Options,
        #[n(4)] options: Options, #[n(5)] filter_from: Vec<u64>, #[n(6)] revision_seen: u64,
    }
    struct Delete { #[n(0)] topic_id: u64, #[n(1)] consumer: String, #[n(2)] instance: u64 }
    struct DeleteIdle { #[n(0)] delete: Delete, #[n(1)] activity_seen: u64 }
    struct RecordRedrives {
        #[n(0)] topic_id: u64, #[n(1)] consumer: String, #[n(2)] partition: u32, #[n(3)] copies: Redrives,
        #[n(4)] replaced: IntervalSet, #[n(5)] first_redrives: u64,
    }
    enum ApplyResult {
        #[n(0)] Created(#[n(0)] Subscription),
        #[n(1)] Existing(#[n(0)] Subscription),
        #[n(2)] OptionsDiffer(#[n(0)] Subscription),
        #[n(3)] Full,
        #[n(4)] Acquired(#[n(0)] Subscription),
        #[n(5)] AcquireConflict(#[n(0)] Subscription),
        #[n(6)] Committed,
        #[n(7)] Fenced(#[n(0)] Subscription),
        #[n(8)] TooManyRanges,
        #[n(9)] NotFound,
        #[n(10)] SeekApplied {
            #[n(0)] subscription: Subscription, #[n(1)] previous_dispatcher: Option<PopNode>,
        },
        #[n(11)] Updated(#[n(0)] Subscription),
        #[n(12)] Conflict(#[n(0)] Subscription),
        #[n(13)] Deleted { #[n(0)] previous_dispatcher: Option<PopNode> },
        #[n(14)] TopicDeleted(#[n(0)] u64),
        #[n(15)] NameTaken(#[n(0)] u64),
        #[n(16)] ConsumerGroup(#[n(0)] Outcome),
        #[n(17)] Commits(#[n(0)] Vec<Result<(), CommitRejection>>),
        #[n(18)] Transaction(#[n(0)] TransactionOutcome),
    }
    enum CommitRejection {
        #[n(0)] Fenced(#[n(0)] Subscription),
        #[n(1)] TooManyRanges,
        #[n(2)] NotFound,
    }
    struct Subscription {
        #[n(0)] topic_id: u64, #[n(1)] topic: String, #[n(2)] consumer: String, #[n(3)] instance: u64,
        #[n(4)] options: Options, #[n(5)] generation: u64, #[n(6)] partitions: Vec<Progress>,
        #[n(7)] dispatcher: Option<PopNode>, #[n(8)] fencing_token: u64,
        #[n(9)] counts: BTreeMap<u64, AttemptCounts>, #[n(10)] revision: u64, #[n(11)] recent_seeks: Vec<u64>,
        #[n(12)] token_key: TokenKey, #[n(13)] dead_letter_keys: DeadLetterDedupKeys, #[n(14)] activity: u64,
        #[n(15)] dispatched_filter: Option<String>, #[n(16)] holds_messages: bool,
        #[n(17)] errors: StoredErrors,
    }
    struct PopNode { #[n(0)] node: NodeId, #[n(1)] datacenter: String, #[n(2)] address: String }
    struct PartitionCommit {
        #[n(0)] acknowledged: IntervalSet, #[n(1)] counts: BTreeMap<u64, AttemptCounts>,
        #[n(2)] released: IntervalSet, #[n(3)] expired_end: u64,
    }
    struct AttemptCounts { #[n(0)] deliveries: u32, #[n(1)] nacks: u32, #[n(2)] delay: Option<RetryDelay> }
    struct RetryDelay { #[n(0)] ends_at_ms: u64, #[n(1)] length_ms: u32 }
    struct Options {
        #[n(0)] values: Bytes, #[n(1)] dead_letter_owner: Option<String>,
        #[n(2)] webhook_owner: Option<String>,
    }
    struct Progress {
        #[n(0)] start_id: u64, #[n(1)] acknowledged: IntervalSet, #[n(2)] history: History,
        #[n(3)] filter_change: Option<FilterChange>,
    }
    struct History {
        #[n(0)] replayed: Range<u64>, #[n(1)] finished: IntervalSet, #[n(2)] filters: FilterHistory,
        #[n(3)] redrives: Redrives, #[n(4)] waiting_dead_letters: u64,
        #[n(5)] dead_letter_topic: Option<String>, #[n(6)] last_redriven_id: u64, #[n(7)] expired_end: u64,
    }
    struct FilterHistory { #[n(0)] earlier: Spans, #[n(1)] revisited: Vec<(String, IntervalSet)> }
    struct FilterChange { #[n(0)] from: u64, #[n(1)] dispatched: Spans }
    struct Redrives { #[n(0)] runs: Vec<Run> }
    struct Run { #[n(0)] ids: Range<u64>, #[n(1)] first_key: ProducerSeq, #[n(2)] is_acknowledged: bool }
    struct Change {
        #[n(0)] name: String, #[n(1)] owner: u64, #[n(2)] index_seen: u64, #[n(3)] action: Action,
    }
    enum Action {
        #[n(0)] Acquire { #[n(0)] token_seen: u64, #[n(1)] coordinator: PopNode, #[n(2)] create: bool },
        #[n(1)] Save { #[n(0)] token: u64, #[n(1)] number: u64, #[n(2)] membership: StoredMembership },
        #[n(2)] Commit { #[n(0)] member: MemberIdentity, #[n(1)] epoch: u64, #[n(2)] offsets: Offsets },
        #[n(3)] Restore(#[n(0)] Offsets),
        #[n(4)] DeleteOffsets(#[n(0)] PartitionsByTopic),
        #[n(5)] Delete,
        #[n(6)] CommitPending {
            #[n(0)] member: MemberIdentity, #[n(1)] transaction: u64, #[n(2)] offsets: Offsets,
        },
    }
    struct Header {
        #[n(0)] owner: u64, #[n(1)] coordinator: Option<PopNode>, #[n(2)] fencing_token: u64,
        #[n(3)] membership: StoredMembership,
    }
    enum Outcome {
        #[n(0)] Done,
        #[n(1)] Acquired(#[n(0)] Header),
        #[n(2)] OffsetsDeleted(#[n(0)] Vec<u64>),
        #[n(3)] Rejected(#[n(0)] i32),
        #[n(4)] Conflict,
        #[n(5)] Fenced(#[n(0)] Header),
        #[n(6)] NotFound,
        #[n(7)] Full,
    }
    struct Counters { #[n(0)] hour: u64, #[n(1)] last_index: u64, #[n(2)] last_deletion_index: u64 }
    struct ConsumerGroup {
        #[n(0)] header: Header, #[n(1)] save_number: u64, #[n(2)] offsets: BTreeMap<OffsetKey, StoredOffset>,
        #[n(3)] written_index: u64, #[n(4)] written_hour: u64, #[n(5)] deletion_index: u64,
        #[serde(skip)] #[n(6)] pending: PendingOffsets,
    }
    struct StoredOffset {
        #[n(0)] value: Offset, #[n(1)] written_index: u64, #[n(2)] used_hour: u64,
        #[n(3)] outside_hour: Option<u64>, #[n(4)] committer: Option<Committer>,
    }
    struct Committer { #[n(0)] member: Option<u64>, #[n(1)] epoch: u64 }
    struct TransactionChange {
        #[n(0)] transactional_id: String, #[n(1)] coordinator: GroupId, #[n(2)] stamp: u64,
        #[n(3)] epoch: Option<Epoch>, #[n(4)] owner: Option<ProducerOwner>, #[n(5)] unused_producer_id: i64,
        #[n(6)] now_ms: u64, #[n(7)] action: TransactionAction,
    }
    enum TransactionAction {
        #[n(0)] Init { #[n(0)] timeout_ms: u32, #[n(1)] principal: String, #[n(2)] ids_max: u64 },
        #[n(1)] Add { #[n(0)] mode: i32, #[n(1)] targets: Targets },
        #[n(2)] End { #[n(0)] commit: bool, #[n(1)] bump_epoch: bool },
        #[n(3)] Abort,
        #[n(4)] Release,
        #[n(5)] Released,
    }
    struct Targets { #[n(0)] topics: BTreeMap<String, Vec<u32>>, #[n(1)] groups: Vec<GroupId> }
    enum TransactionOutcome {
        #[n(0)] Done(#[n(0)] Epoch),
        #[n(1)] Rejected(#[n(0)] i32),
        #[n(2)] Conflict,
        #[n(3)] Full,
        #[n(4)] TooLarge,
    }
    struct Producer {
        #[n(0)] identity: TransactionalProducer, #[n(1)] principal: String, #[n(2)] timeout_ms: u32,
        #[n(3)] previous: Option<Epoch>, #[n(4)] init: u64, #[n(5)] latest: Latest,
        #[n(6)] participants: Vec<GroupId>, #[n(7)] key: u64, #[n(8)] number: u64, #[n(9)] committed: u64,
        #[n(10)] admits: bool, #[n(11)] is_reused: bool, #[n(12)] written_ms: u64, #[n(13)] written_hour: u64,
    }
    enum Latest {
        #[n(0)] None,
        #[n(1)] Open { #[n(0)] started_ms: u64, #[n(1)] targets: Targets },
        #[n(2)] Ended { #[n(0)] commit: bool },
    }
}
