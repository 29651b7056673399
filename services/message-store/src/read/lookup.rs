//! Answers reads and lookups from the worker's memory.

use tokio::sync::oneshot;
use trunkline_ordering::store::{IndexRun, TopicIndex};
use trunkline_types::limits::{READ_AHEAD_MESSAGES_MAX, READ_BYTES_MAX};
use trunkline_types::{LogId, MessageId, ProducerSeq, TopicId};
use trunkline_wire::internal::{ReadRequest, ReadResponse, StoreFindTopicRequest, StoreFindTopicResponse};

use crate::error::StoreError;
use crate::mailbox::input::{LogLocation, ReadLookup, TimesQuery, TopicTimes};
use crate::metrics::Metrics;
use crate::read::archived;
use crate::state::StoreState;

/// The maximum number of index runs, and of batches, with which a read from disk starts.
const COLD_ROWS_MAX: usize = 1_000;

/// Checks that this store is a replica of the topic's bucket. Learners and leavers serve no reads.
pub(super) fn check_replica(store: &StoreState, topic: TopicId) -> Result<(), StoreError> {
    if store.layout.is_replica(topic.bucket()) { Ok(()) } else { Err(StoreError::NotReplica) }
}

/// Looks up a read in memory, without waiting for new messages.
pub(super) fn read(store: &StoreState, metrics: &Metrics, request: &ReadRequest) -> ReadLookup {
    let id = TopicId(request.topic_id);
    let mut response = ReadResponse { first_id: request.from, earliest: 1, ..ReadResponse::default() };
    response.topic_deleted = store.catalog.topics().is_deleted(id);
    let Some(topic) = store.catalog.topic(id) else {
        response.unknown_topic = !response.topic_deleted;
        return ReadLookup::Ready(response);
    };
    let (end, indexed_end) = topic.ends(request.uncommitted);
    (response.watermark, response.indexed) = (end.0 - 1, indexed_end.0 - 1);
    (response.open_from, response.open_watermark) = open_bounds(topic);
    response.aborted_below = topic.transactions.aborted_below.0;
    response.held_below = topic.transactions.held_below.0;
    response.has_redrives = store.catalog.producers().has_redrives(id);
    if response.topic_deleted {
        return ReadLookup::Ready(response);
    }
    // A `first_id` above the requested ID tells the caller that the IDs in between have expired.
    let first_id = MessageId(request.from).max(topic.first_unexpired());
    (response.earliest, response.first_id) = (topic.first_unexpired().0, first_id.0);
    if let Some(compaction) = topic.compaction {
        response.compacted_below = compaction.below.0;
        response.tombstones_removed_below = compaction.tombstones_below.0;
        if first_id < compaction.below {
            return ReadLookup::Compacted { response, compaction };
        }
    }
    // An ID between the archive and the own log is in an object whose row is missing.
    if topic.archive().is_some_and(|archive| first_id < end.min(archive.state().below.max(topic.earliest())))
    {
        return ReadLookup::Archived { response, objects: archived::messages::look_up(topic, first_id) };
    }
    if !request.uncommitted && first_id < end.min(topic.transactions.aborted_below) {
        return ReadLookup::MaybeAborted(response);
    }
    let (messages, bytes_max) = read_limits(request);
    let (mut next, mut bytes) = (first_id, 0);
    // A batch is in at most one transaction, so none extends beyond the stable end.
    while next - first_id < messages
        && next < end
        && let Some(selection) = store.select_cached(topic, next)
    {
        bytes += selection.read_bytes();
        if bytes > bytes_max && !response.batches.is_empty() {
            break;
        }
        next = selection.end();
        response.batches.push(selection.into());
    }
    if response.batches.is_empty() && first_id < end {
        metrics.cold_reads.inc();
        let runs = topic.runs_from(first_id, cold_rows(messages));
        return ReadLookup::Cold { response, runs };
    }
    metrics.reads.inc();
    ReadLookup::Ready(response)
}

/// Returns [`ReadResponse::open_from`] and [`ReadResponse::open_watermark`].
pub(crate) fn open_bounds(topic: &TopicIndex) -> (u64, u64) {
    topic.held_from().map_or((0, 0), |first| (first.0, topic.watermark().0))
}

/// Returns the lowest ID in a topic's own log, or `None` if the topic is unknown or deleted.
pub(super) fn earliest(store: &StoreState, topic: TopicId) -> Option<MessageId> {
    store.catalog.topic(topic).filter(|topic| !topic.deleted).map(TopicIndex::earliest)
}

/// Handles [`ReadInput::MaybeArchived`](crate::mailbox::input::ReadInput::MaybeArchived).
pub(super) fn maybe_archived(
    store: &StoreState,
    topic: TopicId,
    is_copying: impl Fn(u16) -> bool,
) -> std::ops::Range<MessageId> {
    let ids =
        store.catalog.topic(topic).and_then(|topic| Some(topic.archive()?.state())).unwrap_or_default().ids();
    // A copy writes the rows of trimmed records before it updates their topics.
    let is_outdated = is_copying(store.catalog.groups().group_of(topic.bucket()))
        || !store.catalog.is_indexed(topic.bucket());
    let may_archive = !store.layout.map.archive.is_empty() && !topic.is_hidden();
    let first_unexpired = store.catalog.topic(topic).map_or(MessageId::FIRST, TopicIndex::first_unexpired);
    if is_outdated && may_archive { first_unexpired..MessageId::MAX } else { ids }
}

/// Handles [`ReadInput::CountSequenced`](crate::mailbox::input::ReadInput::CountSequenced).
pub(super) fn count_sequenced(
    store: &mut StoreState,
    topic: TopicId,
    key: ProducerSeq,
    is_copying: impl Fn(u16) -> bool,
    reply: oneshot::Sender<u64>,
) {
    // During an index copy, the rows of a sequenced message may be missing.
    let has_rows = !is_copying(store.catalog.groups().group_of(topic.bucket()));
    let sequences = store.catalog.producers().sequences(topic, &key.producer).filter(|_| has_rows);
    let count = sequences.map_or(0, |sequences| sequences.first_missing(key.sequence) - key.sequence);
    let send = move || reply.send(count).unwrap_or_default();
    if count > 0 { store.batcher.run_when_durable(send) } else { send() }
}

/// Returns the topic's `declared_lost_below` option, or 0 if the topic is unknown. The messages of a delay log count as
/// declared lost while the option covers the ID that its topic assigns next, and those of a compacted log while it
/// covers all compacted IDs.
pub(super) fn declared_lost_below(store: &StoreState, topic: TopicId) -> MessageId {
    if topic.is_delay_log() {
        let below = declared_lost_below(store, topic.base());
        let is_declared = store.catalog.topic(topic.base()).is_some_and(|base| base.next_id() < below);
        return if is_declared { MessageId::MAX } else { MessageId(0) };
    }
    if topic.is_compacted_log() {
        let compaction = store.catalog.topic(topic.base()).and_then(|base| base.compaction);
        let is_declared =
            compaction.is_some_and(|compaction| compaction.below <= declared_lost_below(store, topic.base()));
        return if is_declared { MessageId::MAX } else { MessageId(0) };
    }
    MessageId(store.catalog.topic(topic).map_or(0, |topic| topic.options().declared_lost_below))
}

/// Returns the state of a log that is in the catalog.
pub(super) fn locate(store: &StoreState, name: &LogId) -> Option<LogLocation> {
    let log = store.catalog.logs().find(name)?;
    let state = store.catalog.log(log);
    Some(LogLocation {
        log,
        durable: state.durable_end(),
        ordered: state.ordered_end(),
        closed: state.closed,
    })
}

/// Returns the cached index runs of a message, or `None` if it is not readable here.
pub(super) fn locate_message(store: &StoreState, topic: TopicId, id: MessageId) -> Option<Vec<IndexRun>> {
    let topic = store.catalog.topic(topic).filter(|topic| !topic.deleted)?;
    (topic.earliest()..=topic.watermark()).contains(&id).then(|| topic.runs_from(id, 1))
}

/// Looks up a topic by name, or by ID if the name is empty.
pub(super) fn find_topic(
    store: &StoreState,
    request: &StoreFindTopicRequest,
) -> Option<StoreFindTopicResponse> {
    let id = match request.name.as_str() {
        "" => TopicId(request.topic_id),
        name => store.catalog.topics().find(name)?,
    };
    // The index of any other bucket can be incomplete or outdated.
    let topic = store.catalog.topic(id).filter(|_| store.catalog.is_indexed(id.bucket()))?;
    let (name, options) = (topic.name.clone(), topic.encoded_options().to_vec().into());
    Some(StoreFindTopicResponse { found: true, topic_id: id.0, options, name })
}

/// Returns the state for a time lookup, or `None` if the topic is unknown here.
pub(super) fn times(
    store: &mut StoreState,
    query: TimesQuery,
    is_copying: impl Fn(u16) -> bool,
) -> Result<Option<TopicTimes>, StoreError> {
    check_replica(store, query.topic)?;
    if is_copying(store.catalog.groups().group_of(query.topic.bucket())) {
        return Err(StoreError::CopyingIndex);
    }
    let Some(topic) = store.catalog.topic(query.topic) else { return Ok(None) };
    let (deleted, earliest, next) = (topic.deleted, topic.earliest(), topic.staged_next);
    let archive = topic.archive_snapshot();
    let first_with_time = archived::state_of(archive.as_ref()).first().unwrap_or(earliest);
    let (id, last_restored) = (query.id.max(first_with_time), last_restored(topic));
    let commit_time_ms = topic.recent_commit_time(id).filter(|_| id > last_restored);
    let (compaction, held_below) = (topic.compaction, topic.transactions.held_below);
    let on_disk = (query.all_rows || id <= last_restored).then(|| store.batcher.when_durable());
    Ok(Some(TopicTimes {
        deleted,
        earliest,
        compaction,
        archive,
        next,
        last_restored,
        held_below,
        commit_time_ms,
        on_disk,
    }))
}

/// Returns the last ID of the topic's restore, or 0 if it was not restored.
pub(crate) fn last_restored(topic: &TopicIndex) -> MessageId {
    MessageId(topic.options().restore.map_or(0, |restore| restore.last_id))
}

/// Returns the maximum number of index runs and of batches for a read of `messages` from disk.
pub(super) fn cold_rows(messages: u64) -> usize {
    usize::try_from(messages).unwrap_or(usize::MAX).min(COLD_ROWS_MAX)
}

/// Returns the message and byte limits of a read. A requested limit of 0 selects the maximum. The last batch can exceed
/// the first limit, and the first batch is returned regardless of its size.
pub(crate) fn read_limits(request: &ReadRequest) -> (u64, usize) {
    let messages = match u64::from(request.max_messages) {
        0 => READ_AHEAD_MESSAGES_MAX,
        messages => messages.min(READ_AHEAD_MESSAGES_MAX),
    };
    let bytes = match usize::try_from(request.max_bytes).unwrap_or(usize::MAX) {
        0 => READ_BYTES_MAX,
        bytes => bytes.min(READ_BYTES_MAX),
    };
    (messages, bytes)
}
