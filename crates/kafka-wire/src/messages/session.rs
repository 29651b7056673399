//! The messages with which a client starts: versions, authentication and metadata.

use bytes::Bytes;

use crate::codec::structures;
use crate::{ErrorCode, Uuid};

structures! {
    ApiVersionsRequest {
        client_software_name: String [3..],
        client_software_version: String [3..],
        cluster_id: Option<String> [5..],
        node_id: i32 [5..] = -1,
    }
    ApiVersionsResponse {
        error_code: ErrorCode,
        api_keys: Vec<ApiVersion>,
        throttle_time_ms: i32 [1..];
        0 => supported_features: Vec<SupportedFeature>,
        1 => finalized_features_epoch: i64 = -1,
        2 => finalized_features: Vec<FinalizedFeature>,
    }
    ApiVersion { api_key: i16, min_version: i16, max_version: i16 }
    /// Clients reject a `min_version` of 0 before version 4.
    SupportedFeature { name: String, min_version: i16, max_version: i16 }
    FinalizedFeature { name: String, max_version_level: i16, min_version_level: i16 }

    SaslHandshakeRequest { mechanism: String }
    SaslHandshakeResponse { error_code: ErrorCode, mechanisms: Vec<String> }

    SaslAuthenticateRequest { auth_bytes: Bytes }
    SaslAuthenticateResponse {
        error_code: ErrorCode,
        error_message: Option<String>,
        auth_bytes: Bytes,
        session_lifetime_ms: i64 [1..],
    }

    /// A null list of `topics` selects all topics. In version 0, an empty list does.
    MetadataRequest {
        topics: Option<Vec<MetadataTopic>>,
        allow_auto_topic_creation: bool [4..] = true,
        include_cluster_authorized_operations: bool [8..=10],
        include_topic_authorized_operations: bool [8..],
    }
    MetadataTopic { id: Uuid [10..], name: String }
    MetadataResponse {
        throttle_time_ms: i32 [3..],
        brokers: Vec<Broker>,
        cluster_id: Option<String> [2..],
        controller_id: i32 [1..] = -1,
        topics: Vec<TopicMetadata>,
        cluster_authorized_operations: i32 [8..=10] = i32::MIN,
        error_code: ErrorCode [13..],
    }
    Broker { node_id: i32, host: String, port: i32, rack: Option<String> [1..] }
    TopicMetadata {
        error_code: ErrorCode,
        name: Option<String>,
        id: Uuid [10..],
        is_internal: bool [1..],
        partitions: Vec<PartitionMetadata>,
        topic_authorized_operations: i32 [8..] = i32::MIN,
    }
    PartitionMetadata {
        error_code: ErrorCode,
        index: i32,
        leader_id: i32,
        leader_epoch: i32 [7..] = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        offline_replicas: Vec<i32> [5..],
    }
}
