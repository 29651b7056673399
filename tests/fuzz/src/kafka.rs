//! The target for the decoder of Kafka's requests.

use bytes::Bytes;
use trunkline_kafka_wire::frame::{Decoded, RequestHead, decode_request, encode_request};
use trunkline_kafka_wire::{ApiKey, Request, messages};

use crate::input::Input;

/// Low enough for a case to exceed it.
const ENTRIES_MAX: usize = 64;
/// The size of a frame, and its [`RequestHead`].
const PREFIX_BYTES: usize = 4 + RequestHead::BYTES;

const APIS: [fn(&mut Input<'_>); ApiKey::ALL.len()] = [
    round_trip::<messages::ProduceRequest>,
    round_trip::<messages::FetchRequest>,
    round_trip::<messages::ListOffsetsRequest>,
    round_trip::<messages::MetadataRequest>,
    round_trip::<messages::OffsetCommitRequest>,
    round_trip::<messages::OffsetFetchRequest>,
    round_trip::<messages::FindCoordinatorRequest>,
    round_trip::<messages::JoinGroupRequest>,
    round_trip::<messages::HeartbeatRequest>,
    round_trip::<messages::LeaveGroupRequest>,
    round_trip::<messages::SyncGroupRequest>,
    round_trip::<messages::DescribeGroupsRequest>,
    round_trip::<messages::ListGroupsRequest>,
    round_trip::<messages::SaslHandshakeRequest>,
    round_trip::<messages::ApiVersionsRequest>,
    round_trip::<messages::CreateTopicsRequest>,
    round_trip::<messages::DeleteTopicsRequest>,
    round_trip::<messages::DeleteRecordsRequest>,
    round_trip::<messages::InitProducerIdRequest>,
    round_trip::<messages::AddPartitionsToTxnRequest>,
    round_trip::<messages::AddOffsetsToTxnRequest>,
    round_trip::<messages::EndTxnRequest>,
    round_trip::<messages::WriteTxnMarkersRequest>,
    round_trip::<messages::TxnOffsetCommitRequest>,
    round_trip::<messages::DescribeConfigsRequest>,
    round_trip::<messages::AlterConfigsRequest>,
    round_trip::<messages::DescribeLogDirsRequest>,
    round_trip::<messages::SaslAuthenticateRequest>,
    round_trip::<messages::CreatePartitionsRequest>,
    round_trip::<messages::DeleteGroupsRequest>,
    round_trip::<messages::IncrementalAlterConfigsRequest>,
    round_trip::<messages::OffsetDeleteRequest>,
    round_trip::<messages::DescribeProducersRequest>,
    round_trip::<messages::DescribeTransactionsRequest>,
    round_trip::<messages::ListTransactionsRequest>,
    round_trip::<messages::ConsumerGroupHeartbeatRequest>,
    round_trip::<messages::ConsumerGroupDescribeRequest>,
    round_trip::<messages::ShareGroupHeartbeatRequest>,
    round_trip::<messages::ShareGroupDescribeRequest>,
    round_trip::<messages::ShareFetchRequest>,
    round_trip::<messages::ShareAcknowledgeRequest>,
    round_trip::<messages::DescribeShareGroupOffsetsRequest>,
    round_trip::<messages::AlterShareGroupOffsetsRequest>,
    round_trip::<messages::DeleteShareGroupOffsetsRequest>,
    round_trip::<messages::DescribeAclsRequest>,
    round_trip::<messages::CreateAclsRequest>,
    round_trip::<messages::DeleteAclsRequest>,
    round_trip::<messages::ElectLeadersRequest>,
    round_trip::<messages::AlterPartitionReassignmentsRequest>,
    round_trip::<messages::ListPartitionReassignmentsRequest>,
];

/// Decodes the rest of the case as a request of the API and the version that its first two bytes select.
pub(crate) fn request(input: &mut Input<'_>) {
    APIS[input.below(APIS.len())](input);
}

/// Checks that a decoded request has at most one array element per input byte, and survives encoding and decoding unchanged.
fn round_trip<Q: Request>(input: &mut Input<'_>) {
    let version = input.pick(Q::KEY.versions()).expect("an API has a version");
    let decode = |bytes: &[u8]| decode_request::<Q>(version, Bytes::copy_from_slice(bytes), ENTRIES_MAX);
    let encode =
        |decoded: &Decoded<Q>| encode_request(version, 1, &decoded.client_id, &decoded.request).concat();
    let Ok(decoded) = decode(input.0) else { return };
    assert!(decoded.entries <= input.0.len().min(ENTRIES_MAX), "{} elements", decoded.entries);
    let encoded = encode(&decoded);
    assert_eq!(encode(&decode(&encoded[PREFIX_BYTES..]).expect("an encoded request is valid")), encoded);
}
