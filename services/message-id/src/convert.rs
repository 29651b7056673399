//! Conversions between protobuf messages and the types of `trunkline_ordering`. Decoding also validates the
//! input.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use trunkline_ordering::group::{
    Fact, FactsAt, HeldTopic, HeldVector, LogReport, OrderedRun, Predecessor, Report, Retention, Run, Topic,
};
use trunkline_types::limits::RETENTION_AGE_DEFAULT;
use trunkline_types::{Bucket, LogName, TopicId};
use trunkline_wire::convert::{Malformed, from_produced, number, produced_run};
use trunkline_wire::internal::{self, fact};
use trunkline_wire::v1;

fn name(log: Option<internal::LogName>) -> Result<LogName, Malformed> {
    log.ok_or(Malformed("log"))?.try_into()
}

/// Decodes and validates a store's report.
pub(crate) fn report(report: internal::Report) -> Result<Report, Malformed> {
    let logs = report.logs.into_iter().map(log_report).collect::<Result<_, _>>()?;
    Ok(Report { session: report.session, first: report.first, logs })
}

fn log_report(report: internal::LogReport) -> Result<LogReport, Malformed> {
    let run = |run: internal::Run| {
        let count = number(run.count, "run.count")?;
        let produced = produced_run(&run.producer_id, run.producer_sequence, count)?;
        let topic = TopicId(run.topic_id);
        // Topic counters start at 1. An entry cannot encode 0, so the voters would fail to decode it.
        if topic.counter() == 0 {
            return Err(Malformed("run.topic_id"));
        }
        Ok(Run { topic, count, produced })
    };
    Ok(LogReport {
        log: name(report.log)?,
        predecessor: report.predecessor.map(predecessor).transpose()?,
        from: number(report.from, "report.from")?,
        held: number(report.held, "report.held")?,
        runs: report.runs.into_iter().map(run).collect::<Result<_, Malformed>>()?,
    })
}

fn predecessor(predecessor: internal::Predecessor) -> Result<Predecessor, Malformed> {
    let internal::Predecessor { ordinal, end, overtaking } = predecessor;
    Ok(Predecessor { ordinal, end: number(end, "predecessor.end")?, overtaking })
}

/// Decodes and validates a store's progress report.
pub(crate) fn held(progress: internal::Held) -> Result<HeldVector, Malformed> {
    let ended = progress.ended.into_iter().map(|log| Ok((name(log.log)?, number(log.held, "ended.held")?)));
    Ok(HeldVector {
        facts_index: number(progress.facts_index, "held.facts_index")?,
        ended: ended.collect::<Result<_, Malformed>>()?,
        lacking: progress.lacking.into_iter().map(|log| name(log.log)).collect::<Result<_, Malformed>>()?,
        topics: progress.topics.into_iter().map(held_topic).collect::<Result<_, Malformed>>()?,
    })
}

fn held_topic(held: internal::TopicHeld) -> Result<(TopicId, HeldTopic), Malformed> {
    let readable = number(held.readable, "topics.readable")?;
    let beyond = number(held.beyond, "topics.beyond")?;
    Ok((TopicId(held.topic_id), HeldTopic { readable, beyond, bytes_limit: held.bytes_limit }))
}

/// Encodes the events of one entry for a store. Events of a bucket are included only if `is_relevant` accepts
/// it. Returns `None` if no event remains.
pub(crate) fn facts_at(at: &FactsAt, concerns: impl Fn(Bucket) -> bool) -> Option<internal::FactsAt> {
    let concerned = at.facts.iter().filter(|fact| fact.bucket().is_none_or(&concerns));
    let facts: Vec<internal::Fact> = concerned.map(told).collect();
    let FactsAt { index, order_time_ms, .. } = *at;
    (!facts.is_empty()).then_some(internal::FactsAt { index, facts, order_time_ms })
}

/// Encodes one order event.
pub(crate) fn told(source: &Fact) -> internal::Fact {
    let what = match source {
        Fact::TopicCreated { topic, name, options, .. } => fact::What::TopicCreated(internal::TopicCreated {
            topic: Some(topic_message(*topic, name, options)),
        }),
        Fact::TopicDeleted { topic } => {
            fact::What::TopicDeleted(internal::TopicDeleted { topic_id: topic.0 })
        }
        Fact::LogOpened { number, log, predecessor } => {
            fact::What::LogOpened(internal::LogOpened {
                number: *number,
                log: Some((*log).into()),
                predecessor: predecessor.map(|Predecessor { ordinal, end, overtaking }| {
                    internal::Predecessor { ordinal, end, overtaking }
                }),
            })
        }
        Fact::Ordered { number, from, runs, .. } => fact::What::Ordered(internal::RecordsOrdered {
            number: *number,
            from: *from,
            runs: runs.iter().map(ordered_run).collect(),
        }),
        Fact::BootsEnded { node, counter } => {
            fact::What::BootEnded(internal::BootEnded { node: node.0, counter: *counter })
        }
        Fact::LogClosed { number, end, .. } => {
            fact::What::LogClosed(internal::LogClosed { number: *number, end: *end })
        }
        Fact::TopicConfigured { topic, options, .. } => {
            let options = v1::TopicOptions::decode(&options[..]).unwrap_or_default();
            let (topic_id, options) = (topic.0, Some(options));
            fact::What::TopicConfigured(internal::TopicConfigured { topic_id, options })
        }
        Fact::Trimmed { topic, below } => {
            fact::What::Trimmed(internal::Trimmed { topic_id: topic.0, below: *below })
        }
        Fact::Everywhere { index } => fact::What::Everywhere(internal::KnownEverywhere { index: *index }),
        Fact::ProducersForgotten { topic, producers } => {
            let producer_ids = producers.iter().map(|id| Bytes::copy_from_slice(&id.0)).collect();
            fact::What::ProducersForgotten(internal::ProducersForgotten { topic_id: topic.0, producer_ids })
        }
    };
    internal::Fact { what: Some(what) }
}

fn ordered_run(run: &OrderedRun) -> internal::OrderedRun {
    let OrderedRun { topic, first_id, count, produced } = *run;
    let (producer_id, producer_sequence) = from_produced(produced);
    internal::OrderedRun { topic_id: topic.0, first_id, count, producer_id, producer_sequence, void_index: 0 }
}

/// Encodes topic options in the canonical form in which they are committed, so that equal options have equal
/// bytes.
pub(crate) fn options_bytes(options: &v1::TopicOptions) -> Vec<u8> {
    let mut options = options.clone();
    if options.default_ack_level == i32::from(v1::AckLevel::Unspecified) {
        options.default_ack_level = v1::AckLevel::Local.into();
    }
    options.encode_to_vec()
}

/// Extracts the retention policy, which the state machine must interpret. `options` must have been validated.
pub(crate) fn retention(options: &v1::TopicOptions) -> Retention {
    let ms = |duration: &Option<prost_types::Duration>| {
        let duration = (*duration).and_then(|duration| Duration::try_from(duration).ok())?;
        u64::try_from(duration.as_millis()).ok()
    };
    let default_ms = u64::try_from(RETENTION_AGE_DEFAULT.as_millis()).unwrap_or(u64::MAX);
    Retention {
        age_ms: ms(&options.retention_age).unwrap_or(default_ms),
        bytes: options.retention_bytes,
        until_acknowledged_ms: ms(&options.retain_until_acknowledged).unwrap_or(0),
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
    use trunkline_types::limits::PEER_NUMBER_MAX;
    use trunkline_types::{Boot, Lane, NodeId, Ordinal};

    use super::*;

    fn log() -> Option<internal::LogName> {
        let boot = Boot { counter: 1, random: 2 };
        let name = LogName { bucket: Bucket(1), node: NodeId(3), boot, lane: Lane(0), ordinal: Ordinal(1) };
        Some(name.into())
    }

    fn run(topic: TopicId, count: u64) -> internal::Run {
        internal::Run { topic_id: topic.0, count, ..internal::Run::default() }
    }

    fn refused(log: internal::LogReport) -> Option<Malformed> {
        report(internal::Report { group: 1, session: u64::MAX, first: true, logs: vec![log] }).err()
    }

    #[test]
    fn a_record_of_no_topic_is_refused_and_not_committed() {
        let of = |counter| {
            let runs = vec![run(TopicId::new(counter, Bucket(1)), 1)];
            refused(internal::LogReport { log: log(), from: 1, held: 2, runs, predecessor: None })
        };
        assert_eq!((of(0), of(1)), (Some(Malformed("run.topic_id")), None));
    }

    #[test]
    fn a_report_or_held_vector_with_a_number_that_nobody_can_have_counted_to_is_refused() {
        let of = |from, held, count, end| {
            let predecessor = internal::Predecessor { ordinal: 1, end, overtaking: false };
            let runs = vec![run(TopicId::new(1, Bucket(1)), count)];
            refused(internal::LogReport { log: log(), from, held, runs, predecessor: Some(predecessor) })
        };
        let of_held = |facts_index, at| {
            let logs = vec![internal::LogHeld { log: log(), held: at }];
            held(internal::Held { group: 1, facts_index, ended: logs, ..internal::Held::default() }).err()
        };
        let max = PEER_NUMBER_MAX;
        assert_eq!((of(max, max, max, max), of_held(max, max)), (None, None));
        for beyond in [max + 1, u64::MAX] {
            let refused = [
                (of(beyond, 1, 1, 1), "report.from"),
                (of(1, beyond, 1, 1), "report.held"),
                (of(1, 1, beyond, 1), "run.count"),
                (of(1, 1, 1, beyond), "predecessor.end"),
                (of_held(beyond, 1), "held.facts_index"),
                (of_held(1, beyond), "ended.held"),
            ];
            for (error, what) in refused {
                assert_eq!(error, Some(Malformed(what)), "{beyond}");
            }
        }
    }

    #[test]
    fn what_a_store_lacks_is_taken() {
        let logs = vec![internal::LogHeld { log: log(), held: 2 }];
        let lacking = internal::Held { group: 1, facts_index: 5, lacking: logs, ..internal::Held::default() };
        let name = name(log()).unwrap();
        assert_eq!(held(lacking).unwrap().lacking.into_iter().collect::<Vec<_>>(), [name]);
    }
}
