//! OffsetFetch and OffsetDelete. Any broker serves them.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_api::v1::{self, consumer_group_service as service};
use trunkline_kafka_wire::messages::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchResponse, OffsetFetchResult,
};
use trunkline_kafka_wire::{ErrorCode, Topic};

use super::{code_of, partition_results, record_denial};
use crate::call::Call;
use crate::error::Operation;
use crate::fetch::{bounded, drop_repeats};

/// The first version of OffsetFetch that has an error for the whole request.
const REQUEST_ERROR_VERSION: i16 = 2;

pub(crate) async fn offset_fetch(call: &Call, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let selects_all = request.topics.is_none();
    let mut named = request.topics.unwrap_or_default();
    drop_repeats(&mut named, |index| *index);
    let request = v1::GetOffsetsRequest {
        consumer_group: request.group_id,
        topics: named.iter().map(|topic| bounded(&topic.name).to_owned()).collect(),
        with_lag: false,
    };
    let (topics, error_code) = match call.native(service::GET_OFFSETS, request).await {
        Ok(found) if selects_all => (all_offsets(&found.offsets), ErrorCode::NONE),
        Ok(found) => (named_offsets(call, named, &found), ErrorCode::NONE),
        Err(error) => {
            let code = call.fail(&error, Operation::Group).code;
            if call.version >= REQUEST_ERROR_VERSION {
                named.clear();
            }
            (named.into_iter().map(|topic| topic.map(|_, index| no_offset(index, code))).collect(), code)
        }
    };
    OffsetFetchResponse { throttle_time_ms: call.throttle_time_ms(), topics, error_code }
}

/// Groups `offsets`, which are sorted by topic.
fn all_offsets(offsets: &[v1::CommittedOffset]) -> Vec<Topic<OffsetFetchResult>> {
    let topics = offsets.chunk_by(|a, b| a.topic == b.topic).map(|offsets| Topic {
        name: offsets[0].topic.clone(),
        partitions: offsets.iter().map(to_result).collect(),
    });
    topics.collect()
}

fn named_offsets(
    call: &Call,
    named: Vec<Topic<i32>>,
    found: &v1::GetOffsetsResponse,
) -> Vec<Topic<OffsetFetchResult>> {
    let denied: BTreeSet<&str> = found.denied_topics.iter().map(String::as_str).collect();
    if let Some(topic) = denied.first() {
        record_denial(call, topic);
    }
    let offsets: BTreeMap<(&str, i32), &v1::CommittedOffset> =
        found.offsets.iter().map(|one| ((one.topic.as_str(), one.partition.cast_signed()), one)).collect();
    let mut topics = Vec::with_capacity(named.len());
    for Topic { name, partitions } in named {
        let topic = bounded(&name);
        let code =
            if denied.contains(topic) { ErrorCode::TOPIC_AUTHORIZATION_FAILED } else { ErrorCode::NONE };
        let partitions = partitions.into_iter().map(|index| match offsets.get(&(topic, index)) {
            Some(offset) => to_result(offset),
            None => no_offset(index, code),
        });
        topics.push(Topic { partitions: partitions.collect(), name });
    }
    topics
}

fn to_result(offset: &v1::CommittedOffset) -> OffsetFetchResult {
    OffsetFetchResult {
        index: offset.partition.cast_signed(),
        offset: offset.offset,
        metadata: offset.metadata.clone(),
        ..Default::default()
    }
}

fn no_offset(index: i32, error_code: ErrorCode) -> OffsetFetchResult {
    OffsetFetchResult { index, error_code, ..Default::default() }
}

pub(crate) async fn offset_delete(call: &Call, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let OffsetDeleteRequest { group_id, topics: named } = request;
    let request =
        v1::DeleteOffsetsRequest { consumer_group: group_id, topics: named.iter().map(to_native).collect() };
    let (error_code, topics) = match call.native(service::DELETE_OFFSETS, request).await {
        Ok(response) if response.error != 0 => (code_of(response.error), Vec::new()),
        Ok(response) => {
            (ErrorCode::NONE, partition_results(call, named, response.errors.into_iter().map(code_of)))
        }
        Err(error) => (call.fail(&error, Operation::Group).code, Vec::new()),
    };
    OffsetDeleteResponse { error_code, throttle_time_ms: call.throttle_time_ms(), topics }
}

/// A negative index becomes a number that cannot exist either.
fn to_native(topic: &Topic<i32>) -> v1::TopicPartitions {
    let partitions = topic.partitions.iter().map(|index| index.cast_unsigned()).collect();
    v1::TopicPartitions { topic: bounded(&topic.name).to_owned(), partitions }
}
