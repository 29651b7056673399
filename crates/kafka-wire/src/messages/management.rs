//! The messages for ACLs, reassignments and elections.

use crate::codec::structures;
use crate::{ErrorCode, Topic};

/// The request has the same fields as a filter of `DeleteAcls`.
pub type DescribeAclsRequest = AclFilter;

structures! {
    /// A missing string, and the code 1, match every value.
    AclFilter {
        resource_type: i8,
        resource_name: Option<String>,
        pattern_type: i8,
        principal: Option<String>,
        host: Option<String>,
        operation: i8,
        permission_type: i8,
    }
    DescribeAclsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        resources: Vec<ResourceAcls>,
    }
    ResourceAcls { resource_type: i8, resource_name: String, pattern_type: i8, acls: Vec<AclEntry> }
    AclEntry { principal: String, host: String, operation: i8, permission_type: i8 }

    CreateAclsRequest { creations: Vec<NewAcl> }
    NewAcl {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }
    CreateAclsResponse { throttle_time_ms: i32, results: Vec<CreateAclResult> }
    CreateAclResult { error_code: ErrorCode, error_message: Option<String> }

    DeleteAclsRequest { filters: Vec<AclFilter> }
    DeleteAclsResponse { throttle_time_ms: i32, results: Vec<AclFilterResult> }
    AclFilterResult { error_code: ErrorCode, error_message: Option<String>, acls: Vec<DeletedAcl> }
    DeletedAcl {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    /// An `election_type` of 0 asks for the first replica, and 1 for any replica if there is no leader.
    ElectLeadersRequest { election_type: i8 [1..], topics: Option<Vec<Topic<i32>>>, timeout_ms: i32 }
    ElectLeadersResponse { throttle_time_ms: i32, error_code: ErrorCode [1..], topics: Vec<Topic<PartitionOutcome>> }
    PartitionOutcome { index: i32, error_code: ErrorCode, error_message: Option<String> }

    AlterPartitionReassignmentsRequest {
        timeout_ms: i32,
        allow_replication_factor_change: bool [1..] = true,
        topics: Vec<Topic<Reassignment>>,
    }
    /// Without `replicas`, it cancels a reassignment.
    Reassignment { index: i32, replicas: Option<Vec<i32>> }
    AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        allow_replication_factor_change: bool [1..] = true,
        error_code: ErrorCode,
        error_message: Option<String>,
        topics: Vec<Topic<PartitionOutcome>>,
    }

    ListPartitionReassignmentsRequest { timeout_ms: i32, topics: Option<Vec<Topic<i32>>> }
    ListPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        topics: Vec<Topic<OngoingReassignment>>,
    }
    OngoingReassignment { index: i32, replicas: Vec<i32>, adding_replicas: Vec<i32>, removing_replicas: Vec<i32> }
}
