//! The messages that manage topics and their settings. A `resource_type` of 2 is a topic, and 4 a broker.

use crate::codec::structures;
use crate::{ErrorCode, Topic, Uuid};

structures! {
    CreateTopicsRequest { topics: Vec<NewTopic>, timeout_ms: i32, validate_only: bool }
    NewTopic {
        name: String,
        num_partitions: i32 = -1,
        replication_factor: i16 = -1,
        assignments: Vec<ReplicaAssignment>,
        configs: Vec<Config>,
    }
    ReplicaAssignment { index: i32, broker_ids: Vec<i32> }
    Config { name: String, value: Option<String> }
    CreateTopicsResponse { throttle_time_ms: i32, results: Vec<CreateTopicResult> }
    CreateTopicResult {
        name: String,
        id: Uuid [7..],
        error_code: ErrorCode,
        error_message: Option<String>,
        num_partitions: i32 [5..] = -1,
        replication_factor: i16 [5..] = -1,
        configs: Vec<CreatedConfig> [5..],
    }
    CreatedConfig { name: String, value: Option<String>, read_only: bool, source: i8, is_sensitive: bool }

    DeleteTopicsRequest { topics: Vec<TopicToDelete> [6..], topic_names: Vec<String> [..=5], timeout_ms: i32 }
    TopicToDelete { name: Option<String>, id: Uuid }
    DeleteTopicsResponse { throttle_time_ms: i32, results: Vec<DeleteTopicResult> }
    DeleteTopicResult { name: Option<String>, id: Uuid [6..], error_code: ErrorCode, error_message: Option<String> [5..] }

    CreatePartitionsRequest { topics: Vec<NewPartitions>, timeout_ms: i32, validate_only: bool }
    NewPartitions { name: String, count: i32, assignments: Option<Vec<NewReplicas>> }
    NewReplicas { broker_ids: Vec<i32> }
    CreatePartitionsResponse { throttle_time_ms: i32, results: Vec<TopicResult> }
    TopicResult { name: String, error_code: ErrorCode, error_message: Option<String> }

    DescribeConfigsRequest { resources: Vec<ConfigQuery>, include_synonyms: bool, include_documentation: bool [3..] }
    ConfigQuery { resource_type: i8, resource_name: String, keys: Option<Vec<String>> }
    DescribeConfigsResponse { throttle_time_ms: i32, results: Vec<DescribedResource> }
    DescribedResource {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        configs: Vec<DescribedConfig>,
    }
    /// A `source` of 1 is the topic's own setting, and 5 a default.
    DescribedConfig {
        name: String,
        value: Option<String>,
        read_only: bool,
        source: i8,
        is_sensitive: bool,
        synonyms: Vec<ConfigSynonym>,
        config_type: i8 [3..],
        documentation: Option<String> [3..],
    }
    ConfigSynonym { name: String, value: Option<String>, source: i8 }

    AlterConfigsRequest { resources: Vec<ResourceConfigs>, validate_only: bool }
    ResourceConfigs { resource_type: i8, resource_name: String, configs: Vec<Config> }
    AlterConfigsResponse { throttle_time_ms: i32, results: Vec<ResourceResult> }
    ResourceResult { error_code: ErrorCode, error_message: Option<String>, resource_type: i8, resource_name: String }

    IncrementalAlterConfigsRequest { resources: Vec<ResourceChanges>, validate_only: bool }
    ResourceChanges { resource_type: i8, resource_name: String, configs: Vec<ConfigChange> }
    /// The `operation` is 0 to set, 1 to delete, 2 to append and 3 to subtract.
    ConfigChange { name: String, operation: i8, value: Option<String> }

    DescribeLogDirsRequest { topics: Option<Vec<Topic<i32>>> }
    DescribeLogDirsResponse { throttle_time_ms: i32, error_code: ErrorCode [3..], results: Vec<LogDir> }
    LogDir {
        error_code: ErrorCode,
        log_dir: String,
        topics: Vec<Topic<LogDirPartition>>,
        total_bytes: i64 [4..] = -1,
        usable_bytes: i64 [4..] = -1,
        is_cordoned: bool [5..],
    }
    LogDirPartition { index: i32, size: i64, offset_lag: i64, is_future_key: bool }
}
