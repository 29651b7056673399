//! Mutants: the production services with one deliberately injected bug each.
//!
//! A mutant wraps a port so that the services behave as if they had taken a plausible but incorrect shortcut.
//! The simulator must catch every mutant, which shows that it would also catch the real mistake. None of this
//! code is in the shipped binary.
//!
//! - `storage_bug`, `lying_disk`, `full_disk`: storage bugs.
//! - `sessions`, `destroyed_disks`: bugs in handling the stores' reports.
//! - `entries`, `duplicates`: bugs in proposing and applying Raft entries.
//! - `streams`: bugs in appending, replicating and forwarding.
//! - `delivery`: bugs in delivery and acknowledgement.
//! - `skips`: bugs in filters and TTLs.
//! - `access`: bugs in enforcing the access policy.
//! - `resize`: bugs in changing the placement.
//! - `restore`: bugs in saving and restoring a topic.
//! - `delay`: bugs in releasing delayed messages.
//! - `time`: bugs in keeping the time and in seeking to a time.
//! - `cut_off`: bugs in detecting that a datacenter is cut off, and in leaving it.
//! - `partitions`: bugs in topics with several partitions.
//! - `kafka`: bugs in serving Kafka's clients and consumer groups.
//! - `transactions`: bugs in Kafka's transactions.
//! - `upgrade`: bugs in finalizing an upgrade.
//! - `recovery`: bugs in recovering from a lost quorum.
//! - `compaction`: bugs in compacted topics.
//! - `archive`: bugs in committing and deleting archived objects.
//! - `early_commit`: bugs in the commits, reads and proposals of Raft followers.
//! - `overload`: bugs in admission, and in telling a slow peer from a failed one.

mod access;
mod archive;
mod compaction;
mod cut_off;
mod delay;
mod delivery;
mod destroyed_disks;
mod duplicates;
mod early_commit;
mod entries;
mod full_disk;
mod kafka;
mod leases;
mod lying_disk;
mod overload;
mod partitions;
mod recovery;
mod resize;
mod restore;
mod sessions;
mod skips;
mod storage_bug;
mod streams;
mod time;
mod transactions;
mod upgrade;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use trunkline_api::v1::Provenance;
use trunkline_ports::objects::ArchivePorts;
use trunkline_ports::{Consensus, Identity, NodeContext, Storage};
use trunkline_rpc::{CallContext, Handler, Router};
use trunkline_testkit::PortHooks;
use trunkline_testkit::tamper::{self, Tamper, edits_appended, lock};
use trunkline_types::{ClusterMap, DatacenterName, Incarnation, NodeId, Role};
use trunkline_wire::internal::AwaitVisibleResponse;
use trunkline_wire::internal::metadata_service::AWAIT_VISIBLE;

use delivery::edits_acquired;
use destroyed_disks::BelievesDestroyedDisks;
use duplicates::Dedupe;
use entries::{BrokenConsensus, OrderingBug};
use lying_disk::LyingDisk;
use storage_bug::{DeletesWholeJournal, DropsCursor, KeepsChunks, SkipsJournal, with_bug};

/// How long a [`LyingDisk`] delays its writes.
const WRITE_DELAY: Duration = Duration::from_millis(300);
/// Delay for reports or responses, chosen to be longer than the write delay of a [`LyingDisk`].
const MESSAGE_DELAY: Duration = Duration::from_millis(600);

crate::named_enum! {
    /// A bug that can be injected into a simulated cluster.
    pub enum Mutant {
        /// Stores acknowledge a push before it is on disk.
        AckBeforeFsync = "ack before fsync",
        /// Stores report records to voters before they are on disk.
        ReportBeforeFsync = "report before fsync",
        /// Records are ordered when two stores of the same datacenter have them.
        OrderAtOneDatacenter = "order with copies in only one datacenter",
        /// After a store restarts, reports about the logs of its earlier incarnations are ignored.
        IgnoreEarlierIncarnations = "ignore logs from before a store's restart",
        /// A store serves only its own logs to followers.
        ReplicateOnlyFromOrigin = "replicate only from a log's origin",
        /// Voters never forward reports on behalf of another voter.
        OneFixedRouteForReports = "never forward reports through a third voter",
        /// A new leader proposes old entries again, and records that are already ordered are not skipped.
        EntryAppliedAsWritten = "apply a repeated entry after a leader change",
        /// Order events are dropped before two datacenters have stored them.
        EventsDroppedTooEarly = "drop order events before two datacenters have them",
        /// A new leader orders a closed log a second time.
        ClosedLogOrderedAgain = "order a closed log again after a leader change",
        /// Voters treat an unreachable store as if it had stored everything.
        UnreachableStoreCountsAsDurable = "count an unreachable store as a durable copy",
        /// After a takeover, messages that were only delivered count as acknowledged.
        TakeoverAcksDelivered = "count delivered messages as acknowledged at a takeover",
        /// Acknowledging an ID also acknowledges all lower IDs.
        PositionAsHighWaterMark = "acknowledge all lower IDs with an ID",
        /// A pop acknowledges the previous response, even if the client never received it.
        PopAcksLastResponse = "acknowledge the previous pop response without its tokens",
        /// Any sequence number up to the producer's highest counts as a duplicate.
        DedupeByHighWaterMark = "deduplicate by the highest sequence number",
        /// Duplicates are detected only if they went through the same primary.
        DedupeByPrimary = "deduplicate only within one primary",
        /// Deduplication state is dropped while a retry may still be unordered.
        ProducerForgottenTooEarly = "expire a producer too early",
        /// A trim also drops the deduplication state of its topic.
        TrimForgetsProducers = "forget sequence numbers when their messages expire",
        /// A LOCAL push is acknowledged only after it has been ordered.
        LocalWaitsForOrder = "delay LOCAL acks until the message is ordered",
        /// A primary appends the records of a batch in reverse order.
        AppendsOutOfOrder = "append a batch in reverse order",
        /// An assignment ends inside a batch, so other messages can get IDs before the batch's last record.
        SplitBatch = "end an assignment inside a batch",
        /// Every failed push is reported as definitely not stored.
        FailuresReportedAsNotStored = "report every failed push as not stored",
        /// Retention uses the leader's wall clock.
        AgeByTheLeadersClock = "expire messages by the leader's wall clock",
        /// Records of a topic that their store does not know yet are treated as belonging to a deleted topic.
        UnknownTopicTakenForDeleted = "treat an unknown topic as deleted",
        /// Position commits are accepted regardless of their fencing token.
        FencingTokenIgnored = "ignore the fencing token of a commit",
        /// Ack tokens from before a seek are still accepted after it.
        TokensWithoutGeneration = "accept ack tokens from before a seek",
        /// A store with a full disk accepts a push and then reports it as definitely not stored.
        DiskFullReportedAsNotStored = "report a push to a full disk as not stored",
        /// Reports of a store whose disk was destroyed count for its replacement.
        DestroyedDiskBelieved = "count the reports of a destroyed disk",
        /// A store that is restored from a backup reuses an incarnation and appends to its old logs.
        OldLogContinued = "append to an old log after a restore",
        /// A metadata change returns before the other servers have seen it.
        ChangeVisibleAtOnce = "return a metadata change before other servers have it",
        /// Voters do not exchange the progress that they recorded for each other, so a rollback goes unnoticed.
        PeerProgressIgnored = "ignore the voter progress that peers recorded",
        /// Unread stream responses do not count against the client's memory budget.
        UnreadResponsesUncounted = "leave unread responses out of the memory budget",
        /// Retention uses the wall-clock time that the voters agree on.
        AgeByTheAgreedClock = "expire messages by the voters' agreed wall clock",
        /// Commit time stays ahead after a forward clock jump has been corrected.
        CommitTimeNeverGoesBack = "keep commit time ahead after a clock is corrected",
        /// Push and pop servers apply new grants, but keep those that were revoked.
        RevocationsIgnored = "keep grants after they are revoked",
        /// Push and pop servers reject only the credentials that were revoked before their start.
        RevokedCredentialsReadOnce = "read the revoked credentials only at the start",
        /// Pruning removes the entries of expired credentials without replacing them, so a slow clock would accept those.
        PrunedCredentialsAccepted = "accept a credential whose revocation was pruned",
        /// A stream is authorized only when it opens, so it outlives its permission.
        StreamsAuthorizedOnce = "authorize a stream only when it opens",
        /// A dispatcher copies dead letters without the permissions of the principal that set the policy.
        DeadLettersAuthorizedOnce = "authorize dead letters only when their policy is set",
        /// A dispatcher sends to a webhook without the permission of the principal that set it.
        WebhookAuthorizedOnce = "authorize a webhook only when it is set",
        /// A position commit that has failed counts as successful, so it opens the commit window.
        FailedCommitOpensWindow = "keep delivering after a failed commit",
        /// A server counts as connected while its local voter responds, so its readers are never told that it is cut off.
        LocalVoterHidesCut = "take a response of the local voter for contact with the cluster",
        /// A server counts a voter without a leader as unreachable, so its readers get errors during an election.
        ElectionTakenForCut = "take an election for a network cut",
        /// All anonymous pops at a server count as one loop, so a restarted worker acknowledges its predecessor's messages.
        WorkersShareImplicitAcks = "acknowledge the anonymous pop of another connection",
        /// A server does not notice that a client has given up a pop, so the next one acknowledges the lost response.
        CancelledPopAcknowledged = "acknowledge an anonymous pop that the client has cancelled",
        /// A dispatcher does not learn that its datacenter is cut off, and keeps delivering.
        CutOffDispatcherDelivers = "deliver while the datacenter is cut off",
        /// A dispatcher responds to a pop with exactly-once delivery without confirming its fencing token.
        ExactlyOnceUnconfirmed = "deliver exactly once without a commit",
        /// A new dispatcher does not know the ack deadlines of exactly-once deliveries.
        TakeoverForgetsLeases = "forget exactly-once deliveries at a takeover",
        /// A new dispatcher does not know which exactly-once delivery of a message is the latest.
        TakeoverForgetsDecisions = "accept any token after a takeover",
        /// A new dispatcher knows only the position, and not the acknowledgements after it.
        TakeoverKeepsOnlyPosition = "job queue: keep only the position at a takeover",
        /// The position group does not store retry delays.
        RetryDelayNotCommitted = "job queue: forget retry delays at a takeover",
        /// A new dispatcher starts every retry delay from the beginning.
        RetryDelayRestarts = "job queue: restart retry delays at a takeover",
        /// A dispatcher ignores the subscription's limit on the processing time.
        ProcessingTimeUnlimited = "job queue: extend ack deadlines without a limit",
        /// A commit without changes does not count as a use of the subscription.
        RenewalIgnored = "job queue: count only acknowledgements as use",
        /// A redriven message has no recipient, so every subscription receives it.
        RedriveReachesEveryone = "deliver a redriven message to every subscription",
        /// A redriven message names the wrong consumer, so its own subscription skips it too.
        RedriveSkippedByRecipient = "skip a redriven message in its own subscription",
        /// A dispatcher that takes over a subscription does not apply its filter.
        FilterLostAtTakeover = "ignore the filter after a takeover",
        /// A voter reports its own wall clock as the commit time, by which TTLs are set and judged.
        TtlByOneVotersClock = "judge TTLs by one voter's wall clock",
        /// The source of an index copy ignores the receiver's cursors, and sends all history.
        IndexCopiedFromTheStart = "copy the whole index after an absence",
        /// A scrubbing pass ends after its first page, so most data is never verified.
        ScrubEndsEarly = "end a scrubbing pass after its first page",
        /// A store deletes the record of a large message, but not its chunks.
        ChunksKept = "keep the chunks of a deleted large payload",
        /// A store keeps its latest index rows only in memory.
        JournalSkipped = "keep new index rows only in memory",
        /// A store deletes the commits that it wrote while it was packing earlier ones.
        WholeJournalDeleted = "delete commits of the journal that are not packed",
        /// Stores report only logs with durable records, so a log whose first payload is lost is never closed.
        EmptyLogsUnreported = "report only logs that have durable records",
        /// Stores do not report the dependencies of batches, so a batch overtakes the earlier pushes in other logs.
        DependenciesUnreported = "order a batch without waiting for its dependencies",
        /// `GetReceipt` reports a pending message as ordered, so a client releases its copy instead of resending it.
        CopyReleasedEarly = "release a client's copy before it has its ID",
        /// A restored message gets the topic's next ID, even if that is not its original ID.
        RestoreIgnoresOriginalIds = "restore a message under any ID",
        /// A restored message has the commit time of the restore.
        RestoreLosesCommitTimes = "restore a message without its commit time",
        /// A restored topic has no deduplication state for the producers of its messages.
        RestoreLosesProducers = "restore a topic without its producer state",
        /// A backup has the last ID that a dead-letter topic had before the subscriptions were read.
        BackupEndsBeforeDeadLetters = "back up a dead-letter topic before its subscriptions",
        /// A backup has only the position of a subscription, and not the acknowledgements above it.
        BackupKeepsOnlyPosition = "back up only the position of a subscription",
        /// A store's estimate of the commit time is ahead, and the ordering group does not check it.
        ReleaseTimeUnchecked = "release delayed messages by a store's clock",
        /// A round that was computed from an old state takes effect, so it releases messages again.
        StaleRoundAccepted = "release delayed messages in an outdated round",
        /// A delay log is trimmed up to its last released message, although earlier ones are still waiting.
        WaitingMessagesTrimmed = "trim delayed messages that are still waiting",
        /// A voter takes the time from its own wall clock.
        VoterTrustsOwnClock = "time: trust a voter's own clock",
        /// A server takes a report of the commit time as current, however long it was on its way.
        TimeReportHasNoAge = "time: date a report when it is read",
        /// A search by time starts 100 ms early.
        SeekStartsEarly = "time: start a seek 100 ms early",
        /// A search by time ends at the last message of a store that is behind.
        SeekTrustsLaggingStore = "time: seek in a store that is behind",
        /// Voter nodes that a change adds keep the old number of voters, so they get only some of the groups.
        NewVotersGetSomeGroups = "spread the groups over added voter nodes",
        /// A store that gains a bucket of a group that it already follows receives no index for it.
        GainedBucketHasNoIndex = "gain a bucket at the group's cursor, without its index",
        /// The origin logs of a leaver are never closed, because the store keeps running.
        LeaverLogsStayOpen = "never close a leaver's logs",
        /// A leaver is retired like a replaced store, which also ends its logs in the buckets that it keeps.
        LeaverRetiredAsReplaced = "retire a leaver like a replaced store",
        /// A leaver serves no records from the switch on.
        LeaverIsNoSource = "forget a leaver at the switch",
        /// A leaver reports that it is drained although it has unordered records.
        LeaverDrainedAtOnce = "close a leaver's logs before its records are ordered",
        /// A learner's copy counts toward a LOCAL acknowledgement.
        LearnerCountsForLocal = "count a learner's copy for LOCAL",
        /// A push stream continues with the new primary after the switch.
        StreamSurvivesSwitch = "continue a push stream across the switch",
        /// A leaver accepts the pushes of a push server that has an old map.
        LeaverAcceptsPushes = "accept pushes on a leaver",
        /// A store does not delete the index rows of a bucket that it has dropped.
        DroppedIndexKept = "keep the rows of a dropped bucket",
        /// A store deletes a dropped bucket, but leaves its space to the usual cleaning.
        SpaceNotReclaimed = "delete a bucket without reclaiming its space",
        /// Voters place buckets by rendezvous hashing, even if the map has a table.
        BucketTableIgnored = "ignore the bucket table",
        /// Voters remember a lost datacenter by its position, which another one takes after its removal.
        LostDatacenterKnownByPosition = "identify a lost datacenter by its position",
        /// After a cluster has shrunk to two datacenters, two stores of one suffice for an ID.
        TwoDatacentersNeedOne = "order in one datacenter after shrinking to two",
        /// Commit time and retention time stop when fewer than three datacenters remain.
        TimeNeedsThreeDatacenters = "stop commit time with fewer than three clocks",
        /// An EVERYWHERE push does not wait for a datacenter that was added.
        EverywhereOmitsAddedDatacenter = "leave an added datacenter out of EVERYWHERE",
        /// A feature version becomes active when every binary supports it, although a node could still be rolled back.
        VersionActiveBeforeSaved = "upgrades: activate a version before every node has saved it",
        /// Stores serve a pop server whose binary lacks the required feature version.
        OldPopServerServed = "upgrades: serve a pop server with an old binary",
        /// A recovered ordering group continues with the next ID that it knows of.
        RecoveryReusesIds = "recovery: skip no message IDs",
        /// A recovered position group continues with the next fencing token that it knows of.
        RecoveryReusesFencingTokens = "recovery: skip no fencing tokens",
        /// `Subscribe` succeeds although a subscription to another topic has the global name.
        TakenNameAccepted = "leases: accept a global name that another topic has",
        /// A stream that breaks releases its deliveries, although its client has asked to keep them.
        LeasesEndWithStream = "leases: release deliveries when their stream breaks",
        /// A stream is limited only by its credit, and not by the number of messages that it holds.
        OutstandingLimitIgnored = "leases: ignore the limit of outstanding messages",
        /// A dispatcher gives a client several messages of a key, although the subscription allows one at a time.
        KeyDeliveryIgnored = "leases: deliver several messages of a key at once",
        /// A stream receives more messages of a key while it holds some, although it has asked for one batch at a time.
        KeyBatchesOverlap = "streams: send a second batch of a key",
        /// An ack takes effect although an earlier message of its batch is delivered again.
        AckOrderIgnored = "streams: apply the acks of a key in any order",
        /// A stream that does not read keeps receiving messages, and uses up their attempts.
        ReceiptsIgnored = "streams: deliver to a stream that does not read",
        /// A subscription starts an added partition after a message that it has not received.
        AddedPartitionStartsLate = "partitions: start an added partition after its first message",
        /// A commit has the acknowledged IDs without their partition, so they count for partition 0.
        CommitInFirstPartition = "partitions: commit all IDs in partition 0",
        /// A seek of all partitions moves only partition 0.
        SeekInFirstPartition = "partitions: seek only in partition 0",
        /// The key chooses the partition of a retry again, although partitions have been added.
        RetryPartitionedAnew = "partitions: choose the partition of a retry anew",
        /// The deletion of a topic removes only partition 0 from the stores.
        OnlyFirstPartitionDeleted = "partitions: delete only partition 0",
        /// The end of a partition comes from the nearest voter, which may lag.
        EndUnconfirmed = "kafka: take the end of a partition from any voter",
        /// A batch whose sequence numbers were extended loses its producer, so a retry is stored again.
        KafkaRetriesStored = "kafka: store the retry of a batch again",
        /// A store takes the batches of a Kafka connection in another order than they were sent.
        LaterBatchOvertakes = "kafka: let a batch overtake an earlier one",
        /// The position group stores a commit without checking its member and generation.
        GenerationUnchecked = "consumer groups: accept a commit of any generation",
        /// Some commits are answered, but never proposed.
        ConfirmedCommitDropped = "consumer groups: confirm a commit that is not stored",
        /// Offsets come from the nearest voter, which may lag.
        OffsetsReadUnconfirmed = "consumer groups: read offsets from any voter",
        /// Every commit starts a new epoch, so one that has waited in a gateway replaces a later one.
        CommitEpochIgnored = "consumer groups: accept a commit of an earlier epoch",
        /// A forwarded heartbeat reports no partitions, so its member releases those that it still uses.
        PartitionReleasedUnconfirmed = "consumer groups: move a partition before its release",
        /// A delayed heartbeat counts as one of its member's current epoch.
        LateHeartbeatReleases = "consumer groups: take a late heartbeat for a release",
        /// After a takeover, the dispatcher of a share group has no dead-letter topic.
        RejectedRecordDiscarded = "share groups: discard a rejected record after a takeover",
        /// Reports omit the IDs that a primary had seen, so a stranded write gets an ID.
        StrandedWriteOrdered = "compaction: order a stranded write",
        /// Reports omit the expiry of a push at ORDERED, so it gets an ID after its producer has moved on.
        FailedWriteOrdered = "order a failed write behind later ones",
        /// A restarted store gets no response from its witnesses, so it serves the records of failed pushes.
        FailedLocalWriteServed = "serve a failed local write after a restart",
        /// A primary learns nothing from its survey.
        SurveyIgnored = "append without the records of a third replica's peers",
        /// A store accepts a conditional batch that was sent before the last write of another store.
        WriteInTransitAccepted = "compaction: accept a write that was overtaken in transit",
        /// Stores apply the trim of a compaction, but do not learn of its copies.
        CompactionOnlyTrims = "compaction: trim without switching to the copies",
        /// A compacted log lacks the first message of its topic, although no other has replaced it.
        KeptMessageOmitted = "compaction: omit a message that must be kept",
        /// A compaction removes the tombstones that it covers, whatever their age.
        TombstonesRemovedAtOnce = "compaction: remove tombstones at once",
        /// A store's key index claims to be current, but does not follow the changes of a key.
        KeyIndexStale = "compaction: find a key in a stale index",
        /// A leader announces an entry before its fsync.
        CommitsBeforeLeaderSyncs = "early commits: commit before the leader's fsync",
        /// A follower commits an announced entry before its own fsync.
        CommitsBeforeOwnSync = "early commits: commit before the follower's fsync",
        /// A follower commits an entry of an earlier term, which it has received after its vote in a later term.
        CommitsEarlierTerm = "early commits: commit an entry of an earlier term",
        /// A leader announces an entry for the followers in its datacenter before they have acknowledged it.
        AnnouncesUnsyncedFollower = "early commits: announce a follower's copy before its fsync",
        /// A follower reports entries to the voter that serves its datacenter before its fsync.
        ReportsBeforeOwnSync = "early commits: report a copy before its fsync",
        /// A follower reports an entry that it has received after its vote in a later term.
        CountsCopyAfterLaterVote = "early commits: count a copy that was written after a later vote",
        /// A follower commits early during a change of the voters, without a majority of the new ones.
        CommitsDuringMembershipChange = "early commits: commit during a change of the voters",
        /// A follower commits early although it and the leader are no majority.
        CommitsWithoutMajority = "early commits: commit with two of five voters",
        /// A learner commits early.
        LearnerCommits = "early commits: commit as a learner",
        /// A read index covers only the commits of which the leader knows.
        ReadIgnoresNotices = "early commits: read without the announced entries",
        /// A follower takes an entry with the same content for its own proposal.
        ConfusesProposals = "early commits: confuse equal proposals",
        /// Forwarded proposals have the same ID, and a follower takes an entry with other content for its own.
        IgnoresProposalContent = "early commits: match a proposal only by its ID",
        /// Push servers know neither the pressure on their own CPU nor that on the stores.
        PushesNeverThrottled = "overload: admit every push",
        /// Stores report only the pressure on their CPU.
        DiskPressureIgnored = "overload: admit pushes to a slow disk",
        /// Stores do not report that their records wait for another datacenter, or for their IDs.
        WanPressureIgnored = "overload: admit pushes to a slow WAN",
        /// A source sends records again that are still queued.
        SlowReplicationRewound = "overload: repeat records whose acknowledgement is late",
        /// A pop server takes a store with a queue for one with a stalled disk, and sends its reads to other stores.
        SlowReadsRepeated = "overload: repeat slow reads elsewhere",
        /// A voter does not count the heartbeats that have waited for the CPU, so it replaces a slow leader.
        LateHeartbeatsIgnored = "overload: ignore late heartbeats",
        /// A store that is cut off reports its backlog as pressure.
        CutReportedAsPressure = "overload: take a cut for a slow WAN",
        /// A store does not report that its disk is much slower than its sibling's.
        SlowStoreKept = "overload: keep a primary with a slow disk",
        /// The ordering groups abort the records of a committed transaction.
        CommitMissesRecords = "transactions: commit only the offsets",
        /// The position groups drop the offsets of a committed transaction.
        CommitMissesOffsets = "transactions: commit only the records",
        /// A stranded record becomes part of its producer's current transaction.
        StrandedRecordJoins = "transactions: add a stranded record to the next",
        /// A record that reuses the sequence number of an aborted one is acknowledged as a duplicate.
        AbortKeepsSequences = "transactions: deduplicate against aborted records",
        /// A late EndTxn ends its producer's current transaction.
        LateEndStampedAgain = "transactions: apply a late EndTxn to the next",
        /// The transaction coordinator accepts the requests of an earlier epoch.
        ProducerEpochIgnored = "transactions: ignore the epoch",
        /// Stores do not stop their readers at an open transaction.
        OpenRecordsRead = "transactions: read open ones",
        /// Stores do not skip aborted records.
        AbortedRecordsRead = "transactions: read aborted ones",
        /// An index copy leaves out where the oldest open transaction begins.
        CopyLacksOpenTransactions = "transactions: copy an index without open ones",
        /// An index copy leaves out the aborted IDs.
        CopyLacksAborts = "transactions: copy an index without aborted ones",
        /// Stores do not learn when a transaction has ended, so the TTLs of its records run while it is open.
        TtlRunsWhileHeld = "transactions: let TTLs run while one is open",
        /// An index copy leaves out how long transactions have held back the records.
        CopyLacksHolds = "transactions: copy an index without their holds",
        /// A new dispatcher does not know which transactions its predecessor has begun to deliver.
        TtlTearsTransaction = "transactions: skip the rest of one for its TTL",
        /// A backup receives the records without the numbers of their transactions.
        BackupTearsTransaction = "transactions: back up records beyond the boundary",
        /// A backup does not learn of the commits that happen while it reads the offsets.
        BackupMissesCommit = "transactions: back up offsets beyond the boundary",
        /// An operator's abort succeeds without an effect.
        AbortOnlyConfirmed = "transactions: confirm an abort without making it",
        /// Stores do not report how many IDs of a backlog are aborted.
        AbortedRecordsAreBacklog = "transactions: count aborted records as backlog",
        /// An uploader commits its objects although one location has not received them.
        CommitBeforeEveryLocation = "archive: commit before every location has the object",
        /// A store takes a topic that it does not know yet for a deleted one.
        ObjectsOfUnknownTopicDeleted = "archive: delete the objects of an unknown topic",
        /// A store deletes an object outside the archived range although its serial is not used up.
        UncommittedObjectDeleted = "archive: delete an object whose serial is unused",
        /// A store deletes an object as soon as its first ID is outside the archived range.
        PartlyTrimmedObjectDeleted = "archive: delete an object that is partly trimmed",
        /// A store deletes an object if its row names another one, even one with a lower serial.
        ReplacingObjectDeleted = "archive: delete an object that is newer than its row",
    }
}

/// The port hooks that inject a [`Mutant`] into one cluster.
///
/// All nodes share the mutant's state, so create a new value for each run.
pub struct MutantHooks {
    mutant: Mutant,
    contexts: Mutex<BTreeMap<NodeId, NodeContext>>,
    tamper: Option<Arc<dyn Tamper>>,
    silence: sessions::IgnoresUnreachableStores,
    full: full_disk::FullDisks,
    destroyed: BelievesDestroyedDisks,
    evidence: archive::Evidence,
}

impl fmt::Debug for MutantHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MutantHooks").field(&self.mutant).finish()
    }
}

impl MutantHooks {
    /// Creates the hooks for `mutant`.
    pub fn new(mutant: Mutant) -> Self {
        let silence = sessions::IgnoresUnreachableStores::default();
        let (destroyed, evidence) = (BelievesDestroyedDisks::default(), archive::Evidence::default());
        let tamper: Option<Arc<dyn Tamper>> = match mutant {
            Mutant::AckBeforeFsync => Some(Arc::new(sessions::ReportsLate(MESSAGE_DELAY))),
            Mutant::ReportBeforeFsync => Some(Arc::new(streams::RespondsLate(MESSAGE_DELAY))),
            Mutant::IgnoreEarlierIncarnations => {
                Some(Arc::new(sessions::IgnoresEarlierIncarnations::default()))
            }
            Mutant::FailedLocalWriteServed => Some(streams::edits_log_ends(|response| response.node = 0)),
            Mutant::SurveyIgnored => Some(streams::edits_log_ends(|response| response.logs.clear())),
            Mutant::DependenciesUnreported => Some(Arc::new(sessions::IgnoresDependencies)),
            Mutant::EmptyLogsUnreported => Some(Arc::new(sessions::IgnoresEmptyLogs)),
            Mutant::ClosedLogOrderedAgain => Some(Arc::new(sessions::OrdersClosedLogsAgain::default())),
            Mutant::UnreachableStoreCountsAsDurable => Some(Arc::new(silence.clone())),
            Mutant::DestroyedDiskBelieved => Some(Arc::new(destroyed.clone())),
            Mutant::TakeoverAcksDelivered => Some(Arc::new(delivery::AcksDeliveredOnTakeover::default())),
            Mutant::PositionAsHighWaterMark => Some(Arc::new(delivery::CommitsHighWaterMarks::default())),
            Mutant::PopAcksLastResponse => Some(Arc::new(delivery::AcksLastResponse::default())),
            Mutant::LocalWaitsForOrder => Some(Arc::new(streams::LocalWaitsForOrder)),
            Mutant::AppendsOutOfOrder => Some(edits_appended(<[_]>::reverse)),
            Mutant::FailuresReportedAsNotStored => Some(Arc::new(streams::ReportsFailuresAsNotStored)),
            Mutant::UnknownTopicTakenForDeleted => {
                Some(Arc::new(sessions::TakesUnknownForDeleted::default()))
            }
            Mutant::FencingTokenIgnored => Some(Arc::new(delivery::CommitsWithoutToken::default())),
            Mutant::TokensWithoutGeneration => Some(Arc::new(delivery::ForgetsGenerations::default())),
            Mutant::FailedCommitOpensWindow => Some(Arc::new(delivery::HidesCommitFailures)),
            Mutant::TakeoverKeepsOnlyPosition => Some(edits_acquired(delivery::keep_only_positions)),
            Mutant::RetryDelayNotCommitted => Some(edits_acquired(|stored| {
                stored.delivery_counts.iter_mut().for_each(|count| count.delay_ms = 0);
            })),
            Mutant::RetryDelayRestarts => Some(edits_acquired(|stored| {
                stored.delivery_counts.iter_mut().for_each(|count| count.delay_ends_at_ms = u64::MAX);
            })),
            Mutant::ProcessingTimeUnlimited => Some(edits_acquired(|stored| {
                tamper::edit_options(stored, |options| options.processing_time_max = None);
            })),
            Mutant::DeadLettersAuthorizedOnce => Some(edits_acquired(|one| one.dead_letter_owner.clear())),
            Mutant::WebhookAuthorizedOnce => Some(edits_acquired(|stored| stored.webhook_owner.clear())),
            Mutant::RenewalIgnored => Some(Arc::new(delivery::IgnoresRenewals)),
            Mutant::RedriveReachesEveryone => Some(delivery::edits_redrives(|_| None)),
            Mutant::RedriveSkippedByRecipient => Some(delivery::edits_redrives(|provenance| {
                Some(Provenance { consumer: format!("{}-2", provenance.consumer), ..provenance })
            })),
            Mutant::FilterLostAtTakeover => Some(edits_acquired(skips::lose_filter_at_takeover)),
            Mutant::RejectedRecordDiscarded => Some(edits_acquired(kafka::discard_at_takeover)),
            Mutant::IndexCopiedFromTheStart => Some(Arc::new(streams::IgnoresIndexCursors)),
            Mutant::PeerProgressIgnored => Some(Arc::new(streams::DropsPeerProgress)),
            Mutant::RestoreIgnoresOriginalIds => {
                Some(restore::edits_restored(|message| message.producer_seq = None))
            }
            Mutant::RestoreLosesCommitTimes => {
                Some(restore::edits_restored(|message| message.properties.restored = None))
            }
            Mutant::RestoreLosesProducers => Some(Arc::new(restore::LosesProducers)),
            Mutant::BackupEndsBeforeDeadLetters => Some(Arc::new(restore::KeepsEarlierLastIds::default())),
            Mutant::BackupKeepsOnlyPosition => Some(restore::saves_only_positions()),
            Mutant::ReleaseTimeUnchecked => Some(Arc::new(delay::ReportsLaterTime)),
            Mutant::WaitingMessagesTrimmed => Some(Arc::new(delay::ForgetsWaitingMessages)),
            Mutant::LeaverDrainedAtOnce => Some(resize::reports_drained()),
            Mutant::LeaverAcceptsPushes => Some(Arc::new(resize::HidesReportedSwitch)),
            Mutant::ObjectsOfUnknownTopicDeleted => Some(Arc::new(evidence.known_topics.clone())),
            Mutant::TakenNameAccepted => Some(Arc::new(leases::AcceptsTakenNames)),
            Mutant::KeyDeliveryIgnored => Some(edits_acquired(|stored| {
                tamper::edit_options(stored, |options| options.key_delivery = 0);
            })),
            // These modules select their own interceptors. The other mutants need one per node, or change a different port.
            _ => leases::edits_requests(mutant)
                .or_else(|| delivery::tamper(mutant))
                .or_else(|| cut_off::tamper(mutant))
                .or_else(|| partitions::tamper(mutant))
                .or_else(|| kafka::tamper(mutant))
                .or_else(|| transactions::tamper(mutant))
                .or_else(|| upgrade::tamper(mutant))
                .or_else(|| recovery::tamper(mutant))
                .or_else(|| compaction::tamper(mutant))
                .or_else(|| time::tamper(mutant))
                .or_else(|| early_commit::tamper(mutant)),
        };
        let (contexts, full) = (Mutex::default(), full_disk::FullDisks::default());
        Self { mutant, contexts, tamper, silence, full, destroyed, evidence }
    }
}

impl PortHooks for MutantHooks {
    fn ctx(&self, ctx: NodeContext) -> NodeContext {
        let ctx = match self.mutant {
            Mutant::OrderAtOneDatacenter if ctx.identity.role == Role::MessageId => {
                with_edited_map(ctx, with_stores_moved)
            }
            Mutant::UnreachableStoreCountsAsDurable => self.silence.filter_map_of(ctx),
            Mutant::DestroyedDiskBelieved => self.destroyed.ctx(ctx),
            Mutant::OldLogContinued if ctx.identity.role == Role::MessageStore => {
                without_incarnation_nonce(ctx)
            }
            Mutant::RevocationsIgnored if ctx.identity.role.serves_clients() => {
                access::ignoring_revocations(ctx)
            }
            Mutant::RevokedCredentialsReadOnce if ctx.identity.role.serves_clients() => {
                access::reading_revoked_credentials_once(ctx)
            }
            Mutant::PrunedCredentialsAccepted if ctx.identity.role.serves_clients() => {
                access::accepting_pruned_credentials(ctx)
            }
            Mutant::OldPopServerServed if ctx.identity.role == Role::MessageStore => {
                with_edited_map(ctx, upgrade::without_upgrades)
            }
            Mutant::CommitBeforeEveryLocation if ctx.identity.role == Role::MessageStore => {
                let own = ctx.identity.datacenter.clone();
                with_edited_map(ctx, move |map| archive::without_last_location(map, &own))
            }
            mutant => overload::ctx(mutant, resize::ctx(mutant, ctx)),
        };
        let mut contexts = lock(&self.contexts);
        contexts.insert(ctx.identity.node, ctx.clone());
        ctx
    }

    fn storage(&self, identity: &Identity, storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
        match self.mutant {
            Mutant::AckBeforeFsync | Mutant::ReportBeforeFsync if identity.role == Role::MessageStore => {
                with_bug(storage, LyingDisk::new(WRITE_DELAY))
            }
            Mutant::DiskFullReportedAsNotStored if identity.role == Role::MessageStore => {
                self.full.storage(identity.node, storage)
            }
            Mutant::ScrubEndsEarly => with_bug(storage, DropsCursor),
            Mutant::JournalSkipped => with_bug(storage, SkipsJournal),
            Mutant::WholeJournalDeleted => with_bug(storage, DeletesWholeJournal),
            Mutant::ChunksKept => with_bug(storage, KeepsChunks),
            Mutant::DroppedIndexKept | Mutant::SpaceNotReclaimed if identity.role == Role::MessageStore => {
                let ctx = lock(&self.contexts)[&identity.node].clone();
                with_bug(storage, resize::KeepsDroppedBuckets { ctx, mutant: self.mutant })
            }
            _ => storage,
        }
    }

    fn archive(&self, identity: &Identity, ports: ArchivePorts) -> ArchivePorts {
        if !archive::deletes_objects(self.mutant) {
            return ports;
        }
        self.evidence.ports(self.mutant, lock(&self.contexts)[&identity.node].clone(), ports)
    }

    fn consensus(&self, identity: &Identity, consensus: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        let bug = match self.mutant {
            Mutant::EntryAppliedAsWritten => OrderingBug::AppliesAsWritten,
            Mutant::EventsDroppedTooEarly => OrderingBug::DropsEvents,
            Mutant::SplitBatch => OrderingBug::SplitsBatches,
            Mutant::AgeByTheLeadersClock => OrderingBug::OwnClock,
            Mutant::AgeByTheAgreedClock => OrderingBug::AgreedClock,
            Mutant::CommitTimeNeverGoesBack => OrderingBug::MonotonicCommitTime,
            Mutant::DedupeByHighWaterMark => OrderingBug::Duplicates(Dedupe::HighWater),
            Mutant::DedupeByPrimary => OrderingBug::Duplicates(Dedupe::ByPrimary),
            Mutant::ProducerForgottenTooEarly => OrderingBug::Duplicates(Dedupe::Forgets),
            Mutant::TrimForgetsProducers => OrderingBug::Duplicates(Dedupe::ForgetsAtTrim),
            Mutant::AbortKeepsSequences => OrderingBug::Duplicates(Dedupe::KeepsAborted),
            Mutant::LeaverLogsStayOpen => OrderingBug::CutoverClosesNoLogs,
            Mutant::LeaverRetiredAsReplaced => OrderingBug::CutoverRetiresLeavers,
            Mutant::TimeNeedsThreeDatacenters => OrderingBug::NeedsThreeClocks,
            Mutant::ReleaseTimeUnchecked => OrderingBug::TrustsDueTimes,
            Mutant::StaleRoundAccepted => OrderingBug::AcceptsStaleRounds,
            Mutant::StrandedRecordJoins => OrderingBug::RenewsStamps,
            mutant if archive::deletes_objects(mutant) => {
                let map = lock(&self.contexts)[&identity.node].map();
                return self.evidence.follow(&map, consensus);
            }
            _ => return consensus,
        };
        let contexts = lock(&self.contexts);
        match contexts.get(&identity.node) {
            Some(ctx) => Arc::new(BrokenConsensus::new(consensus, bug, ctx.clone())),
            None => consensus,
        }
    }

    fn router(&self, identity: &Identity, router: Router) -> Router {
        let ctx = || lock(&self.contexts)[&identity.node].clone();
        let tamper: Arc<dyn Tamper> = match self.mutant {
            Mutant::ReplicateOnlyFromOrigin => Arc::new(streams::ServesOwnLogsOnly(identity.node)),
            Mutant::OneFixedRouteForReports => Arc::new(sessions::OneRoute(ctx())),
            Mutant::DiskFullReportedAsNotStored => Arc::new(self.full.tamper_for(identity.node)),
            Mutant::GainedBucketHasNoIndex => Arc::new(resize::OmitsGainedIndex::new(ctx())),
            Mutant::TtlByOneVotersClock => skips::reports_own_clock(ctx().process),
            Mutant::VoterTrustsOwnClock => Arc::new(time::SeesOnlyOwnClock(ctx().process)),
            Mutant::LeaverIsNoSource => Arc::new(resize::LeaverServesNothing(ctx())),
            Mutant::StreamSurvivesSwitch => return resize::continuing_push_streams(&ctx(), router),
            Mutant::ChangeVisibleAtOnce => {
                return router.unary(AWAIT_VISIBLE, |_, _| async { Ok(AwaitVisibleResponse {}) });
            }
            Mutant::WorkersShareImplicitAcks => return delivery::masking_connection_ids(router, 0),
            Mutant::CancelledPopAcknowledged => {
                return delivery::masking_connection_ids(router, u64::MAX << 32);
            }
            Mutant::UnreadResponsesUncounted => return without_response_meter(router),
            Mutant::StreamsAuthorizedOnce => return access::authorizing_streams_once(&ctx(), router),
            mutant => {
                let per_node = || overload::tamper(mutant, lock(&self.contexts).get(&identity.node)?);
                let Some(tamper) = self.tamper.clone().or_else(per_node) else { return router };
                tamper
            }
        };
        tamper::intercept(router, &tamper)
    }
}

/// Hides the client's response budget from streaming handlers.
fn without_response_meter(router: Router) -> Router {
    router.map(|_, handler| match handler {
        Handler::Streaming(handler) => Handler::Streaming(Arc::new(move |context, requests, responses| {
            handler(CallContext { meter: None, ..context }, requests, responses)
        })),
        unary @ Handler::Unary(_) => unary,
    })
}

/// Removes the random part of a store's incarnation. A store that is restored from a backup then reuses an
/// earlier incarnation and appends to its logs.
fn without_incarnation_nonce(mut ctx: NodeContext) -> NodeContext {
    let boot = Incarnation { random: 0, ..ctx.identity.incarnation };
    ctx.identity = Arc::new(Identity { incarnation: boot, ..(*ctx.identity).clone() });
    ctx
}

/// Passes every cluster map through `edit` before the node's service sees it.
fn with_edited_map(
    mut ctx: NodeContext,
    mut edit: impl FnMut(&ClusterMap) -> ClusterMap + Send + 'static,
) -> NodeContext {
    let (sender, edited) = watch::channel(Arc::new(edit(&ctx.map())));
    let mut real_map = std::mem::replace(&mut ctx.map, edited);
    ctx.process.spawn("map", async move {
        while real_map.changed().await.is_ok() {
            let map = real_map.borrow_and_update().clone();
            sender.send_replace(Arc::new(edit(&map)));
        }
    });
    ctx
}

/// Makes a voter count two stores of one datacenter as two datacenters, by moving all but the first store of
/// each datacenter to the next datacenter in the voter's cluster map.
fn with_stores_moved(map: &ClusterMap) -> ClusterMap {
    let mut moved = map.clone();
    let names: Vec<DatacenterName> =
        map.datacenters.iter().map(|datacenter| datacenter.name.clone()).collect();
    for (number, datacenter) in names.iter().enumerate() {
        let next = &names[(number + 1) % names.len()];
        let local_stores =
            map.nodes.iter().filter(|node| node.role == Role::MessageStore && node.datacenter == *datacenter);
        let second: Vec<NodeId> = local_stores.skip(1).map(|node| node.id).collect();
        for node in moved.nodes.iter_mut().filter(|node| second.contains(&node.id)) {
            node.datacenter = next.clone();
        }
    }
    moved
}
