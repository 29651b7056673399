//! ListOffsets. The end of a partition comes from the leader of its ordering group, so it is never below an offset that a
//! client has seen in any datacenter.

use std::collections::BTreeMap;

use trunkline_api::status;
use trunkline_api::v1::{self, IdQueryKind, log_service};
use trunkline_kafka_wire::messages::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsResult,
};
use trunkline_kafka_wire::{ErrorCode, Topic};
use trunkline_types::limits::LOG_PARTITIONS_MAX;

use crate::call::Call;
use crate::error::Operation;
use crate::fetch::{READ_COMMITTED, bounded, native_partition, not_leader, offset_of};

/// Each negative timestamp, with its first version and its lookup.
const SPECIAL_TIMESTAMPS: [(i64, i16, IdQueryKind); 6] = [
    (-1, 0, IdQueryKind::Next),
    (-2, 0, IdQueryKind::Earliest),
    (-3, 7, IdQueryKind::HighestTimestamp),
    (-4, 8, IdQueryKind::EarliestLocal),
    (-5, 9, IdQueryKind::LastArchived),
    (FIRST_PENDING_UPLOAD, 11, IdQueryKind::LastArchived),
];
/// Selects the offset after the last archived one, or none if no record is archived (KIP-1023).
const FIRST_PENDING_UPLOAD: i64 = -6;

/// An entry of the request that needs a lookup.
struct Lookup<'a> {
    /// Its position among all entries.
    position: usize,
    topic: &'a str,
    entry: &'a ListOffsetsPartition,
    kind: IdQueryKind,
}

pub(crate) async fn list_offsets(call: &Call, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let (mut results, lookups) = validate(&request, call.version);
    let uncommitted = request.isolation_level != READ_COMMITTED;
    for part in lookups.chunks(LOG_PARTITIONS_MAX) {
        let found = if call.view.is_leader {
            let queries = part.iter().map(query).collect();
            call.native(log_service::FIND_IDS, v1::FindIdsRequest { queries, uncommitted }).await
        } else {
            Err(not_leader())
        };
        match found {
            Ok(found) => {
                for (lookup, found) in part.iter().zip(&found.results) {
                    fill(&mut results[lookup.position], call, lookup, found);
                }
            }
            Err(error) => {
                let code = call.fail(&error, Operation::Read).code;
                part.iter().for_each(|lookup| results[lookup.position].error_code = code);
            }
        }
    }
    let mut results = results.into_iter();
    let answer = |topic: &Topic<ListOffsetsPartition>| Topic {
        name: topic.name.clone(),
        id: topic.id,
        partitions: results.by_ref().take(topic.partitions.len()).collect(),
    };
    let topics = request.topics.iter().map(answer).collect();
    ListOffsetsResponse { throttle_time_ms: call.throttle_time_ms(), topics }
}

/// Returns a result for each entry, which has an error if the entry is invalid, and a lookup for each valid one.
fn validate(request: &ListOffsetsRequest, version: i16) -> (Vec<ListOffsetsResult>, Vec<Lookup<'_>>) {
    let (mut entries, mut counts) = (Vec::new(), BTreeMap::<_, u32>::new());
    for topic in &request.topics {
        let name = bounded(&topic.name);
        for entry in &topic.partitions {
            entries.push((name, entry));
            *counts.entry((entry.index, name)).or_default() += 1;
        }
    }
    let (mut results, mut lookups) = (Vec::new(), Vec::new());
    for (position, (topic, entry)) in entries.into_iter().enumerate() {
        let kind = match entry.timestamp {
            _ if counts[&(entry.index, topic)] > 1 => Err(ErrorCode::INVALID_REQUEST),
            0.. => Ok(IdQueryKind::Timestamp),
            -1 if request.isolation_level == READ_COMMITTED => Ok(IdQueryKind::NextStable),
            special => SPECIAL_TIMESTAMPS
                .into_iter()
                .find_map(|(timestamp, first, kind)| {
                    (timestamp == special && version >= first).then_some(kind)
                })
                .ok_or(ErrorCode::UNSUPPORTED_VERSION),
        };
        let error_code = kind.err().unwrap_or(ErrorCode::NONE);
        results.push(ListOffsetsResult { index: entry.index, error_code, ..Default::default() });
        lookups.extend(kind.ok().map(|kind| Lookup { position, topic, entry, kind }));
    }
    (results, lookups)
}

fn query(lookup: &Lookup<'_>) -> v1::IdQuery {
    let (topic, partition) = native_partition(lookup.topic, lookup.entry.index);
    let timestamp_ms = lookup.entry.timestamp.try_into().unwrap_or(0);
    v1::IdQuery { topic, partition, kind: lookup.kind.into(), timestamp_ms }
}

fn fill(result: &mut ListOffsetsResult, call: &Call, lookup: &Lookup<'_>, found: &v1::FoundId) {
    if let Some(error) = &found.error {
        result.error_code = call.fail(&status::from_message(error), Operation::Read).code;
    } else if found.id > 0 {
        result.offset = offset_of(found.id) + i64::from(lookup.entry.timestamp == FIRST_PENDING_UPLOAD);
        if matches!(lookup.kind, IdQueryKind::Timestamp | IdQueryKind::HighestTimestamp) {
            result.timestamp = found.timestamp_ms.cast_signed();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use trunkline_rpc::Router;

    use super::*;

    fn found(query: &v1::IdQuery) -> v1::FoundId {
        let (id, timestamp_ms) = match query.kind() {
            IdQueryKind::Earliest => (3, 0),
            IdQueryKind::EarliestLocal => (7, 0),
            IdQueryKind::LastArchived if query.partition == 9 => (0, 0),
            IdQueryKind::LastArchived => (6, 0),
            IdQueryKind::Next => (10, 0),
            _ if query.timestamp_ms > 500 => (0, 0),
            _ => (5, 500),
        };
        let error = (query.partition > 99).then(|| status::to_message(&status::not_found("")));
        v1::FoundId { error, id, timestamp_ms }
    }

    #[tokio::test]
    async fn each_entry_gets_its_offset_or_its_error() {
        let none = ErrorCode::NONE;
        let cases = [
            ((0, -2), (none, 2, -1)),
            ((7, -4), (none, 6, -1)),
            ((8, -5), (none, 5, -1)),
            ((9, -5), (none, -1, -1)),
            ((1, -6), (ErrorCode::UNSUPPORTED_VERSION, -1, -1)),
            ((2, -1), (none, 9, -1)),
            ((3, -1), (ErrorCode::INVALID_REQUEST, -1, -1)),
            ((3, -2), (ErrorCode::INVALID_REQUEST, -1, -1)),
            ((4, -3), (none, 4, 500)),
            ((5, 0), (none, 4, 500)),
            ((6, 501), (none, -1, -1)),
            ((-1, -1), (ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, -1, -1)),
        ];
        assert_results(10, &cases).await;
        assert_results(11, &[((8, -6), (none, 6, -1)), ((9, -6), (none, -1, -1))]).await;
    }

    /// The partition and the timestamp of an entry, and the error, the offset and the timestamp of its result.
    type Case = ((i32, i64), (ErrorCode, i64, i64));

    async fn assert_results(version: i16, cases: &[Case]) {
        let router = Router::new().unary(log_service::FIND_IDS, |_, request: v1::FindIdsRequest| {
            ready(Ok(v1::FindIdsResponse { results: request.queries.iter().map(found).collect() }))
        });
        let entries = cases.iter().map(|&((index, timestamp), _)| ListOffsetsPartition {
            index,
            timestamp,
            ..Default::default()
        });
        let topics = vec![Topic::new("t", entries.collect())];
        let request = ListOffsetsRequest { topics, ..Default::default() };
        let response = list_offsets(&Call::for_test(router, version), request).await;
        let results = response.topics[0].partitions.iter();
        let results = results.map(|result| (result.error_code, result.offset, result.timestamp));
        assert_eq!(Vec::from_iter(results), Vec::from_iter(cases.iter().map(|(_, expected)| *expected)));
    }
}
