//! The messages with which a client starts: versions, authentication and metadata.

use bytes::Bytes;

use crate::ErrorCode;
use crate::codec::structures;

structures! {
    ApiVersionsRequest { client_software_name: String [3..], client_software_version: String [3..] }
    ApiVersionsResponse { error_code: ErrorCode, api_keys: Vec<ApiVersion>, throttle_time_ms: i32 [1..] }
    ApiVersion { api_key: i16, min_version: i16, max_version: i16 }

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
        topics: Option<Vec<String>>,
        allow_auto_topic_creation: bool [4..] = true,
        include_cluster_authorized_operations: bool [8..],
        include_topic_authorized_operations: bool [8..],
    }
    MetadataResponse {
        throttle_time_ms: i32 [3..],
        brokers: Vec<Broker>,
        cluster_id: Option<String> [2..],
        controller_id: i32 [1..] = -1,
        topics: Vec<TopicMetadata>,
        cluster_authorized_operations: i32 [8..] = i32::MIN,
    }
    Broker { node_id: i32, host: String, port: i32, rack: Option<String> [1..] }
    TopicMetadata {
        error_code: ErrorCode,
        name: String,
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
