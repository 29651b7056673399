//! The APIs that Trunkline serves.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::frame::{Decoded, decode_request, encode_response, with_correlation_id};
use crate::{DecodeError, Field, messages};

/// The request of an API.
pub trait Request: Field {
    /// The API.
    const KEY: ApiKey;
    /// The response to this request.
    type Response: Field;
}

/// Stands for the first version with a feature that an API lacks.
const NEVER: i16 = i16::MAX;

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr, flexible $flexible:expr, $request:ident => $response:ident;)*) => {
        /// An API, with its number in the protocol.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(i16)]
        #[allow(missing_docs, reason = "Kafka's protocol guide describes the APIs")]
        pub enum ApiKey {
            $($name = $key,)*
        }

        impl ApiKey {
            /// All APIs.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the API's name, such as `Produce`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Returns the versions that [`messages`] describes.
            pub const fn versions(self) -> RangeInclusive<i16> {
                match self {
                    $(Self::$name => $versions,)*
                }
            }

            pub(crate) fn is_flexible(self, version: i16) -> bool {
                let first = match self {
                    $(Self::$name => $flexible,)*
                };
                version >= first
            }
        }

        /// A request of any API.
        #[derive(Debug)]
        #[allow(missing_docs, reason = "each variant has the name of its API")]
        pub enum AnyRequest {
            $($name(messages::$request),)*
        }

        impl AnyRequest {
            /// Like [`decode_request`], for an API that is known only at run time.
            ///
            /// # Errors
            /// Those of [`decode_request`].
            pub fn decode(
                api: ApiKey,
                version: i16,
                bytes: Bytes,
                entries_max: usize,
            ) -> Result<Decoded<Self>, DecodeError> {
                match api {
                    $(ApiKey::$name => {
                        let Decoded { client_id, request, entries } =
                            decode_request::<messages::$request>(version, bytes, entries_max)?;
                        Ok(Decoded { client_id, request: Self::$name(request), entries })
                    })*
                }
            }
        }

        /// A response of any API.
        #[derive(Debug)]
        #[allow(missing_docs, reason = "each variant has the name of its API")]
        pub enum AnyResponse {
            $($name(messages::$response),)*
            /// The result of [`Self::into_encoded`].
            Encoded(Bytes),
        }

        impl AnyResponse {
            /// See [`encode_response`].
            pub fn encode(&self, version: i16, correlation_id: i32) -> Vec<Bytes> {
                match self {
                    $(Self::$name(response) => {
                        encode_response::<messages::$request>(version, correlation_id, response)
                    })*
                    Self::Encoded(bytes) => with_correlation_id(correlation_id, bytes.clone()),
                }
            }

            /// Returns the part of the frame that follows the correlation ID, which several responses can share.
            pub fn into_encoded(self, version: i16) -> Bytes {
                Bytes::from(self.encode(version, 0)[1..].concat()).slice(size_of::<i32>()..)
            }
        }

        $(impl Request for messages::$request {
            const KEY: ApiKey = ApiKey::$name;
            type Response = messages::$response;
        })*
    };
}

apis! {
    Produce = 0, 3..=13, flexible 9, ProduceRequest => ProduceResponse;
    Fetch = 1, 4..=18, flexible 12, FetchRequest => FetchResponse;
    ListOffsets = 2, 1..=11, flexible 6, ListOffsetsRequest => ListOffsetsResponse;
    Metadata = 3, 0..=13, flexible 9, MetadataRequest => MetadataResponse;
    OffsetCommit = 8, 2..=10, flexible 8, OffsetCommitRequest => OffsetCommitResponse;
    OffsetFetch = 9, 1..=10, flexible 6, OffsetFetchRequest => OffsetFetchResponse;
    FindCoordinator = 10, 0..=6, flexible 3, FindCoordinatorRequest => FindCoordinatorResponse;
    JoinGroup = 11, 0..=9, flexible 6, JoinGroupRequest => JoinGroupResponse;
    Heartbeat = 12, 0..=4, flexible 4, HeartbeatRequest => HeartbeatResponse;
    LeaveGroup = 13, 0..=5, flexible 4, LeaveGroupRequest => LeaveGroupResponse;
    SyncGroup = 14, 0..=5, flexible 4, SyncGroupRequest => SyncGroupResponse;
    DescribeGroups = 15, 0..=6, flexible 5, DescribeGroupsRequest => DescribeGroupsResponse;
    ListGroups = 16, 0..=5, flexible 3, ListGroupsRequest => ListGroupsResponse;
    SaslHandshake = 17, 0..=1, flexible NEVER, SaslHandshakeRequest => SaslHandshakeResponse;
    ApiVersions = 18, 0..=5, flexible 3, ApiVersionsRequest => ApiVersionsResponse;
    CreateTopics = 19, 2..=7, flexible 5, CreateTopicsRequest => CreateTopicsResponse;
    DeleteTopics = 20, 1..=6, flexible 4, DeleteTopicsRequest => DeleteTopicsResponse;
    DeleteRecords = 21, 0..=2, flexible 2, DeleteRecordsRequest => DeleteRecordsResponse;
    InitProducerId = 22, 0..=5, flexible 2, InitProducerIdRequest => InitProducerIdResponse;
    AddPartitionsToTxn = 24, 0..=3, flexible 3, AddPartitionsToTxnRequest => AddPartitionsToTxnResponse;
    AddOffsetsToTxn = 25, 0..=4, flexible 3, AddOffsetsToTxnRequest => AddOffsetsToTxnResponse;
    EndTxn = 26, 0..=5, flexible 3, EndTxnRequest => EndTxnResponse;
    WriteTxnMarkers = 27, 1..=2, flexible 1, WriteTxnMarkersRequest => WriteTxnMarkersResponse;
    TxnOffsetCommit = 28, 0..=6, flexible 3, TxnOffsetCommitRequest => TxnOffsetCommitResponse;
    DescribeAcls = 29, 1..=3, flexible 2, DescribeAclsRequest => DescribeAclsResponse;
    CreateAcls = 30, 1..=3, flexible 2, CreateAclsRequest => CreateAclsResponse;
    DeleteAcls = 31, 1..=3, flexible 2, DeleteAclsRequest => DeleteAclsResponse;
    DescribeConfigs = 32, 1..=4, flexible 4, DescribeConfigsRequest => DescribeConfigsResponse;
    AlterConfigs = 33, 0..=2, flexible 2, AlterConfigsRequest => AlterConfigsResponse;
    DescribeLogDirs = 35, 1..=5, flexible 2, DescribeLogDirsRequest => DescribeLogDirsResponse;
    SaslAuthenticate = 36, 0..=2, flexible 2, SaslAuthenticateRequest => SaslAuthenticateResponse;
    CreatePartitions = 37, 0..=3, flexible 2, CreatePartitionsRequest => CreatePartitionsResponse;
    DeleteGroups = 42, 0..=3, flexible 2, DeleteGroupsRequest => DeleteGroupsResponse;
    ElectLeaders = 43, 0..=2, flexible 2, ElectLeadersRequest => ElectLeadersResponse;
    IncrementalAlterConfigs = 44, 0..=1, flexible 1, IncrementalAlterConfigsRequest => AlterConfigsResponse;
    AlterPartitionReassignments = 45, 0..=1, flexible 0, AlterPartitionReassignmentsRequest => AlterPartitionReassignmentsResponse;
    ListPartitionReassignments = 46, 0..=0, flexible 0, ListPartitionReassignmentsRequest => ListPartitionReassignmentsResponse;
    OffsetDelete = 47, 0..=0, flexible NEVER, OffsetDeleteRequest => OffsetDeleteResponse;
    DescribeProducers = 61, 0..=0, flexible 0, DescribeProducersRequest => DescribeProducersResponse;
    DescribeTransactions = 65, 0..=0, flexible 0, DescribeTransactionsRequest => DescribeTransactionsResponse;
    ListTransactions = 66, 0..=2, flexible 0, ListTransactionsRequest => ListTransactionsResponse;
    ConsumerGroupHeartbeat = 68, 0..=1, flexible 0, ConsumerGroupHeartbeatRequest => GroupHeartbeatResponse;
    ConsumerGroupDescribe = 69, 0..=1, flexible 0, ConsumerGroupDescribeRequest => ConsumerGroupDescribeResponse;
    ShareGroupHeartbeat = 76, 1..=1, flexible 0, ShareGroupHeartbeatRequest => GroupHeartbeatResponse;
    ShareGroupDescribe = 77, 1..=1, flexible 0, ShareGroupDescribeRequest => ShareGroupDescribeResponse;
    ShareFetch = 78, 1..=2, flexible 0, ShareFetchRequest => ShareFetchResponse;
    ShareAcknowledge = 79, 1..=2, flexible 0, ShareAcknowledgeRequest => ShareAcknowledgeResponse;
    DescribeShareGroupOffsets = 90, 0..=1, flexible 0, DescribeShareGroupOffsetsRequest => DescribeShareGroupOffsetsResponse;
    AlterShareGroupOffsets = 91, 0..=0, flexible 0, AlterShareGroupOffsetsRequest => AlterShareGroupOffsetsResponse;
    DeleteShareGroupOffsets = 92, 0..=0, flexible 0, DeleteShareGroupOffsetsRequest => DeleteShareGroupOffsetsResponse;
}

impl ApiKey {
    /// Returns the API with the number `key`, if we serve it.
    pub fn new(key: i16) -> Option<Self> {
        Self::ALL.iter().copied().find(|api| *api as i16 == key)
    }

    /// Returns the API's entry in the response to `ApiVersions`.
    pub fn listing(self) -> messages::ApiVersion {
        let (min, max_version) = self.versions().into_inner();
        // Older releases of librdkafka compress only for a broker that lists version 0 of Produce.
        let min_version = if self == Self::Produce { 0 } else { min };
        messages::ApiVersion { api_key: self as i16, min_version, max_version }
    }

    /// Returns the highest version in which a [`Topic`](crate::Topic) has its name. In later ones, it has its ID (KIP-516).
    /// The result is -1 if all have the ID.
    pub fn last_version_with_names(self) -> i16 {
        match self {
            Self::Produce | Self::Fetch => 12,
            Self::OffsetCommit | Self::OffsetFetch => 9,
            Self::TxnOffsetCommit => 5,
            Self::ConsumerGroupHeartbeat
            | Self::ShareGroupHeartbeat
            | Self::ShareFetch
            | Self::ShareAcknowledge => -1,
            _ => *self.versions().end(),
        }
    }

    /// Returns whether a [`Topic`](crate::Topic) has its ID in `version`, instead of its name.
    pub fn has_topic_ids(self, version: i16) -> bool {
        version > self.last_version_with_names()
    }
}
