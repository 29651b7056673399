//! Begins and finishes the restore of a topic, and reads and restores its deduplication state.

use tokio::time::Instant;
use trunkline_api::Message as _;
use trunkline_api::v1::{
    RestoredGaps, RestoredPartition, SavedProducer, SequenceRange, TopicOptions, TopicRestore,
};
use trunkline_ordering::group::{ApplyResult, Entry};
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::{PAGE_BYTES_MAX, PEER_NUMBER_MAX, PRODUCER_SEQUENCE_MAX};
use trunkline_types::{ClusterId, MessageId, PartitionedId, ProducerId, TopicId};
use trunkline_wire::internal::{
    OrderBeginRestoreRequest, OrderCreateTopicResponse, OrderListProducersRequest,
    OrderListProducersResponse, OrderRestoreProducersRequest, OrderUpdateTopicResponse,
};

use super::update::with_implied_retention;
use super::{Topics, UPDATE_ATTEMPTS, check_options};
use crate::convert::{options_bytes, partition_options_bytes, retention, topic_message};
use crate::error::{GroupError, InvalidField, TopicError};
use crate::groups::member::{Member, Members};

/// Maximum number of ranges of sequence numbers in one `RestoreProducers` request, summed over its producers.
const RESTORE_RANGES_MAX: usize = 10_000;
/// The highest topic counter of a source topic. It leaves half of the counters for later topics.
const SOURCE_COUNTER_MAX: u64 = 1 << 35;
/// A restore from another cluster skips fewer than this many further topic counters.
const CLUSTER_OFFSET_END: u64 = 1 << 24;
/// The most topics of one group that the status names.
const UNFINISHED_MAX: usize = 20;

/// Returns the names of topics whose restore is incomplete. Only a leader reports them, because a voter that is cut off does
/// not learn of their completion.
pub(crate) fn unfinished(members: &Members) -> Vec<String> {
    let mut names = Vec::new();
    for member in members.iter().filter(|member| member.leadership().is_leader) {
        member.read(|state| {
            let restoring = state.topics().list("", "").filter(|topic| {
                TopicOptions::decode(&topic.options[..]).is_ok_and(|options| options.is_restoring())
            });
            names.extend(restoring.take(UNFINISHED_MAX).map(|topic| topic.name.to_string()));
        });
    }
    names
}

impl Topics {
    /// Creates a topic whose restore is incomplete, or returns the one that an earlier call has created.
    pub(crate) async fn begin_restore(
        &self,
        deadline: Instant,
        request: OrderBeginRestoreRequest,
    ) -> Result<OrderCreateTopicResponse, TopicError> {
        let member = self.member_for_topic(&request.name)?;
        let options = with_implied_retention(request.options.unwrap_or_default());
        check_options(&options)?;
        let restore = options.restore.ok_or_else(|| InvalidField::new("restore", "must be set"))?;
        let restore = TopicRestore { complete: false, ..restore };
        let options = TopicOptions { restore: Some(restore), ..options };
        check_restore(&restore, &options)?;
        let rows = options.per_partition();
        let entry = Entry::RestoreTopic {
            name: request.name.clone(),
            partitions: rows.iter().map(|row| (options_bytes(row), row.first_id())).collect(),
            counter_min: counter_min(&restore, self.voter.ctx.map().cluster),
            compactions: options
                .restored_ranges()
                .into_iter()
                .enumerate()
                .filter_map(|(partition, range)| Some((partition, restored_compaction(range)?)))
                .collect(),
        };
        let response =
            self.find_or_commit(member, &request.name, &entry, options.partition_count(), deadline).await?;
        let found = response.topic.as_ref().and_then(|topic| topic.options.clone()).unwrap_or_default();
        if found.restore.is_none_or(|found| TopicRestore { complete: false, ..found } != restore)
            || found.restored_partitions != options.restored_partitions
        {
            return Err(TopicError::NotThisRestore(request.name));
        }
        Ok(response)
    }

    /// Adds sequence numbers to the deduplication state of a partition whose restore is incomplete.
    pub(crate) async fn restore_producers(
        &self,
        deadline: Instant,
        request: OrderRestoreProducersRequest,
    ) -> Result<(), TopicError> {
        let topic = TopicId(request.topic_id);
        let member = self.voter.member_for_id(topic)?;
        if request.producers.iter().map(|saved| saved.sequences.len().max(1)).sum::<usize>()
            > RESTORE_RANGES_MAX
        {
            let problem = format!("must have at most {RESTORE_RANGES_MAX} ranges in total");
            return Err(InvalidField::new("producers", problem).into());
        }
        let producers = request.producers.iter().map(producer_ranges).collect::<Result<_, _>>()?;
        let current = CurrentTopic::read(member, topic, deadline).await?;
        if !current.options.is_restoring() {
            return Err(TopicError::NotRestoring(current.name));
        }
        match member.commit(&Entry::RestoreProducers { topic, producers }, deadline).await?.1 {
            ApplyResult::Changed(_) => Ok(()),
            ApplyResult::TopicNotFound => Err(TopicError::NotFound(current.name)),
            other => Err(GroupError::UnexpectedResult(format!("{other:?}")).into()),
        }
    }

    /// Marks the restore of all partitions as complete, which also puts the topic's retention options into effect.
    pub(crate) async fn finish_restore(
        &self,
        deadline: Instant,
        topic: TopicId,
    ) -> Result<OrderUpdateTopicResponse, TopicError> {
        let member = self.voter.member_for_id(topic)?;
        let response = |name: &str, options: &[u8], index| OrderUpdateTopicResponse {
            topic: Some(topic_message(topic, name, options)),
            group: member.id().to_u32(),
            index,
            expired_below: Vec::new(),
        };
        for _ in 0..UPDATE_ATTEMPTS {
            let CurrentTopic { name, mut options, next_ids, unfilled_below, config_index } =
                CurrentTopic::read(member, topic, deadline).await?;
            let Some(restore) = options.restore else { return Err(TopicError::NotRestoring(name)) };
            if restore.complete {
                return Ok(response(&name, &options_bytes(&options), config_index));
            }
            if let Some(below) = unfilled_below {
                return Err(TopicError::CompactedMessagesMissing { name, below });
            }
            for (next_id, range) in next_ids.into_iter().zip(options.restored_ranges()) {
                if next_id.id.0 != range.last_id + 1 {
                    let last_id = PartitionedId { id: MessageId(range.last_id), ..next_id };
                    return Err(TopicError::MessagesMissing { name, next_id, last_id });
                }
            }
            options.restore = Some(TopicRestore { complete: true, ..restore });
            let (retention, options) = (retention(&options), partition_options_bytes(&options));
            let entry = Entry::ConfigureTopic { topic, config_index, options, retention };
            if let (index, ApplyResult::Configured { options, accepted: true, .. }) =
                member.commit(&entry, deadline).await?
            {
                return Ok(response(&name, &options, index));
            }
        }
        Err(TopicError::Conflict(topic.to_string()))
    }

    /// Returns one page of a partition's deduplication state, with a linearizable read.
    pub(crate) async fn list_producers(
        &self,
        deadline: Instant,
        request: OrderListProducersRequest,
    ) -> Result<OrderListProducersResponse, TopicError> {
        let topic = TopicId(request.topic_id);
        let member = self.voter.member_for_id(topic)?;
        member.confirm(deadline).await?;
        member.read(|state| {
            state.topics().get(topic).ok_or_else(|| not_found(topic))?;
            let (mut page, mut bytes) = (OrderListProducersResponse::default(), 0);
            let producers =
                state.producers().in_topic(topic).filter(|(_, producer)| !producer.id.is_transactional());
            for (number, producer) in producers.filter(|(number, _)| *number > request.after_number) {
                let sequences = producer.sequences.iter();
                let saved = SavedProducer {
                    producer_id: producer.id.0.to_vec().into(),
                    sequences: sequences
                        .map(|range| SequenceRange { from: range.start, to: range.end })
                        .collect(),
                };
                bytes += saved.encoded_len();
                if bytes > PAGE_BYTES_MAX && !page.producers.is_empty() {
                    page.more = true;
                    break;
                }
                page.producers.push(saved);
                page.last_number = number;
            }
            Ok(page)
        })
    }
}

/// A partition's state according to a linearizable read.
struct CurrentTopic {
    name: String,
    options: TopicOptions,
    /// For partition 0: the next ID of each of the topic's partitions.
    next_ids: Vec<PartitionedId>,
    /// For partition 0: the end of the first compacted part whose positions are not all filled.
    unfilled_below: Option<PartitionedId>,
    config_index: u64,
}

impl CurrentTopic {
    async fn read(member: &Member, id: TopicId, deadline: Instant) -> Result<Self, TopicError> {
        member.confirm(deadline).await?;
        member.read(|state| {
            let topic = state.topics().get(id).ok_or_else(|| not_found(id))?;
            let next_ids = state.topics().partitions(id).map(|partition| PartitionedId {
                partition: partition.id.partition(),
                id: partition.next_id,
            });
            let unfilled_below = state.topics().partitions(id).find_map(|partition| {
                let (compacted, log) =
                    (partition.compacted()?, state.topics().get(partition.id.compacted_log())?);
                let below = PartitionedId { partition: partition.id.partition(), id: compacted.below };
                (log.next_id < compacted.end_position).then_some(below)
            });
            Ok(Self {
                name: topic.name.to_string(),
                options: TopicOptions::decode(&topic.options[..]).unwrap_or_default(),
                next_ids: next_ids.collect(),
                unfilled_below,
                config_index: topic.config_index,
            })
        })
    }
}

fn not_found(id: TopicId) -> TopicError {
    TopicError::NotFound(format!("with ID {id}"))
}

fn check_restore(restore: &TopicRestore, options: &TopicOptions) -> Result<(), InvalidField> {
    let (further, count) = (options.restored_partitions.len(), options.partition_count());
    if further + 1 != count.get() as usize {
        let problem =
            format!("has {further} entries, but options.partitions is {count}; it needs one fewer than that");
        return Err(InvalidField::new("further_partitions", problem));
    }
    for (partition, RestoredPartition { first_id, last_id, gaps }) in
        options.restored_ranges().into_iter().enumerate()
    {
        let (first_field, last_field) = match partition {
            0 => ("restore.first_id", "restore.last_id"),
            _ => ("further_partitions.first_id", "further_partitions.last_id"),
        };
        if last_id >= PEER_NUMBER_MAX {
            let problem = format!("is {last_id}, it must be below {PEER_NUMBER_MAX}");
            return Err(InvalidField::new(last_field, problem));
        }
        if !(1..=last_id + 1).contains(&first_id) {
            let problem = format!("is {first_id}, 1 to {} are allowed", last_id + 1);
            return Err(InvalidField::new(first_field, problem));
        }
        if let Some(RestoredGaps { below, messages }) = gaps
            && (below > last_id + 1 || !(1..=below.saturating_sub(first_id)).contains(&messages))
        {
            let field = if partition == 0 { "restore.gaps" } else { "further_partitions.gaps" };
            let problem = format!(
                "has {messages} messages below ID {below}, but needs 1 or more within {first_id} to {last_id}"
            );
            return Err(InvalidField::new(field, problem));
        }
    }
    let source_topic_id = restore.source_topic_id;
    if TopicId(source_topic_id).counter() > SOURCE_COUNTER_MAX {
        let problem = format!("is {source_topic_id}, which is too large for a topic ID");
        return Err(InvalidField::new("restore.source_topic_id", problem));
    }
    Ok(())
}

/// Returns the compaction with which a partition starts if its restored IDs have gaps.
fn restored_compaction(range: RestoredPartition) -> Option<Compaction> {
    let RestoredGaps { below, messages } = range.gaps?;
    Some(Compaction {
        earliest: MessageId(range.first_id),
        below: MessageId(below),
        tombstones_below: MessageId(below),
        first_position: MessageId::FIRST,
        end_position: MessageId::FIRST + messages,
    })
}

/// Returns the lowest counter for the restored topic's ID, so that it differs from the source topic's ID.
///
/// Counters start at 1 in every cluster. The offset makes it unlikely that two clusters which restore the same backup,
/// or a cluster and its source, give the same ID to different topics.
fn counter_min(restore: &TopicRestore, cluster: ClusterId) -> u64 {
    let offset = if restore.source_cluster_id == cluster.0 { 0 } else { cluster.0 % CLUSTER_OFFSET_END };
    TopicId(restore.source_topic_id).counter() + 1 + offset
}

fn producer_ranges(saved: &SavedProducer) -> Result<(ProducerId, Vec<(u64, u64)>), InvalidField> {
    let id = saved.producer_id[..].try_into().map(ProducerId).ok().filter(|id| !id.is_reserved());
    let id =
        id.ok_or_else(|| InvalidField::new("producers.producer_id", "must be 16 bytes and not reserved"))?;
    let range = |&SequenceRange { from, to }: &SequenceRange| {
        if from == 0 || from >= to || to - 1 > PRODUCER_SEQUENCE_MAX {
            let problem = format!("has {from}..{to}, which is no range within 1 to {PRODUCER_SEQUENCE_MAX}");
            return Err(InvalidField::new("producers.sequences", problem));
        }
        Ok((from, to))
    };
    Ok((id, saved.sequences.iter().map(range).collect::<Result<_, _>>()?))
}
