//! Converts between protobuf messages and the catalog's types, and validates values received from peers.

use std::ops::Range;

use trunkline_api::Message as _;
use trunkline_api::v1::TopicOptions;
use trunkline_ordering::group::{OrderedRun, Predecessor, TopicProgress};
use trunkline_ordering::store::{
    Dependency, EntryEvents, LogProgress, OrderEvent, Report, Run, StoreProgress,
};
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::BATCH_MESSAGES_MAX;
use trunkline_types::{GroupId, IntervalSet, LogId, LogPrefix, MessageId, NodeId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, from_producer_seq, number, producer, producer_seq_run};
use trunkline_wire::internal::{self, order_event, session_request};

pub(crate) fn log_id(log: Option<internal::LogId>) -> Result<LogId, Malformed> {
    LogId::try_from(log.ok_or(Malformed("log"))?)
}

pub(crate) fn predecessor(from: Option<internal::Predecessor>) -> Option<Predecessor> {
    from.map(|p| Predecessor { ordinal: p.ordinal, end: Sequence(p.end), overtaking: p.overtaking })
}

pub(crate) fn to_predecessor(from: Option<Predecessor>) -> Option<internal::Predecessor> {
    from.map(|p| internal::Predecessor { ordinal: p.ordinal, end: p.end.0, overtaking: p.overtaking })
}

/// Returns the number of an ordering group, given its packed `GroupId`.
pub(crate) fn ordering_group(packed: u32) -> Result<u16, Malformed> {
    match GroupId::from_u32(packed) {
        Some(group) if group == GroupId::ordering(group.number) => Ok(group.number),
        _ => Err(Malformed("group")),
    }
}

/// Returns the packed `GroupId` of an ordering group.
pub(crate) fn pack_group(group: u16) -> u32 {
    GroupId::ordering(group).to_u32()
}

pub(crate) fn options_bytes(options: Option<&TopicOptions>) -> Vec<u8> {
    options.map(TopicOptions::encode_to_vec).unwrap_or_default()
}

/// Validates and returns the ID with which a topic's own log started. It is 1 unless the topic was restored.
pub(crate) fn first_id(options: Option<&TopicOptions>) -> Result<MessageId, Malformed> {
    let first_id = options.map_or(MessageId::FIRST, TopicOptions::first_id);
    positive(first_id.0, "options.restore.first_id").map(MessageId)
}

pub(crate) fn compaction(from: Option<internal::Compaction>) -> Result<Option<Compaction>, Malformed> {
    from.map(Compaction::try_from).transpose()
}

/// Validates a value that starts at 1, such as a sequence, an exclusive end or a count.
pub(crate) fn positive(value: u64, field: &'static str) -> Result<u64, Malformed> {
    if value > 0 { number(value, field) } else { Err(Malformed(field)) }
}

/// Validates a sequence, or the exclusive end of a range of them.
pub(crate) fn sequence(value: u64, field: &'static str) -> Result<Sequence, Malformed> {
    positive(value, field).map(Sequence)
}

/// Validates a range of aborted IDs, which must not be empty.
pub(crate) fn aborted(first: u64, end: u64) -> Result<Range<MessageId>, Malformed> {
    let ids = positive(first, "aborted.first")?..number(end, "aborted.end")?;
    if ids.is_empty() { Err(Malformed("aborted.end")) } else { Ok(MessageId::range(ids)) }
}

/// Returns a set's ranges as pairs of a start and an exclusive end.
pub(crate) fn pack_ranges(set: &IntervalSet) -> Vec<u64> {
    set.iter().flat_map(|range| [range.start, range.end]).collect()
}

/// Decodes the result of [`pack_ranges`].
pub(crate) fn ranges(packed: &[u64], field: &'static str) -> Result<IntervalSet, Malformed> {
    let range = |pair: &[u64]| match *pair {
        [start, end] if start < end => Ok(start..end),
        _ => Err(Malformed(field)),
    };
    packed.chunks(2).map(range).collect()
}

/// Returns the first sequence and the consecutive runs that start there. Rejects values and sums that are out
/// of range.
pub(crate) fn ordered(from: &internal::RecordsOrdered) -> Result<(Sequence, Vec<OrderedRun>), Malformed> {
    let first = positive(from.from, "ordered.from")?;
    let mut end = first;
    let mut runs = Vec::with_capacity(from.runs.len());
    for run in &from.runs {
        let count = positive(run.count, "ordered.runs.count")?;
        end = number(end + count, "ordered.runs.count")?;
        let first_id = number(run.first_id, "ordered.runs.first_id")?;
        let producer_seq = producer_seq_run(&run.producer_id, run.producer_sequence, count)?;
        runs.push(OrderedRun {
            topic: TopicId(run.topic_id),
            first_id: MessageId(first_id),
            count,
            producer_seq,
        });
    }
    Ok((Sequence(first), runs))
}

pub(crate) fn entry_events(at: internal::EntryEvents) -> Result<EntryEvents, Malformed> {
    let events = at.events.into_iter().map(order_event).collect::<Result<_, _>>()?;
    let commit_time_ms = number(at.commit_time_ms, "at.commit_time_ms")?;
    Ok(EntryEvents { index: number(at.index, "at.index")?, commit_time_ms, events })
}

fn order_event(from: internal::OrderEvent) -> Result<OrderEvent, Malformed> {
    Ok(match from.kind.ok_or(Malformed("event.kind"))? {
        order_event::Kind::TopicCreated(created) => {
            let topic = created.topic.ok_or(Malformed("topic_created.topic"))?;
            first_id(topic.options.as_ref())?;
            let (name, options) = (topic.name, options_bytes(topic.options.as_ref()));
            OrderEvent::TopicCreated { topic: TopicId(topic.topic_id), name, options, retention: None }
        }
        order_event::Kind::TopicDeleted(deleted) => {
            OrderEvent::TopicDeleted { topic: TopicId(deleted.topic_id) }
        }
        order_event::Kind::LogOpened(opened) => OrderEvent::LogOpened {
            number: opened.number,
            log: log_id(opened.log)?,
            predecessor: predecessor(opened.predecessor),
        },
        order_event::Kind::Ordered(records) => {
            let (from, runs) = ordered(&records)?;
            OrderEvent::Ordered { number: records.number, bucket: None, from, runs }
        }
        order_event::Kind::TopicConfigured(configured) => OrderEvent::TopicConfigured {
            topic: TopicId(configured.topic_id),
            options: options_bytes(configured.options.as_ref()),
            retention: None,
        },
        order_event::Kind::Trimmed(trimmed) => {
            let below = positive(trimmed.below, "trimmed.below")?;
            OrderEvent::Trimmed { topic: TopicId(trimmed.topic_id), below: MessageId(below) }
        }
        order_event::Kind::Compacted(compacted) => OrderEvent::Compacted {
            topic: TopicId(compacted.topic_id),
            compaction: compaction(compacted.compaction)?,
        },
        order_event::Kind::Archived(archived) => OrderEvent::Archived {
            topic: TopicId(archived.topic_id),
            state: archived.state.ok_or(Malformed("archived.state"))?.try_into()?,
            objects: archived.objects.iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        },
        order_event::Kind::OpenFrom(open) => {
            let first = MessageId(number(open.first_id, "open_from.first_id")?);
            let ended_ms = Some(number(open.ended_ms, "open_from.ended_ms")?).filter(|ms| *ms > 0);
            OrderEvent::OpenFrom {
                topic: TopicId(open.topic_id),
                first: (first.0 > 0).then_some(first),
                ended_ms,
            }
        }
        order_event::Kind::Aborted(event) => OrderEvent::Aborted {
            topic: TopicId(event.topic_id),
            ids: aborted(event.first_id, event.end_id)?,
        },
        order_event::Kind::DurableEverywhere(event) => {
            OrderEvent::DurableEverywhere { index: number(event.index, "everywhere.index")? }
        }
        order_event::Kind::LogCut(cut) => {
            OrderEvent::LogCut { log: log_id(cut.log)?, end: sequence(cut.end, "log_cut.end")? }
        }
        order_event::Kind::Cutover(cutover) => {
            OrderEvent::Cutover { map_version: number(cutover.map_version, "cutover.map_version")? }
        }
        order_event::Kind::IncarnationsEnded(ended) => {
            OrderEvent::IncarnationsEnded { node: NodeId(ended.node), counter: ended.counter }
        }
        order_event::Kind::LogClosed(closed) => OrderEvent::LogClosed {
            number: closed.number,
            log: None,
            end: sequence(closed.end, "log_closed.end")?,
        },
        order_event::Kind::ProducersForgotten(forgotten) => OrderEvent::ProducersForgotten {
            topic: TopicId(forgotten.topic_id),
            producers: forgotten.producer_ids.iter().map(|id| producer(id)).collect::<Result<_, _>>()?,
        },
    })
}

fn run(run: &Run) -> internal::Run {
    let (producer_id, producer_sequence) = from_producer_seq(run.producer_seq);
    let Run { topic, count, batch_continues, seen_below, .. } = *run;
    internal::Run {
        topic_id: topic.0,
        count,
        producer_id,
        producer_sequence,
        batch_continues,
        seen_below: seen_below.0,
    }
}

fn dependency(dependency: Dependency) -> internal::Dependency {
    internal::Dependency { batch: dependency.batch.0, awaited: Some(dependency.awaited.into()) }
}

pub(crate) fn ordered_run(run: &OrderedRun) -> internal::OrderedRun {
    let OrderedRun { topic, first_id, count, producer_seq } = *run;
    let (producer_id, producer_sequence) = from_producer_seq(producer_seq);
    internal::OrderedRun {
        topic_id: topic.0,
        first_id: first_id.0,
        count,
        producer_id,
        producer_sequence,
        discard_index: 0,
    }
}

/// Returns the number of tags that a batch or a barrier takes.
pub(crate) fn tag_count(append: &internal::TaggedBatch) -> u32 {
    append.batch.as_ref().map_or(1, |batch| batch.count.max(1))
}

/// Validates a batch's dependencies, and returns its runs: at least one, and at most [`BATCH_MESSAGES_MAX`].
pub(crate) fn batch_runs(batch: &internal::StoredBatch) -> Result<Vec<Run>, Malformed> {
    if batch.producers.len() > BATCH_MESSAGES_MAX {
        return Err(Malformed("batch.producers"));
    }
    batch.dependencies.iter().try_for_each(|&awaited| LogPrefix::try_from(awaited).map(drop))?;
    let seen_below = MessageId(batch.seen_below);
    let runs = batch.producer_runs()?.into_iter().map(|(offsets, producer_seq)| Run {
        topic: TopicId(batch.topic_id),
        count: u64::from(offsets.end - offsets.start),
        producer_seq,
        batch_continues: offsets.end < batch.count,
        seen_below,
    });
    Ok(runs.collect())
}

/// Encodes a report of unsequenced records as a session request.
pub(crate) fn report(group: u16, report: Report, background: bool) -> session_request::Kind {
    let logs = report
        .logs
        .into_iter()
        .map(|log| internal::LogReport {
            log: Some(log.log.into()),
            from: log.from.0,
            durable_end: log.durable_end.0,
            runs: log.runs.iter().map(run).collect(),
            predecessor: to_predecessor(log.predecessor),
            dependencies: log.dependencies.into_iter().map(dependency).collect(),
        })
        .collect();
    let Report { session, first, .. } = report;
    session_request::Kind::Report(internal::Report {
        group: pack_group(group),
        session,
        first,
        logs,
        background,
    })
}

/// Encodes a progress report as a session request.
pub(crate) fn progress(
    group: u16,
    progress: StoreProgress,
    topics: Vec<(TopicId, TopicProgress)>,
) -> session_request::Kind {
    let logs = |logs: Vec<LogProgress>| {
        logs.into_iter()
            .map(|log| internal::LogProgress { log: Some(log.log.into()), durable_end: log.durable_end.0 })
            .collect()
    };
    session_request::Kind::Progress(internal::StoreProgress {
        group: pack_group(group),
        event_index: progress.event_index,
        incomplete: logs(progress.incomplete),
        ended: logs(progress.ended),
        topics: topics.into_iter().map(topic_progress).collect(),
    })
}

fn topic_progress((topic, progress): (TopicId, TopicProgress)) -> internal::TopicProgress {
    let TopicProgress { readable_end, excess_below, bytes_limit } = progress;
    internal::TopicProgress {
        topic_id: topic.0,
        readable_end: readable_end.0,
        excess_below: excess_below.0,
        bytes_limit,
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::limits::PEER_NUMBER_MAX;

    use super::*;

    fn decode_event(kind: order_event::Kind) -> Result<EntryEvents, Malformed> {
        let events = vec![internal::OrderEvent { kind: Some(kind) }];
        entry_events(internal::EntryEvents { index: 7, events, ..internal::EntryEvents::default() })
    }

    fn runs(from: u64, runs: &[(u64, u64)]) -> Result<EntryEvents, Malformed> {
        let run = |&(first_id, count)| internal::OrderedRun {
            topic_id: 1,
            first_id,
            count,
            ..internal::OrderedRun::default()
        };
        let runs = runs.iter().map(run).collect();
        decode_event(order_event::Kind::Ordered(internal::RecordsOrdered { number: 1, from, runs }))
    }

    #[test]
    fn only_the_last_run_ends_a_batch() {
        let runs_of = |counts: &[u32], count| {
            let run = |&count: &u32| internal::ProducerRun { count, ..internal::ProducerRun::default() };
            let producers = counts.iter().map(run).collect();
            let runs =
                batch_runs(&internal::StoredBatch { count, producers, ..internal::StoredBatch::default() });
            runs.map(|runs| Vec::from_iter(runs.iter().map(|run| (run.count, run.batch_continues))))
        };
        assert_eq!(runs_of(&[], 9), Ok(vec![(9, false)]));
        assert_eq!(runs_of(&[2, 3, 4], 9), Ok(vec![(2, true), (3, true), (4, false)]));
        assert_eq!(runs_of(&[1; 1_001], 1_001), Err(Malformed("batch.producers")));
    }

    #[test]
    fn out_of_range_numbers_are_rejected() {
        let (max, beyond) = (PEER_NUMBER_MAX, PEER_NUMBER_MAX + 1);
        let count = Err(Malformed("ordered.runs.count"));
        assert!(runs(1, &[(max, 1), (0, max - 2)]).is_ok());
        for (name, value, expected) in [
            ("no sequence", runs(0, &[(1, 1)]), Err(Malformed("ordered.from"))),
            ("a sequence", runs(u64::MAX, &[(1, 1)]), Err(Malformed("ordered.from"))),
            ("an ID", runs(1, &[(beyond, 1)]), Err(Malformed("ordered.runs.first_id"))),
            ("nothing", runs(1, &[(1, 0)]), count.clone()),
            ("a count", runs(1, &[(1, u64::MAX)]), count.clone()),
            ("their sum", runs(1, &[(1, max - 1), (1, max - 1)]), count),
            (
                "an end",
                decode_event(order_event::Kind::LogClosed(internal::LogClosed { number: 1, end: u64::MAX })),
                Err(Malformed("log_closed.end")),
            ),
            (
                "an index",
                entry_events(internal::EntryEvents { index: u64::MAX, ..internal::EntryEvents::default() }),
                Err(Malformed("at.index")),
            ),
            (
                "a time",
                entry_events(internal::EntryEvents {
                    commit_time_ms: u64::MAX,
                    ..internal::EntryEvents::default()
                }),
                Err(Malformed("at.commit_time_ms")),
            ),
        ] {
            assert_eq!(value, expected, "{name}");
        }
    }
}
