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
/// Maximum length of a client ID.
pub const CLIENT_ID_BYTES_MAX: usize = 255;
/// The largest payload that travels inline; larger ones go in chunks.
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
/// Maximum number of labels of a topic or subscription.
pub const LABELS_MAX: usize = 64;
/// Maximum total size of the labels of a topic or subscription.
pub const LABELS_BYTES_MAX: usize = 16 * KIB;
/// Maximum number of messages in a pushed batch.
pub const BATCH_MESSAGES_MAX: usize = 1_000;
/// Maximum size of a pushed batch.
pub const BATCH_BYTES_MAX: usize = 4 * MIB;
/// Maximum number of messages that one Pop may request.
pub const POP_MESSAGES_MAX: usize = 1_000;
/// Maximum number of bytes that one Pop may request.
pub const POP_BYTES_MAX: usize = 4 * MIB;
/// Maximum number of messages that one Read may request.
pub const READ_MESSAGES_MAX: usize = 1_000;
/// Maximum number of bytes that one Read may request.
pub const READ_BYTES_MAX: usize = 4 * MIB;
/// Maximum bytes of payloads, keys and attributes in one Pop, Consume or Read response, whatever the request allows.
/// gRPC clients reject responses above 4 MiB by default. The last MiB is for IDs, tokens, expired ranges and framing.
pub const RESPONSE_CONTENT_BYTES_MAX: u64 = 3 * MIB as u64;
/// Maximum number of items on one page of a list call.
pub const PAGE_SIZE_MAX: usize = 1_000;
/// Maximum number of subscriptions on a page that includes their backlog.
pub const PAGE_SIZE_WITH_STATUS_MAX: usize = 100;
/// Maximum length of the ID that a client gives to a seek.
pub const SEEK_ID_BYTES_MAX: usize = 64;
/// Maximum number of delivery tokens in one request.
pub const TOKENS_MAX: usize = 1_000;
/// Maximum total number of entries in the repeated and map fields of one request. It is checked before decoding.
pub const REQUEST_ENTRIES_MAX: usize = 100_000;
/// Maximum number of tokens in a Pop's `ack_tokens` field. It is the most that the preceding response can
/// contain.
pub const POP_ACK_TOKENS_MAX: usize = POP_MESSAGES_MAX + EXPIRED_RANGES_MAX;
/// Length of a producer ID.
pub const PRODUCER_ID_BYTES: usize = 16;
/// The highest valid producer sequence number.
pub const PRODUCER_SEQUENCE_MAX: u64 = (1 << 63) - 1;
/// Timeout of a call whose client sets no deadline.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum timeout of a call.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);
/// A long poll responds this long before the caller's deadline, so that the response arrives in time.
pub const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// Default time that a client has to acknowledge a delivery before it is redelivered.
pub const ACK_DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// Maximum ack deadline.
pub const ACK_DEADLINE_MAX: Duration = Duration::from_secs(600);
/// Minimum ack deadline.
pub const ACK_DEADLINE_MIN: Duration = Duration::from_secs(1);

// Messages between processes.

/// Maximum size of a gRPC message, sent or received. A full batch and its envelope fit.
pub const FRAME_BYTES_MAX: usize = 8 * MIB;
/// HTTP/2 flow control window of one stream.
pub const STREAM_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// HTTP/2 flow control window of one connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// Capacity of a stream's queue, in messages. A full queue applies backpressure to the sender.
pub const STREAM_QUEUE_MAX: usize = 64;
/// A stream between nodes sends a heartbeat after being idle for this long.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum count, position or term accepted from a peer. It leaves headroom so that arithmetic cannot
/// overflow.
pub const PEER_NUMBER_MAX: u64 = 1 << 48;
/// A stream that receives nothing for this long is closed. This is the default and the minimum of
/// `timeouts.failure`.
pub const DEFAULT_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// If a stream breaks after being idle for this long, its peer is probably paused or unreachable, and another
/// one is tried first.
pub const SUSPECT_AFTER: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
/// Maximum number of aliases in one direction of a stream. Beyond it, the oldest alias is reassigned.
pub const ALIASES_MAX: u32 = 1 << 16;
/// Timeout for connecting to another node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

// Connections.
/// The interval between pings on a connection to another node. The connection is closed if a ping is still unanswered
/// after the failure timeout minus this interval.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between a listener's pings. They only remove dead connections, because streams have their own
/// heartbeats.
pub const LISTENER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A listener closes a connection whose ping is unanswered for this long.
pub const LISTENER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// A new connection must send its first bytes within this time, because pings cannot start before that.
pub const LISTENER_FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial backoff before reconnecting to a node.
pub const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff before reconnecting to a node.
pub const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum concurrent HTTP/2 streams on one connection. It exceeds the sum of the listener's call limits, so that long
/// polls cannot block the acks and pushes that share their connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1 << 18;
/// Maximum number of cancelled HTTP/2 streams that one connection tracks. A connection that exceeds it is closed.
pub const STREAM_RESETS_MAX: usize = 16_384;
/// Maximum open connections of one listener. The file descriptor limit is usually reached first.
pub const CONNECTIONS_PER_LISTENER_MAX: u32 = 1 << 17;
/// Default of `clients.calls-max`: short calls of one kind in flight at one listener.
pub const CLIENT_CALLS_MAX: usize = 20_000;
/// Default of `clients.polls-max`: calls that wait for messages at one listener. The planned load is 50,000.
pub const CLIENT_POLLS_MAX: usize = 100_000;
/// Default of `clients.request-bytes-max`.
pub const CLIENT_REQUEST_BYTES_MAX: usize = 256 * MIB;
/// Default of `clients.response-bytes-max`.
pub const CLIENT_RESPONSE_BYTES_MAX: usize = 256 * MIB;
/// Maximum encoded size of an error's message and details. gRPC clients reject more than 8 KiB of metadata by default.
pub const STATUS_BYTES_MAX: usize = 7 * KIB;
/// The delay after which a call that was rejected for overload may be retried.
pub const OVERLOAD_RETRY: Duration = Duration::from_millis(250);
/// Maximum bytes in flight in one direction of one connection of the simulated WAN.
pub const DELAY_LINE_BYTES_MAX: usize = 64 * MIB;

// Cluster.

/// Maximum number of topics in one ordering group.
pub const TOPICS_PER_GROUP_MAX: usize = 1 << 20;
/// Maximum number of buckets in a cluster.
pub const BUCKETS_MAX: u32 = 1 << 16;
/// Maximum number of replaced nodes. The cluster map lists them permanently.
pub const REPLACED_NODES_MAX: usize = 4_096;

// Ordering.

/// The resolution of commit time. Entries within one step share a timestamp, which only the first of them carries.
pub const COMMIT_TIME_STEP: Duration = Duration::from_millis(100);
/// Clocks that differ by no more than this are considered to agree.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
/// A larger jump of the voters' clocks is reported to the operator.
pub const CLOCK_JUMP_MAX: Duration = Duration::from_secs(60);
/// A jump of the voters' clocks that lasts this long is accepted without an operator's confirmation.
pub const CLOCK_JUMP_ACCEPTED_AFTER: Duration = Duration::from_secs(3_600);
/// How often an idle group commits its time. A restart of its voters loses this much retention time, plus the downtime.
pub const TIME_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a dispatcher delivers from memory before it checks with a store which messages have expired.
pub const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of runs per log in one report. The rest is reported once those are ordered.
pub const REPORT_RUNS_PER_LOG_MAX: usize = 4_096;
/// Maximum number of runs in one assignment entry.
pub const ASSIGNMENT_RUNS_MAX: usize = 16_384;
/// Maximum number of proposals that a group's leader has in flight.
pub const ASSIGNMENTS_IN_FLIGHT_MAX: usize = 256;
/// Maximum number of open origin logs in one group. A report or assignment that would exceed it is rejected.
pub const OPEN_LOGS_PER_GROUP_MAX: usize = 1 << 20;
/// Number of event runs that a group retains after they are durable in stores, so that a lagging store can
/// catch up.
pub const EVENT_RUNS_KEPT: usize = 1 << 14;
/// Maximum number of event runs that a group retains. At this limit, the leader stops ordering until stores
/// have made them durable.
pub const EVENT_RUNS_MAX: usize = 1 << 22;
/// Maximum number of event runs in one message to a store. A message always holds at least one entry's
/// events.
pub const EVENTS_MESSAGE_RUNS_MAX: usize = 4_096;
/// Maximum size of the events in one message to a store. A message always holds at least one entry's events.
pub const EVENTS_MESSAGE_BYTES_MAX: usize = MIB;
/// A batch on a session or forwarding stream is full once it reaches this size.
pub const SESSION_BATCH_BYTES_MAX: usize = MIB;
/// Maximum size of one message of a topic listing or an index copy. A message always holds at least one item.
pub const PAGE_BYTES_MAX: usize = MIB;
/// Maximum number of reports queued for one group's leader or on one forwarding stream. Further reports are
/// dropped, and the next digest detects the loss.
pub const FORWARD_QUEUE_MAX: usize = 1_024;
/// Maximum number of times that a report is forwarded from voter to voter.
pub const FORWARD_HOPS_MAX: u32 = 2;
/// The interval between a store's progress reports.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A coordinator assumes an outage if replication of its records to other datacenters makes no progress for
/// this long. After the outage, new records may overtake the backlog.
pub const OVERTAKE_AFTER: Duration = Duration::from_secs(5);
/// Minimum time between two overtaking logs of a bucket. It exists because the end of one outage causes
/// several reconnections.
pub const OVERTAKE_INTERVAL: Duration = Duration::from_secs(30);

// Retention.

/// Default age at which a topic's messages expire.
pub const RETENTION_AGE_DEFAULT: Duration = Duration::from_secs(100 * 24 * 3_600);
/// Minimum retention age of a topic.
pub const RETENTION_AGE_MIN: Duration = Duration::from_secs(1);
/// Maximum retention age of a topic.
pub const RETENTION_AGE_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);
/// Minimum retention size of a topic.
pub const RETENTION_BYTES_MIN: u64 = MIB as u64;
/// Maximum retention size of a topic.
pub const RETENTION_BYTES_MAX: u64 = 1 << 50;
/// Maximum factor by which a topic may extend its retention for unacknowledged messages.
pub const RETAIN_UNTIL_ACKNOWLEDGED_FACTOR_MAX: u32 = 1_000;
/// Maximum number of topics in one trim entry.
pub const TRIM_TOPICS_MAX: usize = 1_024;
/// Maximum number of topics that a leader checks for trimming per second.
pub const TRIM_TOPICS_CHECKED_MAX: usize = 1 << 14;
/// Maximum number of topics for which a leader requests subscription positions at once.
pub const POSITION_QUERIES_MAX: usize = 256;
/// Maximum number of subscriptions whose acknowledgements are committed in one call.
pub const COMMITS_PER_CALL_MAX: usize = 256;
/// Maximum number of changed topics in a store's once-per-second progress report.
pub const PROGRESS_TOPICS_MAX: usize = 512;
/// Number of unchanged topics that each progress report repeats, in rotation.
pub const PROGRESS_TOPICS_REPEATED: usize = 16;

// Producers.

/// Maximum number of disjoint sequence ranges of one producer in one topic. Stores reject a push that would exceed it.
/// The ordering group does not enforce it, because it must accept every stored record.
pub const PRODUCER_RANGES_MAX: usize = 1_024;
/// Maximum number of producers in one topic, enforced by stores. Generated producer IDs may use at most half
/// of it.
pub const PRODUCERS_PER_TOPIC_MAX: usize = 10_000;
/// Maximum number of producers that one store tracks across all topics.
pub const PRODUCERS_PER_STORE_MAX: usize = 1 << 20;
/// Minimum retention time for which a producer is remembered after its last push: 14 days, plus an hour for
/// pushes that are still in flight then.
pub const PRODUCER_KEPT_MIN: Duration = Duration::from_secs(14 * 24 * 3_600 + 3_600);
/// Like [`PRODUCER_KEPT_MIN`], for generated producer IDs. It is longer than any client retries a push.
/// Kafka's `producer.id.expiration.ms` is also one day.
pub const GENERATED_PRODUCER_KEPT_MIN: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of producers that a leader checks for expiry per second.
pub const PRODUCERS_CHECKED_MAX: usize = 4_096;
/// Maximum number of producers that one entry forgets.
pub const PRODUCERS_FORGOTTEN_MAX: usize = 256;
/// Maximum number of event runs that one entry produces. Duplicates split runs, so it exceeds
/// [`ASSIGNMENT_RUNS_MAX`]. The remaining records are left for a later entry.
pub const ENTRY_EVENT_RUNS_MAX: usize = 2 * ASSIGNMENT_RUNS_MAX;

// Push.

/// Maximum concurrent topic lookups of one push server in its own datacenter.
pub const TOPIC_LOOKUPS_MAX: usize = 1_024;
/// Maximum concurrent remote lookups and creations of topics on one push server. They have their own limit
/// because they can hang for as long as a datacenter is partitioned.
pub const TOPIC_CREATIONS_MAX: usize = 1_024;

// Message store.

/// The retry delay for a push that was rejected because the disk is full. It is long because space must be freed first.
pub const DISK_FULL_RETRY: Duration = Duration::from_secs(5);
/// Records whose topic is still unknown after this long are reported to the operator, because the topic's
/// creation may have failed.
pub const UNKNOWN_TOPIC_REPORTED_AFTER: Duration = Duration::from_secs(30);
/// Maximum bytes of pushed records that are queued in one store.
pub const APPEND_QUEUE_BYTES_MAX: usize = 64 * MIB;
/// Maximum size of one write batch of a store.
pub const GROUP_COMMIT_BYTES_MAX: usize = 8 * MIB;
/// Default of `message-store.record-cache-bytes`. `docs/internals/storage.md` explains how to choose a size.
pub const RECENT_RECORDS_BYTES_DEFAULT: usize = 2_304 * MIB;
/// Maximum reads that wait for a message, in one store and on one pop server's stream to a store. Reads that can be
/// answered at once have a separate limit of the same size.
pub const READ_WAITERS_MAX: usize = 100_000;
/// Maximum number of closed logs that a store copies concurrently.
pub const LOGS_COPIED_AT_ONCE: usize = 8;
/// Maximum number of incomplete closed logs that a store lists in one round of copying.
pub const LOGS_COPIED_LISTED: usize = 1_024;
/// How long the copy of a closed log waits for the payloads of earlier records before it skips a trimmed
/// range.
pub const COPIED_PAYLOADS_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum size of one response on a Reads stream, unless a single message is larger.
pub const READ_RESPONSE_BYTES_MAX: u64 = MIB as u64;
/// Maximum bytes of read responses in flight to one pop server. At this limit, the store pauses that server's
/// reads.
pub const READS_IN_FLIGHT_BYTES_MAX: u64 = 8 * MIB as u64;
/// Maximum concurrent disk reads of one Reads stream. The rest of the stream's window stays free for recent
/// messages.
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
/// Maximum number of requested chunks that are not yet durable, across all payloads that a store replicates.
/// It bounds their use of memory and bandwidth.
pub const PAYLOAD_CHUNKS_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of records that wait for their payload in one store. Further records are requested again
/// later.
pub const RECORDS_AWAITING_MAX: usize = 1_024;
/// Maximum number of producers that a push server tracks because their last large message may not have an ID
/// yet.
pub const LARGE_PRODUCERS_MAX: usize = 4_096;
/// Number of chunks that a pop server prefetches for a client.
pub const FETCH_CHUNKS_AHEAD: u32 = 4;
/// HTTP/2 flow control window of a client's stream. It bounds how much of a payload a push server buffers
/// under backpressure.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;

// Delivery.

/// A dispatcher starts a commit after this many deliveries since its last successful commit.
pub const UNCOMMITTED_DELIVERIES_COMMIT_AT: u64 = 500;
/// Maximum number of deliveries since the last successful commit. At this limit, a Pop waits for the commit.
pub const UNCOMMITTED_DELIVERIES_MAX: u64 = 1_000;
/// Maximum distance between the lowest unacknowledged ID and the highest delivered ID.
pub const DELIVERY_WINDOW_MAX: u64 = 20_000;
/// A committed message that is still unreadable locally after this long is read from another store.
pub const READ_THROUGH_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of subscriptions in one position group.
pub const SUBSCRIPTIONS_PER_GROUP_MAX: usize = 1 << 20;
/// Maximum number of disjoint ranges of acknowledged IDs in one subscription.
pub const ACKNOWLEDGED_RANGES_MAX: usize = 20_000;
/// The interval at which the acknowledgements of all subscriptions are committed together, if no caller is
/// waiting for them.
pub const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of messages that a dispatcher prefetches per subscription.
pub const READ_AHEAD_MESSAGES_MAX: u64 = 1_000;
/// Maximum bytes that a dispatcher prefetches per subscription.
pub const READ_AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Maximum bytes that a dispatcher caches per subscription: prefetched messages, and delivered ones that may
/// need redelivery.
pub const CACHED_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of pops that wait on one subscription.
pub const WAITING_POPS_MAX: usize = 1_000;
/// Maximum number of acks that wait on one subscription.
pub const WAITING_ACKS_MAX: usize = 1_000;
/// Maximum number of IDs that a subscription in ack mode IMMEDIATE reserves at once. A dispatcher crash loses
/// at most this many messages.
pub const RESERVED_MAX: u64 = 500;
/// Maximum number of delivery counts stored for one subscription.
pub const DELIVERY_COUNTS_MAX: usize = 20_000;
/// Maximum redelivery delay of a nacked message.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// The highest configurable number of attempts before a message is moved to a dead letter topic.
pub const DEAD_LETTER_ATTEMPTS_MAX: u32 = 1_000;
/// Maximum number of messages that one subscription moves to its dead letter topic concurrently.
pub const DEAD_LETTERS_AT_ONCE: usize = 16;
/// Maximum number of expired ranges in one response.
pub const EXPIRED_RANGES_MAX: usize = 1_000;
/// Maximum number of key shards into which consumers can split a subscription.
pub const KEY_SHARDS_MAX: u32 = 1_024;
/// Maximum unused credit of one Consume stream, in messages.
pub const CREDIT_MESSAGES_MAX: u64 = 100_000;
/// Maximum unused credit of one Consume stream, in bytes.
pub const CREDIT_BYTES_MAX: u64 = 1 << 30;
/// Dispatch moves to a caller's datacenter after this many consecutive pops from outside the dispatcher's
/// datacenter.
pub const DISPATCH_MOVES_AFTER: usize = 8;

// Storage.

/// Maximum bytes queued for one store's disk. Writers apply backpressure far below it. Beyond it the disk counts as
/// failed, because rejecting one batch and accepting the next would leave a gap in a log.
pub const STORAGE_QUEUE_BYTES_MAX: usize = 1024 * MIB;

const _: () = assert!(BATCH_BYTES_MAX > PAYLOAD_INLINE_BYTES_MAX + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX.div_ceil(PAYLOAD_CHUNK_BYTES as u64) <= PAYLOAD_CHUNKS_MAX as u64);
// A record that holds the checksums of all its chunks must fit the inline limit.
const _: () =
    assert!(PAYLOAD_CHUNKS_MAX * 8 + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX < PAYLOAD_INLINE_BYTES_MAX);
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
const _: () = assert!(POP_BYTES_MAX + PAYLOAD_INLINE_BYTES_MAX < FRAME_BYTES_MAX);
// In the worst case, every second ID is acknowledged, both in the window and among an earlier dispatcher's
// deliveries beyond it.
const _: () =
    assert!(ACKNOWLEDGED_RANGES_MAX as u64 > (DELIVERY_WINDOW_MAX + 2 * UNCOMMITTED_DELIVERIES_MAX) / 2);
const _: () = assert!(READ_RESPONSE_BYTES_MAX * DISK_READS_MAX as u64 * 2 <= READS_IN_FLIGHT_BYTES_MAX);
// A slow reader must reach this limit before the HTTP/2 window, so that its responses do not block those of
// other streams.
const _: () = assert!(READS_IN_FLIGHT_BYTES_MAX < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(READ_AHEAD_BYTES_MAX < CACHED_BYTES_MAX);
const _: () = assert!(
    UNCOMMITTED_DELIVERIES_COMMIT_AT < UNCOMMITTED_DELIVERIES_MAX
        && UNCOMMITTED_DELIVERIES_MAX < DELIVERY_WINDOW_MAX
);
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 3 < DEFAULT_FAILURE_TIMEOUT.as_millis());
const _: () = assert!(KEEPALIVE_INTERVAL.as_millis() * 3 < DEFAULT_FAILURE_TIMEOUT.as_millis());
const _: () = assert!((FRAME_BYTES_MAX as u64) < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES);
const _: () = assert!(CLIENT_POLLS_MAX + 5 * CLIENT_CALLS_MAX < STREAMS_PER_CONNECTION_MAX as usize);
const _: () = assert!((BATCH_MESSAGES_MAX + 1) * (ATTRIBUTES_MAX + 1) < REQUEST_ENTRIES_MAX);
const _: () = assert!(APPEND_QUEUE_BYTES_MAX * 4 <= STORAGE_QUEUE_BYTES_MAX);
