//! The messages of classic consumer groups and of their offsets.

use bytes::Bytes;

use crate::codec::structures;
use crate::{ErrorCode, Topic};

structures! {
    /// A `key_type` of 0 is a group, and 1 a transactional ID.
    FindCoordinatorRequest { key: String [..=3], key_type: i8 [1..], keys: Vec<String> [4..] }
    FindCoordinatorResponse {
        throttle_time_ms: i32 [1..],
        error_code: ErrorCode [..=3],
        error_message: Option<String> [1..=3],
        node_id: i32 [..=3] = -1,
        host: String [..=3],
        port: i32 [..=3] = -1,
        coordinators: Vec<Coordinator> [4..],
    }
    Coordinator { key: String, node_id: i32, host: String, port: i32, error_code: ErrorCode, error_message: Option<String> }

    JoinGroupRequest {
        group_id: String,
        session_timeout_ms: i32,
        rebalance_timeout_ms: i32 [1..] = -1,
        member_id: String,
        group_instance_id: Option<String> [5..],
        protocol_type: String,
        protocols: Vec<GroupProtocol>,
        reason: Option<String> [8..],
    }
    GroupProtocol { name: String, metadata: Bytes }
    JoinGroupResponse {
        throttle_time_ms: i32 [2..],
        error_code: ErrorCode,
        generation_id: i32 = -1,
        protocol_type: Option<String> [7..],
        protocol_name: Option<String>,
        leader: String,
        skip_assignment: bool [9..],
        member_id: String,
        members: Vec<JoinedMember>,
    }
    JoinedMember { member_id: String, group_instance_id: Option<String> [5..], metadata: Bytes }

    SyncGroupRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        group_instance_id: Option<String> [3..],
        protocol_type: Option<String> [5..],
        protocol_name: Option<String> [5..],
        assignments: Vec<MemberAssignment>,
    }
    MemberAssignment { member_id: String, assignment: Bytes }
    SyncGroupResponse {
        throttle_time_ms: i32 [1..],
        error_code: ErrorCode,
        protocol_type: Option<String> [5..],
        protocol_name: Option<String> [5..],
        assignment: Bytes,
    }

    HeartbeatRequest { group_id: String, generation_id: i32, member_id: String, group_instance_id: Option<String> [3..] }
    HeartbeatResponse { throttle_time_ms: i32 [1..], error_code: ErrorCode }

    LeaveGroupRequest { group_id: String, member_id: String [..=2], members: Vec<LeavingMember> [3..] }
    LeavingMember { member_id: String, group_instance_id: Option<String>, reason: Option<String> [5..] }
    LeaveGroupResponse { throttle_time_ms: i32 [1..], error_code: ErrorCode, members: Vec<LeaveResult> [3..] }
    LeaveResult { member_id: String, group_instance_id: Option<String>, error_code: ErrorCode }

    OffsetCommitRequest {
        group_id: String,
        generation_id: i32 = -1,
        member_id: String,
        group_instance_id: Option<String> [7..],
        retention_time_ms: i64 [..=4] = -1,
        topics: Vec<Topic<OffsetCommitPartition>>,
    }
    OffsetCommitPartition { index: i32, offset: i64, leader_epoch: i32 [6..] = -1, metadata: Option<String> }
    OffsetCommitResponse { throttle_time_ms: i32 [3..], topics: Vec<Topic<PartitionResult>> }
    PartitionResult { index: i32, error_code: ErrorCode }

    OffsetFetchRequest {
        group_id: String [..=7],
        topics: Option<Vec<Topic<i32>>> [..=7],
        groups: Vec<OffsetFetchGroup> [8..],
        require_stable: bool [7..],
    }
    /// A null list of `topics` selects all offsets of the group.
    OffsetFetchGroup {
        group_id: String,
        member_id: Option<String> [9..],
        member_epoch: i32 [9..] = -1,
        topics: Option<Vec<Topic<i32>>>,
    }
    OffsetFetchResponse {
        throttle_time_ms: i32 [3..],
        topics: Vec<Topic<OffsetFetchResult>> [..=7],
        error_code: ErrorCode [2..=7],
        groups: Vec<GroupOffsets> [8..],
    }
    GroupOffsets { group_id: String, topics: Vec<Topic<OffsetFetchResult>>, error_code: ErrorCode }
    OffsetFetchResult { index: i32, offset: i64 = -1, leader_epoch: i32 [5..] = -1, metadata: String, error_code: ErrorCode }

    OffsetDeleteRequest { group_id: String, topics: Vec<Topic<i32>> }
    OffsetDeleteResponse { error_code: ErrorCode, throttle_time_ms: i32, topics: Vec<Topic<PartitionResult>> }

    ListGroupsRequest { states_filter: Vec<String> [4..], types_filter: Vec<String> [5..] }
    ListGroupsResponse { throttle_time_ms: i32 [1..], error_code: ErrorCode, groups: Vec<ListedGroup> }
    ListedGroup { group_id: String, protocol_type: String, group_state: String [4..], group_type: String [5..] }

    DescribeGroupsRequest { groups: Vec<String>, include_authorized_operations: bool [3..] }
    DescribeGroupsResponse { throttle_time_ms: i32 [1..], groups: Vec<DescribedGroup> }
    DescribedGroup {
        error_code: ErrorCode,
        error_message: Option<String> [6..],
        group_id: String,
        group_state: String,
        protocol_type: String,
        protocol_name: String,
        members: Vec<DescribedMember>,
        authorized_operations: i32 [3..] = i32::MIN,
    }
    DescribedMember {
        member_id: String,
        group_instance_id: Option<String> [4..],
        client_id: String,
        client_host: String,
        metadata: Bytes,
        assignment: Bytes,
    }

    DeleteGroupsRequest { groups: Vec<String> }
    DeleteGroupsResponse { throttle_time_ms: i32, results: Vec<DeleteGroupResult> }
    DeleteGroupResult { group_id: String, error_code: ErrorCode, error_message: Option<String> [3..] }
}
