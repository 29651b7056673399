"""The differences from Apache Kafka that the tests allow. Each needs a row under "Differences from Kafka" in docs/reference/kafka.md."""

import dataclasses
import fnmatch
from collections.abc import Callable


@dataclasses.dataclass(frozen=True)
class Difference:
    api: str
    # Words that its row in the reference contains.
    words: str
    # Patterns of the paths of the fields that may differ in any response. Without any, a test asks for it with `differs=NAME`.
    paths: tuple = ()
    # Takes the field's value in Kafka's response and in ours, and the request.
    holds: Callable = lambda kafka, ours, request: True

    def covers(self, api, path, kafka, ours, request):
        return api == self.api and any(fnmatch.fnmatchcase(path, one) for one in self.paths) and self.holds(kafka, ours, request)


def ours_is(*values):
    return lambda kafka, ours, request: ours in values


def both_are(*pairs):
    return lambda kafka, ours, request: (kafka, ours) in pairs


def starts_at_the_offset(kafka, ours, request):
    """Kafka returns the whole batch that has the offset. We return the rest of it, which may be too small to compress."""
    if not (isinstance(kafka, list) and isinstance(ours, list)):
        return False
    [[partition]] = [topic["partitions"] for topic in request["topics"]]
    rest = [record._replace(codec=None) for record in kafka if record.offset >= partition["fetch_offset"]]
    return len(rest) < len(kafka) and rest == [record._replace(codec=None) for record in ours]


ALLOWED = {
    "log start": Difference("Produce", "log start offset", ("*/log_start_offset",), ours_is(-1)),
    "record errors": Difference("Produce", "invalid records", ("*/record_errors", "*/record_errors/*"), ours_is([], "absent")),
    "append time of a retry": Difference("Produce", "append time", ("*/log_append_time_ms",), ours_is(-1)),
    "sequence gap": Difference("Produce", "gap"),
    "old epoch": Difference("Produce", "old epoch"),
    "regrouped retry": Difference("Produce", "more records"),
    "large record": Difference("Produce", "limit a batch"),
    "session ID": Difference("Fetch", "session", ("/session_id",), lambda kafka, ours, request: 0 not in (kafka, ours)),
    "start in a batch": Difference("Fetch", "exactly at the offset", ("*/records",), starts_at_the_offset),
    "epoch of an offset": Difference("ListOffsets", "epoch", ("*/leader_epoch",), ours_is(-1)),
    "deleted record by time": Difference("ListOffsets", "deleted"),
    "epoch of a leader": Difference("Metadata", "epoch", ("*/leader_epoch",), ours_is(-1)),
    "replicas": Difference("Metadata", "replica", ("*/replica_nodes", "*/isr_nodes"), ours_is([0], [0, 1, 2])),
    "automatic creation": Difference("Metadata", "automatically created"),
    "replication factor": Difference("CreateTopics", "replication factor"),
    "defaults of a new topic": Difference(
        "CreateTopics",
        "defaults",
        ("*/replication_factor", "*/value"),
        both_are((1, 3), ("604800000", "8640000000"), ("2147483639", "100000000"), ("-2", "86400000"), ("false", "true")),
    ),
    "partition limit": Difference("CreateTopics", "1,024"),
    "similar names": Difference("CreateTopics", "`.` and `_`"),
    "ID of a deleted topic": Difference("DeleteTopics", "omits", ("*/topic_id",), ours_is(None)),
    "growing a compacted topic": Difference("CreatePartitions", "compacted"),
    "default retention": Difference("DescribeConfigs", "default", ("*/retention.ms/value",), ours_is("8640000000")),
    "default tiering": Difference(
        "DescribeConfigs", "default", ("*/local.retention.ms/value", "*/remote.storage.enable/value"), both_are(("-2", "86400000"), ("false", "true"))
    ),
    "default record limit": Difference("DescribeConfigs", "default", ("*/max.decompressed.message.bytes/value",), ours_is("100000000")),
    "synonyms": Difference("DescribeConfigs", "synonym"),
    "log directory": Difference("DescribeLogDirs", "directory", ("*/log_dir", "*/partition_size", "*/total_bytes", "*/usable_bytes")),
    "static leader": Difference("JoinGroup", "static leader"),
    "missing group": Difference("OffsetCommit", "GROUP_ID_NOT_FOUND", ("*/error_code",), both_are(("GROUP_ID_NOT_FOUND", "ILLEGAL_GENERATION"))),
    "epoch of a commit": Difference("OffsetFetch", "epoch", ("*/committed_leader_epoch",), ours_is(-1)),
    "old assignment": Difference("DescribeGroups", "previous assignment", ("*/member_assignment",), ours_is(b"")),
    "empty group ID": Difference("OffsetCommit", "empty group ID"),
    "refused values": Difference("IncrementalAlterConfigs", "share.renew.acknowledge.enable"),
    # These are the names of observations in test_assigned_groups.py.
    "group with only settings": Difference("ListGroups", "only settings"),
    "settings of a deleted group": Difference("DeleteGroups", "settings"),
    "operations on a group": Difference("ConsumerGroupDescribe", "operations"),
    "commit in an old version": Difference("OffsetCommit", "UNSUPPORTED_VERSION"),
    "offsets for a former member": Difference("OffsetFetch", "member epoch"),
    "member of a missing group": Difference("ConsumerGroupHeartbeat", "UNKNOWN_MEMBER_ID"),
    "heartbeat with the empty group ID": Difference("OffsetCommit", "empty group ID"),
    "incomplete joins": Difference("ConsumerGroupHeartbeat", "INVALID_REQUEST"),
    "rare patterns": Difference("ConsumerGroupHeartbeat", "RE2"),
    "partitions of a second share member": Difference("ShareGroupHeartbeat", "all partitions"),
    "whole batches": Difference("ShareFetch", "whole batches"),
    "fetch of a missing partition": Difference("ShareFetch", "missing partition"),
    "acknowledgement of a missing record": Difference("ShareAcknowledge", "INVALID_RECORD_STATE"),
    "repeated acceptance of the oldest record": Difference("ShareAcknowledge", "repeated"),
    "move beyond the end": Difference("AlterShareGroupOffsets", "OFFSET_OUT_OF_RANGE"),
    "offsets that are deleted twice": Difference("DeleteShareGroupOffsets", "succeeds"),
}
