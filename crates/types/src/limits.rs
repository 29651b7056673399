//! All size limits, count limits and timeouts of the system.
//!
//! Limits that only one service uses are defined here too, so that the assertions at the end of the file can
//! check the relations between them. Limits on client requests are also documented in the public API.

use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

// Client requests.

/// Maximum length of a topic or consumer name.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum number of partitions of a topic. A power of two, because IDs hold the partition in their upper bits.
pub const PARTITIONS_MAX: u32 = 1_024;
/// How long messages without a key go to the same partition, so that they share batches.
pub const KEYLESS_PARTITION_PERIOD_MS: u64 = 16;
/// Maximum length of a client ID.
pub const CLIENT_ID_BYTES_MAX: usize = 255;
/// Maximum size of a payload that is sent inside its message. A larger payload is sent separately, in chunks.
pub const PAYLOAD_INLINE_BYTES_MAX: usize = MIB;
/// Maximum size of a message's payload.
pub const PAYLOAD_BYTES_MAX: u64 = 100_000_000;
/// Size of every chunk of a large payload except the last.
pub const PAYLOAD_CHUNK_BYTES: u32 = 256 << 10;
/// Maximum length of a message key.
pub const KEY_BYTES_MAX: usize = KIB;
/// Maximum number of attributes of a message.
pub const ATTRIBUTES_MAX: usize = 64;
/// Maximum total size of a message's attributes.
pub const ATTRIBUTES_BYTES_MAX: usize = 16 * KIB;
/// Maximum length of a W3C `tracestate` that is passed on. The specification recommends this length.
pub const TRACESTATE_BYTES_MAX: usize = 512;
/// The shortest time to live (TTL) of a message.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// The longest time to live (TTL) of a message.
pub const TTL_MAX: Duration = RETENTION_AGE_MAX;
/// Maximum length of a subscription's filter. It also bounds the time that the filter takes per message.
pub const FILTER_BYTES_MAX: usize = 256;
/// Maximum number of nested parentheses in a filter.
pub const FILTER_DEPTH_MAX: usize = 16;
/// Maximum number of labels of a topic or subscription.
pub const LABELS_MAX: usize = 64;
/// Maximum total size of the labels of a topic.
pub const LABELS_BYTES_MAX: usize = 16 * KIB;
/// Maximum total size of the labels of a subscription.
pub const SUBSCRIPTION_LABELS_BYTES_MAX: usize = 2 * KIB;
/// Maximum encoded size of the options of a subscription. A full page of subscriptions then stays below 4 MiB.
pub const SUBSCRIPTION_OPTIONS_BYTES_MAX: usize = 3 * KIB + 512;
/// Maximum number of messages in a pushed batch.
pub const BATCH_MESSAGES_MAX: usize = 1_000;
/// Maximum size of a pushed batch.
pub const BATCH_BYTES_MAX: usize = 4 * MIB;
/// Maximum number of records in an encoded batch.
pub const ENCODED_BATCH_RECORDS_MAX: u32 = 100_000;
/// Maximum size of an encoded batch that a producer pushes.
pub const ENCODED_BATCH_BYTES_MAX: usize = 5 * MIB;
/// Maximum size of the records of an encoded batch after decompression.
pub const DECOMPRESSED_BYTES_MAX: usize = 16 * MIB;
/// Maximum total size of the key, value and headers of a record in an encoded batch that a producer pushes.
pub const RECORD_BYTES_MAX: usize = PAYLOAD_INLINE_BYTES_MAX + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX;
/// Maximum number of headers of such a record. A native message can have each header twice, also as an attribute, and must
/// fit in one response and in one request of a restore.
pub const RECORD_HEADERS_MAX: usize = 32_768;
/// Maximum number of messages that one Pop may request.
pub const POP_MESSAGES_MAX: usize = 1_000;
/// Maximum number of bytes that one Pop may request.
pub const POP_BYTES_MAX: usize = 4 * MIB;
/// Maximum number of messages that one Read may request.
pub const READ_MESSAGES_MAX: usize = 1_000;
/// The same limit for a Read with `accept_gaps`.
pub const READ_WITH_GAPS_MESSAGES_MAX: usize = 10_000;
/// Maximum number of bytes that one Read may request.
pub const READ_BYTES_MAX: usize = 4 * MIB;
/// Maximum number of partitions in one `ReadBatches` or `FindIds` call.
pub const LOG_PARTITIONS_MAX: usize = 10_000;
/// Maximum bytes of payloads, keys, attributes and headers in one Pop, Consume or Read response, even if the request
/// allows more.
///
/// gRPC clients reject responses above 4 MiB by default. This limit leaves 1 MiB for the response's other fields.
pub const RESPONSE_CONTENT_BYTES_MAX: u64 = 3 * MIB as u64;
/// Maximum number of items on one page of a list call.
pub const PAGE_SIZE_MAX: usize = 1_000;
/// Maximum number of subscriptions on one page of a listing, if the client also requests each subscription's
/// backlog.
pub const PAGE_SIZE_WITH_STATUS_MAX: usize = 100;
/// Maximum length of `seek_id`, the idempotency key that a client can attach to a seek request.
pub const SEEK_ID_BYTES_MAX: usize = 64;
/// Maximum number of ack tokens in one request. Each token identifies one delivery of a message.
pub const TOKENS_MAX: usize = 1_000;
/// Maximum total number of entries in the repeated and map fields of one request. The server counts them before it
/// decodes the request, because decoded entries can take far more memory than encoded ones.
pub const REQUEST_ENTRIES_MAX: usize = 100_000;
/// Maximum number of tokens in a Pop's `ack_tokens` field. It lets a client acknowledge everything in the previous
/// response, which has one token per message and one per range of expired IDs.
pub const POP_ACK_TOKENS_MAX: usize = POP_MESSAGES_MAX + EXPIRED_RANGES_MAX;
/// Length of a producer ID.
pub const PRODUCER_ID_BYTES: usize = 16;
/// The highest valid producer sequence number.
pub const PRODUCER_SEQUENCE_MAX: u64 = (1 << 63) - 1;
/// Timeout of a call whose client sets no deadline.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum timeout of a call.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);
/// A server stops waiting and responds this long before the caller's deadline, so that the response arrives in time.
pub const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// How often a PushStream or a download that waits for a rate quota reports this, so that no timeout ends it.
pub const THROTTLE_NOTICE_INTERVAL: Duration = Duration::from_secs(2);
/// Default time that a client has to acknowledge a delivery before it is redelivered.
pub const ACK_DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// Maximum ack deadline, the time that a client has to acknowledge a delivery before it is redelivered.
pub const ACK_DEADLINE_MAX: Duration = Duration::from_secs(600);
/// Minimum ack deadline, the time that a client has to acknowledge a delivery before it is redelivered.
pub const ACK_DEADLINE_MIN: Duration = Duration::from_secs(1);
/// Default time for which a client can keep one delivery by extending its ack deadline.
pub const PROCESSING_TIME_DEFAULT: Duration = Duration::from_secs(3_600);
/// The highest configurable time for which a client can keep one delivery by extending its ack deadline.
pub const PROCESSING_TIME_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The shortest configurable time after which an idle subscription is deleted.
pub const DELETE_AFTER_IDLE_MIN: Duration = Duration::from_secs(1);
/// The longest configurable time after which an idle subscription is deleted.
pub const DELETE_AFTER_IDLE_MAX: Duration = Duration::from_secs(365 * 86_400);

// Messages between processes.

/// Maximum size of a gRPC message, sent or received. It leaves room for the largest batch of pushed messages and
/// its metadata.
pub const FRAME_BYTES_MAX: usize = 8 * MIB;
/// Maximum size of the data of one message in the Google Cloud Pub/Sub API.
pub const PUBSUB_DATA_BYTES_MAX: u64 = 10_000_000;
/// Maximum size of a gRPC message of the Google Cloud Pub/Sub API. It leaves room for the largest data and attributes.
pub const PUBSUB_FRAME_BYTES_MAX: usize = 10 * MIB;
/// Maximum size of the JSON body of a REST request. It leaves room for the largest gRPC message in base64.
pub const REST_BODY_BYTES_MAX: usize = 14 * MIB;
/// The longest lifetime of a ticket, the credential with which a browser reads one topic.
pub const TICKET_TTL_MAX: Duration = Duration::from_secs(3_600);
/// HTTP/2 flow control window of one stream.
pub const STREAM_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// HTTP/2 flow control window of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// Number of gRPC messages that the send queue of one stream holds. When the queue is full, the sender waits.
pub const STREAM_QUEUE_MAX: usize = 64;
/// A stream between nodes sends a heartbeat after being idle for this long.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How long the state that a Kafka gateway has reported stays valid. Clients leave a silent datacenter after this time.
pub const GATEWAY_STATE_LIFETIME: Duration = Duration::from_secs(3);
/// After a pause of this length, a server rejects the changes that may have waited in it. Our clients wait at least twice as long
/// before they repeat a call elsewhere.
pub const SERVER_PAUSE_MIN: Duration = Duration::from_millis(1_500);
/// The heartbeat interval of a stream between voters that is on standby: it carries nothing now, but is kept open so
/// that a failover does not wait for a connection.
pub const STANDBY_INTERVAL: Duration = Duration::from_secs(8);
/// How long a store's background work waits for other work with which it can share a network message or an fsync.
/// No `LOCAL` push waits for background work.
pub const BACKGROUND_LINGER: Duration = Duration::from_millis(64);
/// The highest number that a node accepts from another node in fields such as counts, log positions and Raft terms.
/// It is far below `u64::MAX`, so that arithmetic on these numbers cannot overflow.
pub const PEER_NUMBER_MAX: u64 = 1 << 48;
/// A stream between nodes is closed if it receives nothing for this long. This is the default and the minimum of
/// the setting `timeouts.failure`.
pub const DEFAULT_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer that has sent nothing on a stream for this long (two heartbeat intervals) is probably paused or
/// unreachable. If the stream then breaks, the node tries a different peer first.
pub const SUSPECT_AFTER: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
/// Maximum number of aliases in one direction of a stream between nodes. An alias is a small number that is sent in
/// place of a long, repeated ID. At the limit, the oldest alias is reassigned.
pub const ALIASES_MAX: u32 = 1 << 16;
/// Timeout for connecting to another node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

// Connections.
/// The interval between HTTP/2 pings on a connection to another node.
///
/// A connection to a silent peer is closed after the time in the setting `timeouts.failure`. That time consists of
/// this interval, until the next ping is sent, and the wait for the ping's response.
///
/// Received data postpones the ping. The interval exceeds [`HEARTBEAT_INTERVAL`], so that a connection whose streams
/// receive heartbeats needs no pings.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(550);
/// The interval between the HTTP/2 pings that a server sends on the connections that it has accepted. The pings
/// only clean up dead connections. Streams detect failures sooner with their own heartbeats.
pub const LISTENER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A listener closes a connection whose ping is unanswered for this long.
pub const LISTENER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// A server closes a new connection that sends nothing for this long. HTTP/2 pings cannot detect such a connection,
/// because they start only after its first bytes.
pub const LISTENER_FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial backoff before reconnecting to a node.
pub const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff before reconnecting to a node.
pub const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum concurrent HTTP/2 streams on one connection. Each gRPC call uses one stream.
///
/// The limit is higher than the number of calls that a server admits by default. Even with the maximum number of
/// long polls, a connection therefore has streams left for acks and pushes.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1 << 18;
/// Maximum number of cancelled HTTP/2 streams (gRPC calls) whose state one connection still holds. The limit is
/// high because a caller that stops or times out cancels hundreds of calls at once, which must not be mistaken for
/// an attack.
pub const STREAM_RESETS_MAX: usize = 16_384;
/// Maximum open connections of one listener. The file descriptor limit is usually reached first.
pub const CONNECTIONS_PER_LISTENER_MAX: u32 = 1 << 17;
/// Default of the setting `clients.calls-max`: the maximum number of concurrent client calls on one listener.
///
/// Four kinds of call each get this many: Push, PushStream, health checks, and all others. Calls that wait for
/// messages are limited by [`CLIENT_POLLS_MAX`] instead. One principal's three quarters exceed the 16,384 pushes that
/// can wait for other datacenters, so that its LOCAL pushes still pass (I7).
pub const CLIENT_CALLS_MAX: usize = 24_000;
/// Default of the setting `clients.polls-max`: the maximum number of concurrent long polls, such as Pop and Read
/// calls, on one listener. It is twice the planned load of 50,000 concurrent long polls.
pub const CLIENT_POLLS_MAX: usize = 100_000;
/// Default of the setting `clients.request-bytes-max`: the maximum total size of the client requests that a server
/// is receiving or processing.
///
/// Four kinds of call each get this much: Push, PushStream, calls that wait for messages (such as Pop), and all
/// other calls.
pub const CLIENT_REQUEST_BYTES_MAX: usize = 256 * MIB;
/// Default of `clients.response-bytes-max`: the maximum total size of the responses to clients that a server has
/// not yet written to a socket.
pub const CLIENT_RESPONSE_BYTES_MAX: usize = 256 * MIB;
/// Maximum encoded size of an error's message and details. gRPC clients reject more than 8 KiB of metadata by default.
pub const STATUS_BYTES_MAX: usize = 7 * KIB;
/// The delay after which a call that was rejected for overload may be retried.
pub const OVERLOAD_RETRY: Duration = Duration::from_millis(250);
/// Maximum bytes that the WAN emulation of `trunkline dev` holds back to add latency, per connection and direction.
pub const DELAY_LINE_BYTES_MAX: usize = 64 * MIB;

// Cluster.

/// The number of ordering groups of a new cluster, unless its map file sets one. It is a result of the capacity plan.
pub const ORDERING_GROUPS_DEFAULT: u16 = 2;
/// The number of position groups of a new cluster, unless its map file sets one. It is a result of the capacity plan.
pub const POSITION_GROUPS_DEFAULT: u16 = 2;
/// Maximum number of topics in one ordering group. Each partition counts as one.
pub const TOPICS_PER_GROUP_MAX: usize = 1 << 20;
/// Maximum number of buckets in a cluster.
pub const BUCKETS_MAX: u32 = 1 << 16;
/// Maximum number of replaced or removed nodes. The cluster map lists them permanently.
pub const REPLACED_NODES_MAX: usize = 4_096;
/// Maximum size of the cluster map during a change, as JSON and without its access policy.
pub const CHANGE_MAP_BYTES_MAX: usize = 1 << 20;
/// Default limit, in bytes per second, on the old records that one store sends to the stores that gain its buckets.
pub const CHANGE_RATE_LIMIT_DEFAULT: u64 = 50_000_000;
/// Maximum number of new records that a store may lack in the buckets that it gains when a change leaves a phase. A store
/// that receives more in one second may lack that many.
pub const CHANGE_LAG_RECORDS_MAX: u64 = 10_000;
/// Maximum fill of a disk, in percent, up to which a change copies buckets to it.
pub const DISK_FILL_PERCENT_MAX: u64 = 90;
/// Maximum number of identity groups in one token. Each costs a lookup in every check of a permission.
pub const IDENTITY_GROUPS_MAX: usize = 200;
/// Maximum number of grants in the access policy. Each permission of one grantee on one name or prefix counts as one.
pub const GRANTS_MAX: usize = 10_000;
/// Maximum number of quotas in the access policy, of principals and of topic prefixes together.
pub const QUOTAS_MAX: usize = 10_000;
/// Maximum number of revoked credentials and principals in the access policy.
pub const REVOCATIONS_MAX: usize = 2_000;
/// The least time for which a revoked credential keeps its own entry after it has expired. It allows for wrong clocks.
pub const REVOCATION_KEPT_AFTER_EXPIRY: Duration = Duration::from_hours(24);
/// Maximum size of the access policy as JSON. With long names, this limit is reached before [`GRANTS_MAX`] and
/// [`QUOTAS_MAX`]. It leaves room for the rest of the cluster map in one Raft entry, and so in one gRPC message.
pub const POLICY_BYTES_MAX: usize = 1_280 * KIB;

// Ordering.

/// The largest change of the voters' wall clocks that an ordering group treats as normal drift and not as a clock
/// jump.
///
/// The leader predicts the wall-clock time: the last time that it accepted, plus the time since then on its
/// monotonic clock. If the voters' clocks differ from the prediction by more than this, they have jumped.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
/// If the wall clocks of an ordering group's voters jump by more than this, the jump is reported to the operator. A
/// larger step of a monotonic clock counts as a jump too.
pub const CLOCK_JUMP_MAX: Duration = Duration::from_secs(60);
/// If the wall clocks of an ordering group's voters jump and keep the new time for this long, the group accepts the
/// new time without an operator's confirmation.
pub const CLOCK_JUMP_ACCEPTED_AFTER: Duration = Duration::from_secs(3_600);
/// How often an idle ordering group saves its *retention clock* in the Raft log. That clock measures the age of
/// messages, to decide when they expire.
///
/// If all voters of the group restart, the clock continues from the last saved value. Messages then expire late, by
/// the downtime plus at most this interval.
pub const TIME_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// How often a dispatcher asks a store which messages have expired. Between two checks, it may still deliver an
/// expired message that it has cached.
pub const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of a store's report of its durable records, per origin log. It is counted in runs: ranges of
/// consecutive records of one topic. Records that do not fit are reported after the earlier ones have got their
/// IDs.
pub const REPORT_RUNS_PER_LOG_MAX: usize = 4_096;
/// Maximum number of runs (consecutive records of one origin log and topic) in one assignment.
pub const ASSIGNMENT_RUNS_MAX: usize = 16_384;
/// Maximum number of Raft proposals that an ordering group's leader has in flight.
pub const ASSIGNMENTS_IN_FLIGHT_MAX: usize = 256;
/// Maximum number of origin logs that one ordering group tracks as open, which means that they may still get more
/// records. A report or assignment that would exceed the limit is rejected.
pub const OPEN_LOGS_PER_GROUP_MAX: usize = 1 << 20;
/// Default size of the recent order events that all ordering groups together keep, so that a lagging store can still
/// fetch them. It is counted in runs: ranges of consecutive records of one origin log and topic. It covers 30 minutes
/// of the planned load.
///
/// Each group gets an equal share, so that a voter's memory does not depend on the number of groups. A group drops
/// events beyond its share, but only once stores in two datacenters have written them to disk.
pub const EVENT_RUNS_KEPT: usize = 1 << 20;
/// Maximum size of the recent order events that an ordering group keeps for stores to fetch. It is counted in runs:
/// ranges of consecutive records of one origin log and topic.
///
/// The group can drop events only after stores have written them to disk. If the stores fall so far behind that
/// this limit is reached, the leader stops assigning IDs until they catch up.
pub const EVENT_RUNS_MAX: usize = 1 << 22;
/// Maximum number of runs (consecutive records of one origin log and topic) in one batch of order events that a
/// voter sends to a store. The events of one Raft entry are never split, even if they exceed the limit.
pub const EVENTS_MESSAGE_RUNS_MAX: usize = 4_096;
/// Maximum size of one batch of order events that a voter sends to a store. The events of one Raft entry are never
/// split, even if they exceed the limit.
pub const EVENTS_MESSAGE_BYTES_MAX: usize = MIB;
/// The size in bytes at which a node stops adding store reports or order events to one gRPC message. It applies to
/// the streams between a store and a voter, and between two voters.
pub const SESSION_BATCH_BYTES_MAX: usize = MIB;
/// Maximum size of one page of a paginated transfer between nodes, such as a list of topics or a copy of a store's
/// index. A single entry that exceeds the limit is sent as a page of its own.
pub const PAGE_BYTES_MAX: usize = MIB;
/// Maximum number of store reports in one queue of a voter. Reports queue there on their way to the leader of their
/// group.
///
/// A full queue drops new reports, which the stores then repeat. A store detects the loss because it periodically
/// sends a checksum of its reports, and the leader compares that with the reports that arrived.
pub const FORWARD_QUEUE_MAX: usize = 1_024;
/// Maximum number of times that a store's report is forwarded from voter to voter on its way to the leader.
pub const FORWARD_HOPS_MAX: u32 = 2;
/// The interval at which a store sends a summary of its state, the *progress report*, to each ordering group.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// If replication to other datacenters makes no progress for this long, a primary treats that as an outage.
/// When the outage ends, it lets new records get their IDs before the backlog of older records, so that new
/// messages are not delayed.
pub const OVERTAKE_AFTER: Duration = Duration::from_secs(5);
/// Minimum time before a primary starts another *overtaking log* for the same bucket.
///
/// An overtaking log is a new origin log that the primary starts when a replica reconnects after an outage. New
/// records go into it, so they can get IDs without waiting until the old log's backlog is replicated. Several
/// replicas reconnect after one outage, and this interval keeps each of them from causing a new log.
pub const OVERTAKE_INTERVAL: Duration = Duration::from_secs(30);

// Delayed delivery.

/// Maximum number of delayed messages that one Raft entry releases.
pub const RELEASE_ROUND_MESSAGES_MAX: usize = 1_000;
/// Maximum number of a topic's delayed messages that are released and have no message ID yet.
pub const RELEASES_PENDING_MAX: usize = 4_096;
/// Maximum number of cutoffs with which an ordering group describes the released messages of one topic.
pub const RELEASE_CUTOFFS_MAX: usize = 16;
/// Maximum number of delayed messages that one call cancels by their IDs.
pub const CANCEL_IDS_MAX: usize = 100;
/// Maximum number of a topic's delayed messages that were cancelled by their IDs, and are not due yet.
pub const CANCELLED_MESSAGES_MAX: usize = 10_000;
/// Maximum number of delayed messages that one store copies to their topics per second.
pub const RELEASE_MESSAGES_PER_SECOND_MAX: u64 = 20_000;
/// Maximum bytes of delayed messages that one store copies to their topics per second, without large payloads.
pub const RELEASE_BYTES_PER_SECOND_MAX: u64 = 32 << 20;

// Retention.

/// Default age at which a topic's messages expire.
pub const RETENTION_AGE_DEFAULT: Duration = Duration::from_secs(100 * 24 * 3_600);
/// The default of the minimum time for which a compacted topic keeps a tombstone.
pub const TOMBSTONE_RETENTION_DEFAULT: Duration = Duration::from_secs(24 * 3_600);
/// The time by which a topic's maximum compaction lag exceeds its minimum one, unless it is set. It bounds how long replaced
/// values stay on disk, at the cost of about one compaction in this time.
pub const COMPACTION_LAG_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The uncompressed size at which a batch of a compacted log ends. Getting one key reads one such batch.
pub const COMPACTED_BATCH_BYTES: usize = 64 << 10;
/// The most IDs from the first to the last message of such a batch. Kafka's offset deltas have 31 bits.
pub const COMPACTED_BATCH_SPAN_MAX: u64 = 1 << 30;
/// The lowest age at which a topic can be configured to expire its messages.
pub const RETENTION_AGE_MIN: Duration = Duration::from_secs(1);
/// The highest age at which a topic can be configured to expire its messages.
pub const RETENTION_AGE_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);
/// The lowest value of a topic's `retention_bytes`, the size above which its oldest messages expire.
pub const RETENTION_BYTES_MIN: u64 = MIB as u64;
/// The highest value of a topic's `retention_bytes`, the size above which its oldest messages expire.
pub const RETENTION_BYTES_MAX: u64 = 1 << 50;
/// Limits how long a topic can be configured to keep unacknowledged messages: at most this many times its normal
/// retention age.
pub const RETAIN_UNTIL_ACKNOWLEDGED_FACTOR_MAX: u32 = 1_000;
/// Maximum number of topics in one *trim*, the Raft entry that expires old messages.
pub const TRIM_TOPICS_MAX: usize = 1_024;
/// Maximum number of topics per second that an ordering group's leader checks for messages to expire.
pub const TRIM_TOPICS_CHECKED_MAX: usize = 1 << 14;
/// Maximum number of topics whose subscription positions an ordering group's leader queries at the same time. The
/// leader needs the positions to expire messages of topics that keep them until they are acknowledged.
pub const POSITION_QUERIES_MAX: usize = 256;
/// Maximum number of topics, or messages of topics, that one call asks a store to describe.
pub const TOPIC_QUERIES_MAX: usize = 256;
/// Maximum number of subscriptions whose acknowledgements a pop server commits in one call to a position group.
pub const COMMITS_PER_CALL_MAX: usize = 256;
/// Maximum number of changed topics in a store's once-per-second progress report to an ordering group.
pub const PROGRESS_TOPICS_MAX: usize = 4_096;
/// Number of unchanged topics that a store includes in its once-per-second progress report to an ordering group.
/// The topics take turns, so the state of each is eventually sent again.
pub const PROGRESS_TOPICS_REPEATED: usize = 16;

// Producers.

/// Maximum number of separate ranges of sequence numbers that one producer may have used in one topic. Each gap in
/// the numbering adds a range to the deduplication state: 1, 2, 3, 7, 8 is two ranges.
///
/// A store rejects a push that would exceed the limit. The ordering group does not check the limit again, because
/// it cannot reject a record that is already stored.
pub const PRODUCER_RANGES_MAX: usize = 1_024;
/// Maximum number of producer IDs that one principal has in one topic. At the limit, stores reject its pushes with a new
/// producer ID. Without authentication, all clients share the limit.
///
/// IDs that a client library generates automatically are already rejected at half the limit. They thus cannot crowd
/// out the IDs that applications choose themselves.
pub const PRODUCERS_PER_TOPIC_MAX: usize = 10_000;
/// Maximum number of producers whose deduplication state one store keeps, across all topics. At the limit, the
/// store rejects pushes with a new producer ID. Automatically generated IDs are already rejected at half the limit.
pub const PRODUCERS_PER_STORE_MAX: u64 = 1 << 22;
/// Like [`PRODUCERS_PER_STORE_MAX`], for the producers of one principal, unless its quota sets another limit. A producer
/// counts once for each partition, so this allows 244 generated IDs that each use 1,024 partitions.
pub const PRODUCERS_PER_PRINCIPAL_DEFAULT: u64 = 500_000;
/// The highest limit on producers that a quota can set. One principal cannot bring a store to half of its limit.
pub const PRODUCERS_PER_PRINCIPAL_MAX: u64 = 1_500_000;
/// The number of producers that a store accepts from each principal, even if others have filled its table.
pub const PRODUCERS_PER_PRINCIPAL_RESERVED: u64 = 100;
/// The number of producers at which a store accepts no more for redrives, except for the first few of each topic. These
/// producers belong to no principal, and could otherwise fill the store's table.
pub const REDRIVE_PRODUCERS_MAX: u64 = 200_000;
/// This many ranges of sequence numbers need about as much memory as a producer, and count as one toward the limits
/// per store and per principal.
pub const RANGES_PER_PRODUCER: usize = 16;
/// Maximum number of ranges of sequence numbers in one `RestoreProducers` request, summed over its producers.
pub const RESTORE_RANGES_MAX: usize = 10_000;
/// How long a producer's deduplication state is kept, at least, after its last push: 14 days, plus an hour for
/// pushes that are still in flight then.
pub const PRODUCER_KEPT_MIN: Duration = Duration::from_secs(14 * 24 * 3_600 + 3_600);
/// How long the deduplication state of a producer is kept, at least, if a client library generated its ID. This is
/// longer than any client retries a push. Kafka's `producer.id.expiration.ms` is also one day.
pub const GENERATED_PRODUCER_KEPT_MIN: Duration = Duration::from_secs(24 * 3_600);
/// The number of a principal's producers in one partition above which idle Kafka producers are forgotten early. Each start
/// of such a producer takes a new ID, and stores reject those at twice this number.
pub const PRODUCERS_PER_TOPIC_CROWDED: usize = PRODUCERS_PER_TOPIC_MAX / 4;
/// Like [`PRODUCERS_PER_TOPIC_CROWDED`], for the sum over the partitions of one ordering group. It is far below
/// [`PRODUCERS_PER_PRINCIPAL_DEFAULT`], because a store has the partitions of several groups.
pub const PRODUCERS_PER_GROUP_CROWDED: usize = 10_000;
/// How long the deduplication state of a Kafka producer is kept, at least, above either of these numbers. By
/// default, Kafka's clients retry a batch for up to five minutes.
pub const KAFKA_PRODUCER_KEPT_MIN: Duration = Duration::from_secs(15 * 60);
/// Maximum number of producers per second that an ordering group's leader checks for expired deduplication state.
pub const PRODUCERS_CHECKED_MAX: usize = 4_096;
/// Maximum number of producers whose expired deduplication state one Raft entry deletes.
pub const PRODUCERS_FORGOTTEN_MAX: usize = 256;
/// Maximum size of the order events that one Raft entry produces. It is counted in runs: ranges of consecutive
/// records of one origin log and topic. Records beyond the limit get their IDs from a later entry.
///
/// The limit is higher than [`ASSIGNMENT_RUNS_MAX`] because duplicates, which get no ID, split runs. For example,
/// if record 3 is a duplicate, the assignment's run 1–5 is split into 1–2 and 4–5.
pub const ENTRY_EVENT_RUNS_MAX: usize = 2 * ASSIGNMENT_RUNS_MAX;

// Push.

/// Maximum number of topic lookups that one push server sends concurrently to nodes of its own datacenter.
pub const TOPIC_LOOKUPS_MAX: usize = 1_024;
/// Maximum number of concurrent topic lookups and creations of one push server that need a Raft quorum.
///
/// These calls can hang for as long as the datacenter is cut off. They are limited separately from
/// [`TOPIC_LOOKUPS_MAX`], so that they cannot block the lookups that this datacenter can answer alone.
pub const TOPIC_CREATIONS_MAX: usize = 1_024;

// Message store.

/// The retry delay for a push that was rejected because the disk is full. It is long because space must be freed first.
pub const DISK_FULL_RETRY: Duration = Duration::from_secs(5);
/// How long stored records may wait for a topic that the ordering group does not know, before the operator is
/// warned. Such records cannot get IDs, and a long wait suggests that the creation of the topic failed.
pub const UNKNOWN_TOPIC_REPORTED_AFTER: Duration = Duration::from_secs(30);
/// Maximum bytes of pushed records that are queued in one store.
pub const APPEND_QUEUE_BYTES_MAX: usize = 64 * MIB;
/// The size in bytes at which a store stops adding writes to a group commit, a set of writes that share one fsync.
pub const GROUP_COMMIT_BYTES_MAX: usize = 8 * MIB;
/// Default of `message-store.record-cache-bytes`, the size of a store's in-memory cache of recent records.
/// `docs/internals/storage.md` explains how to choose a size.
pub const RECENT_RECORDS_BYTES_DEFAULT: usize = 1_152 * MIB;
/// Maximum number of reads that wait for a new message, both in one store and on one stream from a pop server to a
/// store. Reads of messages that already exist are counted separately, against a limit of the same size.
pub const READ_WAITERS_MAX: usize = 100_000;
/// Maximum number of closed origin logs (logs that get no more records) whose missing records a store copies from
/// other replicas at the same time.
pub const LOGS_COPIED_AT_ONCE: usize = 8;
/// Maximum number of incomplete origin logs that a store queues for copying at a time. These logs get no new
/// records, but the store lacks some of their existing ones and fetches them from other replicas.
pub const LOGS_COPIED_LISTED: usize = 1_024;
/// Timeout for a store to skip the expired records of an origin log that it is copying from another replica.
///
/// The skip may have to wait, because the records before the expired ones must first receive their large payloads,
/// which are transferred separately. After the timeout, this attempt to copy the log fails.
pub const COPIED_PAYLOADS_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum size of one response from a store to a pop server's read, unless a single message is larger.
pub const READ_RESPONSE_BYTES_MAX: u64 = MIB as u64;
/// Maximum bytes of read responses in flight to one pop server. At this limit, the store pauses that server's
/// reads.
pub const READS_IN_FLIGHT_BYTES_MAX: u64 = 8 * MIB as u64;
/// Maximum number of disk reads that a store runs concurrently for one pop server's stream.
///
/// Old messages are read from disk, and recent ones from memory. Without this limit, reads of old messages could
/// use up [`READS_IN_FLIGHT_BYTES_MAX`] and delay reads of recent ones.
pub const DISK_READS_MAX: usize = 4;
/// Maximum number of reads that wait for a corrupt record to be fetched from another store. Records are
/// repaired one at a time.
pub const REPAIRS_WAITING_MAX: usize = 16;

// Large payloads.

/// Maximum number of chunks in one payload, regardless of the chunk size.
pub const PAYLOAD_CHUNKS_MAX: usize = 4_096;
/// Maximum concurrent payload uploads to one store. Further uploads are rejected.
pub const UPLOADS_MAX: usize = 32;
/// Maximum number of chunks of one upload that have been sent but are not yet durable.
pub const UPLOAD_CHUNKS_AHEAD: u32 = 4;
/// A payload transfer is aborted after being idle for this long.
pub const PAYLOAD_IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of payloads that one store replicates from others concurrently.
pub const PAYLOADS_REPLICATING_MAX: usize = 4;
/// Maximum number of chunks of large payloads that a store has requested from other stores and not yet written to
/// disk. It bounds the memory and bandwidth that the replication of large payloads uses.
pub const PAYLOAD_CHUNKS_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of replicated records that wait in one store for their large payload, which is transferred
/// separately. The store drops further such records and requests them again later.
pub const RECORDS_AWAITING_MAX: usize = 1_024;
/// Maximum number of producers whose latest large message a push server tracks.
///
/// Large and small messages go to different origin logs, so a later small message could get its ID first. The
/// server tracks the large message to prevent that.
pub const LARGE_PRODUCERS_MAX: usize = 4_096;
/// Number of chunks of a large payload that a pop server prefetches while a client downloads the payload.
pub const FETCH_CHUNKS_AHEAD: u32 = 4;
/// HTTP/2 flow control window of a client's stream. It bounds how much of a payload a push server buffers
/// under backpressure.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;

// Delivery.

/// The number of messages that a dispatcher may always deliver after its last successful commit to its position group.
/// The limit, called the *commit window*, grows with the delivery rate and the duration of a commit. At the limit, a
/// Pop waits for the next commit.
pub const UNCOMMITTED_DELIVERIES_MIN: u64 = 1_000;
/// The largest commit window. A dispatcher that has been replaced delivers at most this many more messages.
pub const UNCOMMITTED_DELIVERIES_MAX: u64 = 25_000;
/// The number of messages that the clients of one subscription may hold: delivered, and within their ack deadlines. At
/// this limit, a dispatcher makes only redeliveries.
pub const HELD_MESSAGES_MAX: u64 = 20_000;
/// Maximum number of unacknowledged messages that a dispatcher has read, however far apart their IDs are. They include
/// held messages, and those that wait for a retry delay, for their key or for a client of their key shard. An expired
/// range counts as one message. At this limit, the dispatcher reads no new messages.
///
/// The ranges and attempt counts of this many messages must fit in one Raft entry.
pub const UNACKNOWLEDGED_MAX: u64 = 50_000;
/// How long a read waits for the local store to receive a message that already has an ID. After this time, the pop
/// server reads the message from another store.
pub const READ_THROUGH_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of subscriptions in one position group.
pub const SUBSCRIPTIONS_PER_GROUP_MAX: usize = 1 << 20;
/// Maximum number of separate ranges of acknowledged IDs in one subscription. Acknowledging out of order creates
/// ranges: the IDs 5, 6 and 9 form the two ranges 5–6 and 9. An unacknowledged message lies between any two ranges.
/// Each partition after the first adds one to the limit.
pub const ACKNOWLEDGED_RANGES_MAX: usize = 50_001;
/// The interval at which a pop server commits the acknowledgements of all its subscriptions together. An
/// acknowledgement is committed sooner if a client is waiting for the commit.
pub const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of messages that a dispatcher prefetches per subscription. The rest of the last batch may be added.
pub const READ_AHEAD_MESSAGES_MAX: u64 = 10_000;
/// Maximum bytes that a dispatcher prefetches per subscription.
pub const READ_AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Maximum bytes that a dispatcher caches per subscription: prefetched messages, and delivered ones that may
/// need redelivery.
pub const CACHED_BYTES_MAX: u64 = 8 << 20;
/// The memory in which a pop server keeps recently decompressed batches for further reads.
pub const DECOMPRESSED_CACHE_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of Pop calls that wait for messages of one subscription.
pub const WAITING_POPS_MAX: usize = 1_000;
/// Maximum number of ack requests of one subscription that wait for their acknowledgements to be committed.
pub const WAITING_ACKS_MAX: usize = 1_000;
/// Maximum number of messages that a dispatcher acknowledges in advance, in the at-most-once ack mode IMMEDIATE.
///
/// In that mode, the dispatcher first commits the acknowledgement of a message and then delivers it. If it crashes
/// in between, the message is never delivered, so one crash loses at most this many messages.
pub const RESERVED_MAX: u64 = 500;
/// Maximum number of delivery attempt counters that one subscription stores. Each counter belongs to one
/// unacknowledged message.
pub const DELIVERY_COUNTS_MAX: usize = 50_000;
/// Maximum number of ranges of IDs in each part of a subscription's history, such as its unacknowledged redrives. The
/// partitions have equal shares.
pub const HISTORY_RANGES_MAX: usize = 5_000;
/// Maximum number of earlier filters that one subscription remembers in each partition.
pub const EARLIER_FILTERS_MAX: usize = 8;
/// Like [`EARLIER_FILTERS_MAX`], for all partitions together. It keeps a restored subscription within one Raft entry.
pub const EARLIER_FILTERS_TOTAL_MAX: usize = 2_048;
/// Maximum number of deleted subscriptions of one topic whose redrives a position group remembers.
pub const DELETED_WITH_REDRIVES_MAX: usize = 16;
/// The number of failed attempts after which a message no longer precedes the later messages of other keys.
pub const IN_ORDER_ATTEMPTS_MAX: u32 = 3;
/// Maximum redelivery delay of a nacked message.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum length of the error text of a nack.
pub const NACK_ERROR_BYTES_MAX: usize = KIB;
/// The memory in which a dispatcher keeps the error texts of unacknowledged messages. The oldest are dropped first.
pub const NACK_ERRORS_BYTES_MAX: usize = 4 * MIB;
/// Maximum size of the error texts of one subscription in its position group, and in one commit.
pub const NACK_ERRORS_STORED_BYTES_MAX: usize = 64 * KIB;
/// The default number of attempts before a message is moved to a dead letter topic.
pub const DEAD_LETTER_ATTEMPTS_DEFAULT: u32 = 5;
/// The highest configurable number of attempts before a message is moved to a dead letter topic.
pub const DEAD_LETTER_ATTEMPTS_MAX: u32 = 1_000;
/// Maximum number of messages that one subscription moves to its dead letter topic concurrently.
pub const DEAD_LETTERS_AT_ONCE: usize = 2_000;
/// The size in bytes at which one subscription stops adding to the messages that it moves to its dead letter topic
/// concurrently. A large payload counts as 1 MiB, because it is copied in chunks.
pub const DEAD_LETTER_BYTES_MAX: u64 = 16 << 20;
/// Like [`DEAD_LETTER_BYTES_MAX`], for all subscriptions of one pop server. The subscriptions of a principal
/// that holds more of it than is free move one message at a time.
pub const DEAD_LETTER_BYTES_PER_SERVER_MAX: u64 = 128 << 20;
/// Maximum length of a webhook's URL, and of the audience of its tokens.
pub const WEBHOOK_URL_BYTES_MAX: usize = KIB;
/// The default number of concurrent requests of one webhook.
pub const WEBHOOK_CONCURRENCY_DEFAULT: u32 = 16;
/// The highest configurable number of concurrent requests of one webhook.
pub const WEBHOOK_CONCURRENCY_MAX: u32 = 1_000;
/// Maximum number of expired ranges in one response. An expired range tells a consumer which message IDs it will
/// never receive, for example because they are beyond retention.
pub const EXPIRED_RANGES_MAX: usize = 1_000;
/// Maximum number of key shards of a subscription. A key shard is a fixed subset of the message keys that one
/// client asks to receive.
pub const KEY_SHARDS_MAX: u32 = 1_024;
/// Maximum number of messages that a client can allow a Consume stream to send ahead (its flow control credit).
pub const CREDIT_MESSAGES_MAX: u64 = 100_000;
/// Maximum number of bytes that a client can allow a Consume stream to send ahead (its flow control credit).
pub const CREDIT_BYTES_MAX: u64 = 1 << 30;
/// After this many consecutive pops from other datacenters, a subscription's dispatcher moves to a pop server in
/// the caller's datacenter.
pub const DISPATCH_MOVES_AFTER: usize = 8;

// Consumer groups.

/// Maximum length of a consumer group's name. It is that of a string in Kafka's protocol.
pub const CONSUMER_GROUP_NAME_BYTES_MAX: usize = 32_767;
/// Maximum number of members of a consumer group, including those that have only received a member ID.
pub const MEMBERS_MAX: usize = 2_000;
/// Maximum counted size of the members of a consumer group, with their metadata and assignments. They are one Raft entry.
pub const MEMBERSHIP_BYTES_MAX: usize = 1_536 * KIB;
/// The bytes that a member, and each of its protocols, counts in addition to its encoding.
pub const MEMBER_OVERHEAD_BYTES: usize = 128;
/// Maximum length of the metadata of a committed offset. It is the default of Kafka's `offset.metadata.max.bytes`.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4 * KIB;
/// Maximum counted size of the offsets of a consumer group. One Raft entry can hold them all.
pub const OFFSETS_BYTES_MAX: usize = 1_536 * KIB;
/// The bytes that an offset counts in addition to its topic name and its metadata.
pub const OFFSET_OVERHEAD_BYTES: usize = 96;
/// The bytes that a consumer group counts in addition to its name, members and offsets.
pub const CONSUMER_GROUP_OVERHEAD_BYTES: usize = KIB;
/// Maximum counted size of the consumer groups in one position group.
pub const CONSUMER_GROUPS_BYTES_MAX: usize = 256 * MIB;
/// Like [`CONSUMER_GROUPS_BYTES_MAX`], for those that one principal has created, while no other has any.
pub const CONSUMER_GROUPS_BYTES_PER_PRINCIPAL_MAX: usize = 32 * MIB;
/// The memory of one pop server for the consumer groups that it coordinates, their waiting calls, and commits in flight.
/// Principals share it.
pub const COORDINATED_BYTES_MAX: usize = 256 * MIB;
/// The shortest session timeout of a member. It is the default of Kafka's `group.min.session.timeout.ms`.
pub const SESSION_TIMEOUT_MIN: Duration = Duration::from_secs(6);
/// The longest session timeout of a member. It is the default of Kafka's `group.max.session.timeout.ms`.
pub const SESSION_TIMEOUT_MAX: Duration = Duration::from_secs(1_800);
/// How long the first rebalance of an empty consumer group waits for another member, after each new one.
pub const INITIAL_REBALANCE_DELAY: Duration = Duration::from_millis(500);
/// A commit of an unchanged offset is written if the offset has not been used for this many hours.
pub const OFFSET_RENEWAL_HOURS: u64 = 24;
/// An offset expires after it has not been used for this many hours. Its last commit is then at least 7 days old, which is the
/// default of Kafka's `offsets.retention.minutes`.
pub const OFFSET_EXPIRY_HOURS: u64 = 7 * 24 + OFFSET_RENEWAL_HOURS;

const _: () = assert!(MEMBERSHIP_BYTES_MAX + OFFSETS_BYTES_MAX + PAGE_BYTES_MAX < FRAME_BYTES_MAX);

// Storage.

/// Maximum bytes of writes that are queued for one store's disk. This is a last resort, because backpressure
/// normally keeps the queue far smaller.
///
/// If a write exceeds the limit, the store treats its disk as failed. Rejecting only that write would be unsafe:
/// later writes could succeed, and the rejected records would be a gap in their origin log.
pub const STORAGE_QUEUE_BYTES_MAX: usize = 1024 * MIB;

const _: () = assert!(BATCH_BYTES_MAX > PAYLOAD_INLINE_BYTES_MAX + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX.div_ceil(PAYLOAD_CHUNK_BYTES as u64) <= PAYLOAD_CHUNKS_MAX as u64);
// A record that holds the checksums of all its chunks must fit the inline limit.
const _: () =
    assert!(PAYLOAD_CHUNKS_MAX * 8 + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX < PAYLOAD_INLINE_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX >= ENCODED_BATCH_BYTES_MAX + 2 * MIB);
const _: () = assert!(FRAME_BYTES_MAX >= BATCH_BYTES_MAX + BATCH_MESSAGES_MAX * KIB);
const _: () = assert!(PAGE_BYTES_MAX + 2 * (LABELS_BYTES_MAX + LABELS_MAX * KIB) < FRAME_BYTES_MAX);
// The events of one entry must fit in a frame, with at most two log IDs and one event run for each of its
// runs.
const _: () = assert!(
    SESSION_BATCH_BYTES_MAX
        + EVENTS_MESSAGE_BYTES_MAX
        + ASSIGNMENT_RUNS_MAX * 192
        + ENTRY_EVENT_RUNS_MAX * 80
        < FRAME_BYTES_MAX
);
// An entry that creates, changes or deletes all partitions of a topic has fewer and smaller events than that.
const _: () = assert!(2 * PARTITIONS_MAX as usize <= ENTRY_EVENT_RUNS_MAX);
const _: () = assert!(PARTITIONS_MAX as usize * (NAME_BYTES_MAX + KIB) <= ASSIGNMENT_RUNS_MAX * 192);
// I11: `ASSIGNMENT_RUNS_MAX` event runs suffice for any batch, even if six primaries have each accepted the most
// ranges of one producer. A range splits a run twice, and each earlier run of the batch can add a range.
const _: () = assert!(2 * 6 * PRODUCER_RANGES_MAX + 3 * BATCH_MESSAGES_MAX < ASSIGNMENT_RUNS_MAX);
const _: () = assert!(POP_BYTES_MAX + PAYLOAD_INLINE_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(ACKNOWLEDGED_RANGES_MAX as u64 == UNACKNOWLEDGED_MAX + 1);
const _: () = assert!(DELIVERY_COUNTS_MAX as u64 == UNACKNOWLEDGED_MAX);
// A new dispatcher must accept the tokens of its predecessor's held messages and unconfirmed deliveries. Only
// skips that were not committed can put them beyond its window, in which case the messages are delivered again.
const _: () = assert!(HELD_MESSAGES_MAX + UNCOMMITTED_DELIVERIES_MAX < UNACKNOWLEDGED_MAX);
const _: () = assert!(READ_RESPONSE_BYTES_MAX * DISK_READS_MAX as u64 * 2 <= READS_IN_FLIGHT_BYTES_MAX);
// A slow reader must reach this limit before the HTTP/2 window, so that its responses do not block those of
// other streams.
const _: () = assert!(READS_IN_FLIGHT_BYTES_MAX < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(PRODUCERS_PER_PRINCIPAL_MAX + REDRIVE_PRODUCERS_MAX < PRODUCERS_PER_STORE_MAX / 2);
const _: () = assert!(READ_AHEAD_BYTES_MAX < CACHED_BYTES_MAX);
const _: () = assert!(UNCOMMITTED_DELIVERIES_MIN < UNCOMMITTED_DELIVERIES_MAX);
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 3 < DEFAULT_FAILURE_TIMEOUT.as_millis());
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() < KEEPALIVE_INTERVAL.as_millis());
const _: () = assert!(STANDBY_INTERVAL.as_millis() < LISTENER_KEEPALIVE_INTERVAL.as_millis());
const _: () = assert!(KEEPALIVE_INTERVAL.as_millis() * 3 < DEFAULT_FAILURE_TIMEOUT.as_millis());
const _: () = assert!((FRAME_BYTES_MAX as u64) < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES);
const _: () = assert!(CLIENT_POLLS_MAX + 5 * CLIENT_CALLS_MAX < STREAMS_PER_CONNECTION_MAX as usize);
const _: () = assert!((BATCH_MESSAGES_MAX + 1) * (ATTRIBUTES_MAX + 1) < REQUEST_ENTRIES_MAX);
// The dead letter of any record fits in a request and in a response, with up to 12 bytes of framing for each entry.
const _: () = assert!(2 * (RECORD_HEADERS_MAX + ATTRIBUTES_MAX) < REQUEST_ENTRIES_MAX);
const _: () = assert!(
    2 * (RECORD_BYTES_MAX + ATTRIBUTES_BYTES_MAX + 12 * RECORD_HEADERS_MAX) as u64
        <= RESPONSE_CONTENT_BYTES_MAX
);
const _: () = assert!(APPEND_QUEUE_BYTES_MAX * 4 <= STORAGE_QUEUE_BYTES_MAX);
