//! The messages of the groups whose server assigns: consumer groups (KIP-848) and share groups (KIP-932).

use crate::codec::structures;
use crate::{DecodeError, ErrorCode, Field, Reader, Records, Topic, Uuid, Writer};

structures! {
    /// A null field, or a timeout of -1, is unchanged since the previous request.
    ConsumerGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        member_epoch: i32,
        instance_id: Option<String>,
        rack_id: Option<String>,
        rebalance_timeout_ms: i32 = -1,
        subscribed_topic_names: Option<Vec<String>>,
        subscribed_topic_regex: Option<String> [1..],
        server_assignor: Option<String>,
        topic_partitions: Option<Vec<Topic<i32>>>,
    }
    ShareGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        member_epoch: i32,
        rack_id: Option<String>,
        subscribed_topic_names: Option<Vec<String>>,
    }
    /// The response to both kinds of heartbeat.
    GroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        member_id: Option<String>,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<NewAssignment>,
    }
    NewAssignment { topics: Vec<Topic<i32>> }

    ConsumerGroupDescribeRequest { group_ids: Vec<String>, include_authorized_operations: bool }
    ConsumerGroupDescribeResponse { throttle_time_ms: i32, groups: Vec<AssignedGroup<Box<ConsumerMember>>> }
    /// A `member_type` of 0 is classic, and 1 is KIP-848.
    ConsumerMember {
        member_id: String,
        instance_id: Option<String>,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        subscribed_topic_regex: Option<String>,
        assignment: DescribedAssignment,
        target_assignment: DescribedAssignment,
        member_type: i8 [1..] = -1,
    }
    DescribedAssignment { topics: Vec<DescribedPartitions> }
    DescribedPartitions { id: Uuid, name: String, partitions: Vec<i32> }

    ShareGroupDescribeRequest { group_ids: Vec<String>, include_authorized_operations: bool }
    ShareGroupDescribeResponse { throttle_time_ms: i32, groups: Vec<AssignedGroup<ShareMember>> }
    ShareMember {
        member_id: String,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        assignment: DescribedAssignment,
    }

    /// A `session_epoch` of 0 opens the share session, and -1 closes it.
    ShareFetchRequest {
        group_id: String,
        member_id: String,
        session_epoch: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        max_records: i32,
        batch_size: i32,
        acquire_mode: i8 [2..],
        is_renew_ack: bool [2..],
        topics: Vec<Topic<PartitionAcknowledgements>>,
        forgotten_topics: Vec<Topic<i32>>,
    }
    PartitionAcknowledgements { index: i32, batches: Vec<AcknowledgementBatch> }
    /// Has one type for all offsets, or one for each: 0 is a gap, 1 accepts, 2 releases, 3 rejects and 4 renews.
    AcknowledgementBatch { first_offset: i64, last_offset: i64, types: Vec<i8> }
    ShareFetchResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        lock_timeout_ms: i32,
        topics: Vec<Topic<ShareFetchResult>>,
        node_endpoints: Vec<i32>,
    }
    ShareFetchResult {
        index: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        acknowledge_error_code: ErrorCode,
        acknowledge_error_message: Option<String>,
        current_leader: NoLeader,
        records: Records,
        acquired: Vec<AcquiredRecords>,
    }
    NoLeader { id: i32 = -1, epoch: i32 = -1 }
    AcquiredRecords { first_offset: i64, last_offset: i64, delivery_count: i16 }

    ShareAcknowledgeRequest {
        group_id: String,
        member_id: String,
        session_epoch: i32,
        is_renew_ack: bool [2..],
        topics: Vec<Topic<PartitionAcknowledgements>>,
    }
    ShareAcknowledgeResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        lock_timeout_ms: i32 [2..],
        topics: Vec<Topic<ShareAcknowledgeResult>>,
        node_endpoints: Vec<i32>,
    }
    ShareAcknowledgeResult { index: i32, error_code: ErrorCode, error_message: Option<String>, current_leader: NoLeader }

    DescribeShareGroupOffsetsRequest { groups: Vec<ShareOffsetsQuery> }
    /// A null list of `topics` selects all.
    ShareOffsetsQuery { group_id: String, topics: Option<Vec<Topic<i32>>> }
    DescribeShareGroupOffsetsResponse { throttle_time_ms: i32, groups: Vec<ShareGroupOffsets> }
    ShareGroupOffsets { group_id: String, topics: Vec<ShareTopicOffsets>, error_code: ErrorCode, error_message: Option<String> }
    ShareTopicOffsets { name: String, id: Uuid, partitions: Vec<ShareOffset> }
    ShareOffset {
        index: i32,
        start_offset: i64 = -1,
        leader_epoch: i32 = -1,
        lag: i64 [1..] = -1,
        error_code: ErrorCode,
        error_message: Option<String>,
    }

    AlterShareGroupOffsetsRequest { group_id: String, topics: Vec<Topic<NewShareOffset>> }
    NewShareOffset { index: i32, start_offset: i64 }
    AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        topics: Vec<AlteredShareTopic>,
    }
    AlteredShareTopic { name: String, id: Uuid, partitions: Vec<AlteredShareOffset> }
    AlteredShareOffset { index: i32, error_code: ErrorCode, error_message: Option<String> }

    DeleteShareGroupOffsetsRequest { group_id: String, topics: Vec<ShareTopicName> }
    ShareTopicName { name: String }
    DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        topics: Vec<DeletedShareTopic>,
    }
    DeletedShareTopic { name: String, id: Uuid, error_code: ErrorCode, error_message: Option<String> }

    AssignedGroup<M> {
        error_code: ErrorCode,
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: String,
        members: Vec<M>,
        authorized_operations: i32 = i32::MIN,
    }
}

/// A structure that can be null has a marker before it (KIP-893).
impl Field for Option<NewAssignment> {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        (i8::read(reader)? >= 0).then(|| NewAssignment::read(reader)).transpose()
    }

    fn write(&self, writer: &mut Writer) {
        (if self.is_some() { 1_i8 } else { -1 }).write(writer);
        self.iter().for_each(|assignment| assignment.write(writer));
    }
}

/// For a structure that exceeds [`ENTRY_BYTES_MAX`](crate::ENTRY_BYTES_MAX), and occurs only in responses.
impl Field for Box<ConsumerMember> {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        ConsumerMember::read(reader).map(Self::new)
    }

    fn write(&self, writer: &mut Writer) {
        ConsumerMember::write(self, writer);
    }
}
