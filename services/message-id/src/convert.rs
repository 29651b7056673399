//! Conversions between protobuf messages and the types of `trunkline_ordering`. Decoding also validates the
//! input.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use trunkline_api::v1;
use trunkline_ordering::group::{
    CompactionPolicy, Dependency, EntryEvents, LogReport, OrderEvent, OrderedRun, Predecessor, Report,
    Retention, Run, StoreProgress, Topic, TopicProgress,
};
use trunkline_types::{Bucket, LogId, MessageId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, from_producer_seq, number, producer_seq_run};
use trunkline_wire::internal::{self, order_event};

fn log_id(log: Option<internal::LogId>) -> Result<LogId, Malformed> {
    log.ok_or(Malformed("log"))?.try_into()
}

fn sequence(value: u64, field: &'static str) -> Result<Sequence, Malformed> {
    number(value, field).map(Sequence)
}

/// Decodes and validates a store's report.
pub(crate) fn report(report: internal::Report) -> Result<Report, Malformed> {
    let logs = report.logs.into_iter().map(log_report).collect::<Result<_, _>>()?;
    Ok(Report { session: report.session, first: report.first, logs })
}

fn log_report(report: internal::LogReport) -> Result<LogReport, Malformed> {
    let run = |run: internal::Run| {
        let count = number(run.count, "run.count")?;
        let producer_seq = producer_seq_run(&run.producer_id, run.producer_sequence, count)?;
        let topic = TopicId(run.topic_id);
        // Topic counters start at 1. An entry cannot encode 0, so the voters would fail to decode it.
        if topic.counter() == 0 {
            return Err(Malformed("run.topic_id"));
        }
        let seen_below = MessageId(run.seen_below);
        Ok(Run { topic, count, producer_seq, batch_continues: run.batch_continues, seen_below })
    };
    Ok(LogReport {
        log: log_id(report.log)?,
        predecessor: report.predecessor.map(predecessor).transpose()?,
        from: sequence(report.from, "report.from")?,
        durable_end: sequence(report.durable_end, "report.durable_end")?,
        runs: report.runs.into_iter().map(run).collect::<Result<_, Malformed>>()?,
        dependencies: report.dependencies.into_iter().map(dependency).collect::<Result<_, _>>()?,
    })
}

fn dependency(dependency: internal::Dependency) -> Result<Dependency, Malformed> {
    let awaited = dependency.awaited.ok_or(Malformed("dependency.awaited"))?.try_into()?;
    Ok(Dependency { batch: sequence(dependency.batch, "dependency.batch")?, awaited })
}

fn predecessor(predecessor: internal::Predecessor) -> Result<Predecessor, Malformed> {
    let internal::Predecessor { ordinal, end, overtaking } = predecessor;
    Ok(Predecessor { ordinal, end: sequence(end, "predecessor.end")?, overtaking })
}

/// Decodes and validates a store's progress report.
pub(crate) fn store_progress(progress: internal::StoreProgress) -> Result<StoreProgress, Malformed> {
    let ended = progress
        .ended
        .into_iter()
        .map(|log| Ok((log_id(log.log)?, sequence(log.durable_end, "ended.durable_end")?)));
    let incomplete = progress
        .incomplete
        .into_iter()
        .map(|log| Ok((log_id(log.log)?, Sequence(number(log.durable_end, "incomplete.durable_end")?))));
    Ok(StoreProgress {
        event_index: number(progress.event_index, "progress.event_index")?,
        ended: ended.collect::<Result<_, Malformed>>()?,
        incomplete: incomplete.collect::<Result<_, Malformed>>()?,
        topics: progress.topics.into_iter().map(topic_progress).collect::<Result<_, Malformed>>()?,
    })
}

fn topic_progress(progress: internal::TopicProgress) -> Result<(TopicId, TopicProgress), Malformed> {
    let readable_end = MessageId(number(progress.readable_end, "topics.readable_end")?);
    let excess_below = MessageId(number(progress.excess_below, "topics.excess_below")?);
    Ok((
        TopicId(progress.topic_id),
        TopicProgress { readable_end, excess_below, bytes_limit: progress.bytes_limit },
    ))
}

/// Encodes the events of one entry for a store. Events of a bucket are included only if `is_relevant` accepts
/// it. Returns `None` if no event remains.
pub(crate) fn entry_events(
    at: &EntryEvents,
    is_relevant: impl Fn(Bucket) -> bool,
) -> Option<internal::EntryEvents> {
    let relevant = at.events.iter().filter(|event| event.bucket().is_none_or(&is_relevant));
    let events: Vec<internal::OrderEvent> = relevant.map(encode_event).collect();
    let EntryEvents { index, commit_time_ms, .. } = *at;
    (!events.is_empty()).then_some(internal::EntryEvents { index, events, commit_time_ms })
}

/// Encodes one order event.
pub(crate) fn encode_event(source: &OrderEvent) -> internal::OrderEvent {
    let kind = match source {
        OrderEvent::TopicCreated { topic, name, options, .. } => {
            order_event::Kind::TopicCreated(internal::TopicCreated {
                topic: Some(topic_message(*topic, name, options)),
            })
        }
        OrderEvent::TopicDeleted { topic } => {
            order_event::Kind::TopicDeleted(internal::TopicDeleted { topic_id: topic.0 })
        }
        OrderEvent::LogOpened { number, log, predecessor } => {
            order_event::Kind::LogOpened(internal::LogOpened {
                number: *number,
                log: Some((*log).into()),
                predecessor: predecessor.map(|Predecessor { ordinal, end, overtaking }| {
                    internal::Predecessor { ordinal, end: end.0, overtaking }
                }),
            })
        }
        OrderEvent::Ordered { number, from, runs, .. } => {
            order_event::Kind::Ordered(internal::RecordsOrdered {
                number: *number,
                from: from.0,
                runs: runs.iter().map(ordered_run).collect(),
            })
        }
        OrderEvent::IncarnationsEnded { node, counter } => {
            order_event::Kind::IncarnationsEnded(internal::IncarnationsEnded {
                node: node.0,
                counter: *counter,
            })
        }
        OrderEvent::LogClosed { number, end, .. } => {
            order_event::Kind::LogClosed(internal::LogClosed { number: *number, end: end.0 })
        }
        OrderEvent::TopicConfigured { topic, options, .. } => {
            let options = v1::TopicOptions::decode(&options[..]).unwrap_or_default();
            let (topic_id, options) = (topic.0, Some(options));
            order_event::Kind::TopicConfigured(internal::TopicConfigured { topic_id, options })
        }
        OrderEvent::Trimmed { topic, below } => {
            order_event::Kind::Trimmed(internal::Trimmed { topic_id: topic.0, below: below.0 })
        }
        OrderEvent::Compacted { topic, compaction } => order_event::Kind::Compacted(internal::Compacted {
            topic_id: topic.0,
            compaction: compaction.map(Into::into),
        }),
        OrderEvent::Archived { topic, state, objects } => {
            let (state, objects) = (Some((*state).into()), objects.iter().map(|&one| one.into()).collect());
            order_event::Kind::Archived(internal::ArchivedEvent { topic_id: topic.0, state, objects })
        }
        OrderEvent::OpenFrom { topic, first, ended_ms } => order_event::Kind::OpenFrom(internal::OpenFrom {
            ended_ms: ended_ms.unwrap_or(0),
            topic_id: topic.0,
            first_id: first.map_or(0, |first| first.0),
        }),
        OrderEvent::Aborted { topic, ids } => order_event::Kind::Aborted(internal::Aborted {
            topic_id: topic.0,
            first_id: ids.start.0,
            end_id: ids.end.0,
        }),
        OrderEvent::DurableEverywhere { index } => {
            order_event::Kind::DurableEverywhere(internal::DurableEverywhere { index: *index })
        }
        OrderEvent::LogCut { log, end } => {
            order_event::Kind::LogCut(internal::LogCut { log: Some((*log).into()), end: end.0 })
        }
        OrderEvent::Cutover { map_version } => {
            order_event::Kind::Cutover(internal::Cutover { map_version: *map_version })
        }
        OrderEvent::ProducersForgotten { topic, producers } => {
            let producer_ids = producers.iter().map(|id| Bytes::copy_from_slice(&id.0)).collect();
            order_event::Kind::ProducersForgotten(internal::ProducersForgotten {
                topic_id: topic.0,
                producer_ids,
            })
        }
    };
    internal::OrderEvent { kind: Some(kind) }
}

fn ordered_run(run: &OrderedRun) -> internal::OrderedRun {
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

/// Encodes topic options in the canonical form in which they are committed, so that equal options have equal
/// bytes.
pub(crate) fn options_bytes(options: &v1::TopicOptions) -> Vec<u8> {
    let mut options = options.clone();
    if options.partitions == 1 {
        options.partitions = 0;
    }
    options.encode_to_vec()
}

/// Returns the [`options_bytes`] of each partition. `options` must have been validated.
pub(crate) fn partition_options_bytes(options: &v1::TopicOptions) -> Vec<Vec<u8>> {
    options.per_partition().iter().map(options_bytes).collect()
}

/// Extracts the retention policy, which the state machine must interpret. `options` must have been validated.
pub(crate) fn retention(options: &v1::TopicOptions) -> Retention {
    let ms = |duration: &Option<prost_types::Duration>| {
        let duration = (*duration).and_then(|duration| Duration::try_from(duration).ok())?;
        u64::try_from(duration.as_millis()).ok()
    };
    Retention {
        age_ms: options.expiry_age().and_then(|age| u64::try_from(age.as_millis()).ok()).unwrap_or(u64::MAX),
        bytes: options.retention_bytes,
        until_acknowledged_ms: ms(&options.retain_until_acknowledged).unwrap_or(0),
        is_size_strict: options.retain_within_limits,
        compaction: options.is_compacted().then(|| CompactionPolicy {
            tombstone_ms: u64::try_from(options.tombstone_age().as_millis()).unwrap_or(u64::MAX),
            lag_min_ms: ms(&options.compaction_lag_min).unwrap_or(0),
            lag_max_ms: u64::try_from(options.lag_max().as_millis()).unwrap_or(u64::MAX),
        }),
    }
}

pub(crate) fn topic(topic: &Topic) -> v1::Topic {
    topic_message(topic.id, &topic.name, &topic.options)
}

/// Builds the public description of a topic from its committed options.
pub(crate) fn topic_message(id: TopicId, name: &str, options: &[u8]) -> v1::Topic {
    // Committed options come from `options_bytes`. Fields added by a later version are dropped.
    let options = v1::TopicOptions::decode(options).unwrap_or_default();
    v1::Topic { name: name.to_owned(), topic_id: id.0, options: Some(options) }
}

#[cfg(test)]
mod tests {
    use trunkline_types::archive::{ArchiveState, ArchivedObject, ENTRY_OBJECTS_MAX, ObjectDigest};
    use trunkline_types::limits::PEER_NUMBER_MAX;
    use trunkline_types::{Incarnation, Lane, NodeId, Ordinal};

    use super::*;

    fn log() -> Option<internal::LogId> {
        let incarnation = Incarnation { counter: 1, random: 2 };
        let id =
            LogId { bucket: Bucket(1), node: NodeId(3), incarnation, lane: Lane(0), ordinal: Ordinal(1) };
        Some(id.into())
    }

    fn run(topic: TopicId, count: u64) -> internal::Run {
        internal::Run { topic_id: topic.0, count, ..internal::Run::default() }
    }

    fn decode_error(log: internal::LogReport) -> Option<Malformed> {
        report(internal::Report {
            group: 1,
            session: u64::MAX,
            first: true,
            logs: vec![log],
            background: false,
        })
        .err()
    }

    #[test]
    fn topic_counter_zero_is_rejected() {
        let error_for = |counter| {
            let runs = vec![run(TopicId::new(counter, Bucket(1)), 1)];
            decode_error(internal::LogReport {
                log: log(),
                from: 1,
                durable_end: 2,
                runs,
                ..internal::LogReport::default()
            })
        };
        assert_eq!((error_for(0), error_for(1)), (Some(Malformed("run.topic_id")), None));
    }

    #[test]
    fn oversized_numbers_are_rejected() {
        let report_error = |from, durable_end, count, end| {
            let predecessor = internal::Predecessor { ordinal: 1, end, overtaking: false };
            let runs = vec![run(TopicId::new(1, Bucket(1)), count)];
            decode_error(internal::LogReport {
                log: log(),
                from,
                durable_end,
                runs,
                predecessor: Some(predecessor),
                dependencies: Vec::new(),
            })
        };
        let progress_error = |event_index, at| {
            let logs = vec![internal::LogProgress { log: log(), durable_end: at }];
            store_progress(internal::StoreProgress {
                group: 1,
                event_index,
                ended: logs,
                ..internal::StoreProgress::default()
            })
            .err()
        };
        let max = PEER_NUMBER_MAX;
        assert_eq!((report_error(max, max, max, max), progress_error(max, max)), (None, None));
        for oversized in [max + 1, u64::MAX] {
            let cases = [
                (report_error(oversized, 1, 1, 1), "report.from"),
                (report_error(1, oversized, 1, 1), "report.durable_end"),
                (report_error(1, 1, oversized, 1), "run.count"),
                (report_error(1, 1, 1, oversized), "predecessor.end"),
                (progress_error(oversized, 1), "progress.event_index"),
                (progress_error(1, oversized), "ended.durable_end"),
            ];
            for (error, field) in cases {
                assert_eq!(error, Some(Malformed(field)), "{oversized}");
            }
        }
    }

    #[test]
    fn incomplete_logs_are_decoded() {
        let logs = vec![internal::LogProgress { log: log(), durable_end: 2 }];
        let lacking = internal::StoreProgress {
            group: 1,
            event_index: 5,
            incomplete: logs,
            ..internal::StoreProgress::default()
        };
        let id = log_id(log()).unwrap();
        assert_eq!(store_progress(lacking).unwrap().incomplete, [(id, Sequence(2))].into());
    }

    #[test]
    fn largest_archive_event_fits_its_estimate() {
        let (max, id) = (u64::MAX, MessageId(u64::MAX));
        let object = ArchivedObject {
            serial: max,
            first: id,
            end: id,
            digest: ObjectDigest([1; 16]),
            bytes: max,
            footer_bytes: u32::MAX,
            message_bytes: max,
            commit_time_max_ms: max,
            timestamp_max_ms: Some(max),
            aborted: max,
        };
        let state = ArchiveState { next_serial: max, earliest: id, below: id };
        for count in [0, ENTRY_OBJECTS_MAX] {
            let event = OrderEvent::Archived { topic: TopicId(max), state, objects: vec![object; count] };
            assert!(encode_event(&event).encoded_len() < event.bytes(), "{count} objects");
        }
    }

    #[test]
    fn maximum_compaction_lag_defaults_to_a_week_above_the_minimum() {
        let days = |days: i64| prost_types::Duration { seconds: days * 86_400, nanos: 0 };
        for (min, max, expected_days) in [(None, None, 7), (Some(30), None, 37), (Some(1), Some(2), 2)] {
            let options = v1::TopicOptions {
                cleanup_policy: v1::CleanupPolicy::Compact.into(),
                compaction_lag_min: min.map(days),
                compaction_lag_max: max.map(days),
                ..v1::TopicOptions::default()
            };
            assert_eq!(retention(&options).compaction.unwrap().lag_max_ms, expected_days * 86_400_000);
        }
    }
}
