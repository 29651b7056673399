//! The size limits, count limits and timeouts that several crates share.
//!
//! A change here rebuilds everything, so a limit that only one crate uses belongs in that crate.
//! Limits on client requests are also documented in the public API.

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
/// The longest time to live (TTL) of a message.
pub const TTL_MAX: Duration = RETENTION_AGE_MAX;
/// Maximum length of a subscription's filter. It also bounds the time that the filter takes per message.
pub const FILTER_BYTES_MAX: usize = 256;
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
/// Maximum number of messages that one Read may request.
pub const READ_MESSAGES_MAX: usize = 1_000;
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
/// Maximum number of ack tokens in one request. Each token identifies one delivery of a message.
pub const TOKENS_MAX: usize = 1_000;
/// Maximum total number of entries in the repeated and map fields of one request. The server counts them before it
/// decodes the request, because decoded entries can take far more memory than encoded ones.
pub const REQUEST_ENTRIES_MAX: usize = 100_000;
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

// Messages between processes.

/// Maximum size of a gRPC message, sent or received. It leaves room for the largest batch of pushed messages and
/// its metadata.
pub const FRAME_BYTES_MAX: usize = 8 * MIB;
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
/// How long a node's background work waits for other work with which it can share a network message or an fsync.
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
/// Timeout for connecting to another node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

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
/// Maximum size of a bearer token. One of Microsoft Entra ID that lists 200 groups has about 12,000 bytes.
pub const TOKEN_BYTES_MAX: usize = 16 * KIB;
/// Maximum size of the headers of a client's HTTP/2 request. They may hold a token, a ticket or the console's cookies.
/// `tune.bufsize` of the edge proxy has the same value.
pub const CLIENT_HEADER_BYTES_MAX: u32 = 32 << 10;
/// Maximum encoded size of an error's message and details. gRPC clients reject more than 8 KiB of metadata by default.
pub const STATUS_BYTES_MAX: usize = 7 * KIB;
/// The delay after which a call that was rejected for overload may be retried.
pub const OVERLOAD_RETRY: Duration = Duration::from_millis(250);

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
/// Maximum fill of a disk, in percent, up to which a change copies buckets to it.
pub const DISK_FILL_PERCENT_MAX: u64 = 90;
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
/// How often a dispatcher asks a store which messages have expired. Between two checks, it may still deliver an
/// expired message that it has cached.
pub const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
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
/// The size in bytes at which a node stops adding store reports or order events to one gRPC message. It applies to
/// the streams between a store and a voter, and between two voters.
pub const SESSION_BATCH_BYTES_MAX: usize = MIB;
/// Maximum size of one page of a paginated transfer between nodes, such as a list of topics or a copy of a store's
/// index. A single entry that exceeds the limit is sent as a page of its own.
pub const PAGE_BYTES_MAX: usize = MIB;
/// The interval at which a store sends a summary of its state, the *progress report*, to each ordering group.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

// Delayed delivery.

/// Maximum number of delayed messages that one Raft entry releases.
pub const RELEASE_ROUND_MESSAGES_MAX: usize = 1_000;
/// Maximum number of a topic's delayed messages that are released and have no message ID yet.
pub const RELEASES_PENDING_MAX: usize = 4_096;
/// A push that waits for its IDs counts as stranded after this time, or after its deadline if that comes first. It then gets
/// no ID behind a write through another store. The time is longer than an election.
pub const STRANDED_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of cutoffs with which an ordering group describes the released messages of one topic.
pub const RELEASE_CUTOFFS_MAX: usize = 16;
/// Maximum number of delayed messages that one call cancels by their IDs.
pub const CANCEL_IDS_MAX: usize = 100;
/// Maximum number of a topic's delayed messages that were cancelled by their IDs, and are not due yet.
pub const CANCELLED_MESSAGES_MAX: usize = 10_000;

// Retention.

/// Default age at which a topic's messages expire.
pub const RETENTION_AGE_DEFAULT: Duration = Duration::from_secs(100 * 24 * 3_600);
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
/// Maximum number of topics whose subscription positions an ordering group's leader queries at the same time. The
/// leader needs the positions to expire messages of topics that keep them until they are acknowledged.
pub const POSITION_QUERIES_MAX: usize = 256;
/// Maximum number of topics, or messages of topics, that one call asks a store to describe.
pub const TOPIC_QUERIES_MAX: usize = 256;
/// Maximum number of subscriptions whose acknowledgements a pop server commits in one call to a position group.
pub const COMMITS_PER_CALL_MAX: usize = 256;

// Producers.

/// Maximum number of separate ranges of sequence numbers that one producer may have used in one topic. Each gap in
/// the numbering adds a range to the deduplication state: 1, 2, 3, 7, 8 is two ranges.
///
/// A store rejects a push that would exceed the limit. The ordering group does not check the limit again, because
/// it cannot reject a record that is already stored.
pub const PRODUCER_RANGES_MAX: usize = 1_024;
/// Maximum number of partitions of one ordering group to which a transaction can write.
pub const TRANSACTION_PARTITIONS_MAX: usize = 8_192;
/// Maximum number of ID ranges that a principal's open transactions have in one ordering group. A batch adds one if it follows
/// another producer's.
pub const TRANSACTION_RANGES_MAX: usize = 1 << 21;
/// The age in milliseconds from which `trunkline status`, the console and the metrics name an open transaction.
pub const TRANSACTION_LONG_MS: u64 = 5_000;
/// The longest time for which one call of a backup can delay the commits of transactions, in milliseconds.
pub const COMMIT_PAUSE_MS_MAX: u32 = 30_000;
/// Maximum length of a transactional ID. Every Raft entry of its transactions contains it.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1_024;
/// Maximum number of producers whose deduplication state one store keeps, across all topics. At the limit, the
/// store rejects pushes with a new producer ID. Automatically generated IDs are already rejected at half the limit.
pub const PRODUCERS_PER_STORE_MAX: u64 = 1 << 22;
/// Like [`PRODUCERS_PER_STORE_MAX`], for the producers of one principal, unless its quota sets another limit. A producer
/// counts once for each partition, so this allows 244 generated IDs that each use 1,024 partitions.
pub const PRODUCERS_PER_PRINCIPAL_DEFAULT: u64 = 500_000;
/// The highest limit on producers that a quota can set. One principal cannot bring a store to half of its limit.
pub const PRODUCERS_PER_PRINCIPAL_MAX: u64 = 1_500_000;
/// How long a producer's deduplication state is kept, at least, after its last push: 14 days, plus an hour for
/// pushes that are still in flight then.
pub const PRODUCER_KEPT_MIN: Duration = Duration::from_secs(14 * 24 * 3_600 + 3_600);
/// How long the deduplication state of a producer is kept, at least, if a client library generated its ID. This is
/// longer than any client retries a push. Kafka's `producer.id.expiration.ms` is also one day.
pub const GENERATED_PRODUCER_KEPT_MIN: Duration = Duration::from_secs(24 * 3_600);

// Push.

/// Maximum number of concurrent topic lookups and creations of one push server that need a Raft quorum.
///
/// These calls can hang for as long as the datacenter is cut off. They are limited separately from
/// `TOPIC_LOOKUPS_MAX`, so that they cannot block the lookups that this datacenter can answer alone.
pub const TOPIC_CREATIONS_MAX: usize = 1_024;

// Message store.

/// Maximum bytes of pushed records that are queued in one store.
pub const APPEND_QUEUE_BYTES_MAX: usize = 64 * MIB;
/// The size in bytes at which a store stops adding writes to a group commit, a set of writes that share one fsync.
pub const GROUP_COMMIT_BYTES_MAX: usize = 8 * MIB;
/// Maximum number of reads that wait for a new message, both in one store and on one stream from a pop server to a
/// store. Reads of messages that already exist are counted separately, against a limit of the same size.
pub const READ_WAITERS_MAX: usize = 100_000;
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

// Large payloads.

/// Maximum number of chunks of one upload that have been sent but are not yet durable.
pub const UPLOAD_CHUNKS_AHEAD: u32 = 4;
/// A payload transfer is aborted after being idle for this long.
pub const PAYLOAD_IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of chunks of large payloads that a store has requested from other stores and not yet written to
/// disk. It bounds the memory and bandwidth that the replication of large payloads uses.
pub const PAYLOAD_CHUNKS_IN_FLIGHT_MAX: usize = 16;
/// HTTP/2 flow control window of a client's stream. It bounds how much of a payload a push server buffers
/// under backpressure.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;

// Delivery.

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
/// Maximum number of messages that a dispatcher prefetches per subscription. The rest of the last batch may be added.
pub const READ_AHEAD_MESSAGES_MAX: u64 = 10_000;
/// Maximum bytes that a dispatcher prefetches per subscription.
pub const READ_AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of Pop calls that wait for messages of one subscription.
pub const WAITING_POPS_MAX: usize = 1_000;
/// Maximum number of delivery attempt counters that one subscription stores. Each counter belongs to one
/// unacknowledged message.
pub const DELIVERY_COUNTS_MAX: usize = 50_000;
/// Maximum number of ranges of IDs in each part of a subscription's history, such as its unacknowledged redrives. The
/// partitions have equal shares.
pub const HISTORY_RANGES_MAX: usize = 5_000;
/// The number of failed attempts after which a message no longer precedes the later messages of other keys.
pub const IN_ORDER_ATTEMPTS_MAX: u32 = 3;
/// Maximum redelivery delay of a nacked message.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum length of the error text of a nack.
pub const NACK_ERROR_BYTES_MAX: usize = KIB;
/// Maximum size of the error texts of one subscription in its position group, and in one commit.
pub const NACK_ERRORS_STORED_BYTES_MAX: usize = 64 * KIB;
/// The size in bytes at which one subscription stops adding to the messages that it moves to its dead letter topic
/// concurrently. A large payload counts as 1 MiB, because it is copied in chunks.
pub const DEAD_LETTER_BYTES_MAX: u64 = 16 << 20;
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

const _: () = assert!(MEMBERSHIP_BYTES_MAX + OFFSETS_BYTES_MAX + PAGE_BYTES_MAX < FRAME_BYTES_MAX);

// Relations between the limits.

const _: () = assert!(BATCH_BYTES_MAX > PAYLOAD_INLINE_BYTES_MAX + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX >= ENCODED_BATCH_BYTES_MAX + 2 * MIB);
const _: () = assert!(FRAME_BYTES_MAX >= BATCH_BYTES_MAX + BATCH_MESSAGES_MAX * KIB);
const _: () = assert!(ACKNOWLEDGED_RANGES_MAX as u64 == UNACKNOWLEDGED_MAX + 1);
const _: () = assert!(DELIVERY_COUNTS_MAX as u64 == UNACKNOWLEDGED_MAX);
const _: () = assert!(READ_RESPONSE_BYTES_MAX * DISK_READS_MAX as u64 * 2 <= READS_IN_FLIGHT_BYTES_MAX);
// A slow reader must reach this limit before the HTTP/2 window, so that its responses do not block those of
// other streams.
const _: () = assert!(READS_IN_FLIGHT_BYTES_MAX < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 3 < DEFAULT_FAILURE_TIMEOUT.as_millis());
const _: () = assert!(STANDBY_INTERVAL.as_millis() < LISTENER_KEEPALIVE_INTERVAL.as_millis());
const _: () = assert!((FRAME_BYTES_MAX as u64) < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES);
const _: () = assert!((BATCH_MESSAGES_MAX + 1) * (ATTRIBUTES_MAX + 1) < REQUEST_ENTRIES_MAX);
// The dead letter of any record fits in a request and in a response, with up to 12 bytes of framing for each entry.
const _: () = assert!(2 * (RECORD_HEADERS_MAX + ATTRIBUTES_MAX) < REQUEST_ENTRIES_MAX);
const _: () = assert!(
    2 * (RECORD_BYTES_MAX + ATTRIBUTES_BYTES_MAX + 12 * RECORD_HEADERS_MAX) as u64
        <= RESPONSE_CONTENT_BYTES_MAX
);
