//! Every bound of the system, in one place. Sizes in bytes, times in milliseconds, unless the name says otherwise.
//!
//! What a client may send stands in the public API's comments too; what only one service uses is still here, so that
//! the relations between bounds can be checked below.

use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

// What a client may send.
pub const NAME_BYTES_MAX: usize = 255;
pub const CLIENT_ID_BYTES_MAX: usize = 255;
/// The largest payload that travels inline; larger ones go in chunks.
pub const PAYLOAD_INLINE_BYTES_MAX: usize = MIB;
pub const PAYLOAD_BYTES_MAX: u64 = 100_000_000;
/// Of every chunk of a payload but the last.
pub const PAYLOAD_CHUNK_BYTES: u32 = 256 << 10;
pub const KEY_BYTES_MAX: usize = KIB;
pub const ATTRIBUTES_MAX: usize = 64;
pub const ATTRIBUTES_BYTES_MAX: usize = 16 * KIB;
pub const LABELS_MAX: usize = 64;
pub const LABELS_BYTES_MAX: usize = 16 * KIB;
pub const BATCH_MESSAGES_MAX: usize = 1_000;
pub const BATCH_BYTES_MAX: usize = 4 * MIB;
pub const POP_MESSAGES_MAX: usize = 1_000;
pub const POP_BYTES_MAX: usize = 4 * MIB;
pub const READ_MESSAGES_MAX: usize = 1_000;
pub const READ_BYTES_MAX: usize = 4 * MIB;
/// Maximum bytes of payloads, keys and attributes in one Pop, Consume or Read response, whatever the request allows.
/// gRPC clients reject responses above 4 MiB by default. The last MiB is for IDs, tokens, expired ranges and framing.
pub const RESPONSE_CONTENT_BYTES_MAX: u64 = 3 * MIB as u64;
pub const PAGE_SIZE_MAX: usize = 1_000;
/// Subscriptions on a page that says how far each is behind.
pub const PAGE_SIZE_WITH_STATUS_MAX: usize = 100;
/// What a client may call a seek.
pub const SEEK_ID_BYTES_MAX: usize = 64;
pub const TOKENS_MAX: usize = 1_000;
/// Maximum total number of entries in the repeated and map fields of one request. It is checked before decoding.
pub const REQUEST_ENTRIES_MAX: usize = 100_000;
/// What a Pop may echo: all that the response before it can hold.
pub const ECHOED_TOKENS_MAX: usize = POP_MESSAGES_MAX + EXPIRED_RANGES_MAX;
pub const PRODUCER_ID_BYTES: usize = 16;
/// The last sequence of a producer.
pub const PRODUCER_SEQUENCE_MAX: u64 = (1 << 63) - 1;
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);
/// A waiting answer leaves this long before the caller's deadline, so that it still arrives.
pub const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
pub const ACK_DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
pub const ACK_DEADLINE_MAX: Duration = Duration::from_secs(600);
pub const ACK_DEADLINE_MIN: Duration = Duration::from_secs(1);

// Messages between processes.
/// The largest gRPC message anyone sends or accepts: a full batch and its envelope.
pub const FRAME_BYTES_MAX: usize = 8 * MIB;
pub const STREAM_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
pub const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// Messages that wait in one stream's queue before its sender waits too.
pub const STREAM_QUEUE_MAX: usize = 64;
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// No count, place or term that a peer may name reaches beyond this: it leaves room to count on without overflow.
pub const PEER_NUMBER_MAX: u64 = 1 << 48;
/// A stream is closed after this much silence. This is the default and the minimum of `timeouts.failure`.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);
/// If a stream breaks after this much silence, its peer is probably paused or unreachable, and another one is tried first.
pub const SUSPECT_AFTER: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
/// Names that have a short number in one direction of one stream; beyond it the next one takes the oldest one's.
pub const SHORT_NUMBERS_MAX: u32 = 1 << 16;
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

// Connections.
/// The interval between pings on a connection to another node. The connection is closed if a ping is still unanswered
/// after the failure timeout minus this interval.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Pings of a listener: it only has to get rid of dead callers, for streams have heartbeats.
pub const LISTENER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
pub const LISTENER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Who has connected says its first bytes within this time: only then is there anyone to ping.
pub const LISTENER_FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
pub const REDIAL_FIRST: Duration = Duration::from_millis(50);
pub const REDIAL_MAX: Duration = Duration::from_secs(1);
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
/// Bytes on their way in one direction of one connection of the simulated WAN.
pub const DELAY_LINE_BYTES_MAX: usize = 64 * MIB;

// Cluster.
pub const TOPICS_PER_GROUP_MAX: usize = 1 << 20;
pub const BUCKETS_MAX: u32 = 1 << 16;
/// Nodes that were replaced, each of which the map remembers for ever.
pub const REPLACED_NODES_MAX: usize = 4_096;

// Ordering.
/// Order time is measured in steps of so much: the entries of one step share it, and only the first carries it.
pub const ORDER_TIME_STEP: Duration = Duration::from_millis(100);
/// Clocks that differ by no more than this are considered to agree.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
/// A larger jump of the voters' clocks is reported to the operator.
pub const CLOCK_JUMP_MAX: Duration = Duration::from_secs(60);
/// A jump of the voters' clocks that lasts this long is accepted without an operator's confirmation.
pub const CLOCK_JUMP_ACCEPTED_AFTER: Duration = Duration::from_secs(3_600);
/// How often an idle group commits its time. A restart of its voters loses this much retention time, plus the downtime.
pub const TIME_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a dispatcher delivers from memory before it asks a store again which messages have expired.
pub const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Runs that one report carries for one log; the rest follows once those are ordered.
pub const REPORT_RUNS_PER_LOG_MAX: usize = 4_096;
pub const ASSIGNMENT_RUNS_MAX: usize = 16_384;
pub const ASSIGNMENTS_IN_FLIGHT_MAX: usize = 256;
/// Open origin logs of one group: a report or assignment that would open more is refused.
pub const OPEN_LOGS_PER_GROUP_MAX: usize = 1 << 20;
/// Facts (runs) that a group's state keeps for stores that were away, beyond what every replica has on disk.
pub const FACT_RUNS_KEPT: usize = 1 << 14;
/// Facts (runs) that a group's state holds at most before its leader stops ordering until stores have them on disk.
pub const FACT_RUNS_MAX: usize = 1 << 22;
/// Facts (runs) in one message to a store, at least one entry's.
pub const FACTS_MESSAGE_RUNS_MAX: usize = 4_096;
/// Bytes of the same, at least one entry's.
pub const FACTS_MESSAGE_BYTES_MAX: usize = MIB;
/// A message of a session or relay stream takes no more words in once it has so many bytes.
pub const WORDS_BYTES_MAX: usize = MIB;
/// Bytes of one message that lists topics, with their labels, or that copies an index: at least one entry.
pub const PAGE_BYTES_MAX: usize = MIB;
/// Reports on their way to one group's leader, or through one relay stream; beyond it they are dropped, which the next
/// digest shows.
pub const RELAY_QUEUE_MAX: usize = 1_024;
/// A voter's word that a frame has gone from voter to voter so often that it goes no further.
pub const RELAY_HOPS_MAX: u32 = 2;
pub const HELD_INTERVAL: Duration = Duration::from_secs(1);
/// Records of one's own that are on disk in no other datacenter for so long, without progress, are an outage: fresh
/// ones may overtake them after it.
pub const OVERTAKE_AFTER: Duration = Duration::from_secs(5);
/// No second overtaking change of a bucket within this time: one outage ends in several contacts.
pub const OVERTAKE_INTERVAL: Duration = Duration::from_secs(30);

// Retention.
pub const RETENTION_AGE_DEFAULT: Duration = Duration::from_secs(100 * 24 * 3_600);
pub const RETENTION_AGE_MIN: Duration = Duration::from_secs(1);
pub const RETENTION_AGE_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);
pub const RETENTION_BYTES_MIN: u64 = MIB as u64;
pub const RETENTION_BYTES_MAX: u64 = 1 << 50;
/// A topic keeps what is not acknowledged at most so many times as long as what is.
pub const RETAIN_UNTIL_ACKNOWLEDGED_TIMES_MAX: u32 = 1_000;
/// Topics of which one entry lets messages go.
pub const TRIM_TOPICS_MAX: usize = 1_024;
/// Topics that a leader looks at in a second.
pub const TRIM_TOPICS_LOOKED_AT: usize = 1 << 14;
/// Topics of which a leader asks at once what their subscriptions have acknowledged.
pub const POSITIONS_ASKED_MAX: usize = 256;
/// Subscriptions whose acknowledgements one call commits.
pub const COMMITS_PER_CALL_MAX: usize = 256;
/// Topics of which a store says in a second what it has of them: those that have changed, and of the others so many,
/// in turn.
pub const HELD_TOPICS_MAX: usize = 512;
pub const HELD_TOPICS_AGAIN: usize = 16;

// Producers.
/// Ranges of sequences that one producer is remembered by in one topic. Stores refuse what would be one more; the group
/// takes what is stored nevertheless.
pub const PRODUCER_RANGES_MAX: usize = 1_024;
/// Producers that are known in one topic; as above. Those that clients drew for themselves take half of the room at most.
pub const PRODUCERS_PER_TOPIC_MAX: usize = 10_000;
/// Producers that one store knows, of all topics; as above.
pub const PRODUCERS_PER_STORE_MAX: usize = 1 << 20;
/// A producer is known for so long after its last push at least, by retention time: 14 days, and an hour for what is on its
/// way when they are over.
pub const PRODUCER_KEPT_MIN: Duration = Duration::from_secs(14 * 24 * 3_600 + 3_600);
/// The same of one that a client drew for itself: longer than any client goes on with one push. (Kafka forgets idempotent
/// producers after a day, too: `producer.id.expiration.ms`.)
pub const PRODUCER_DRAWN_KEPT_MIN: Duration = Duration::from_secs(24 * 3_600);
/// Producers that a leader looks at in a second for whether they may be forgotten.
pub const PRODUCERS_LOOKED_AT_MAX: usize = 4_096;
/// Producers that one entry forgets.
pub const PRODUCERS_FORGOTTEN_MAX: usize = 256;
/// Runs that one entry comes to at most: duplicates among them split what was one. What lies beyond is for the next.
pub const ENTRY_FACT_RUNS_MAX: usize = 2 * ASSIGNMENT_RUNS_MAX;

// Push.
/// Names that one push server looks up nearby at the same time.
pub const TOPIC_LOOKUPS_MAX: usize = 1_024;
/// Names that nobody nearby knows, which voters elsewhere are asked about or are to create: these may hang as long as
/// a datacenter is cut off.
pub const TOPIC_CREATIONS_MAX: usize = 1_024;

// Message store.
/// After which a push that a full disk refused may try again: someone must make room first.
pub const DISK_FULL_RETRY: Duration = Duration::from_secs(5);
/// Records whose topic is not known after so long are told to the operator: its creation may have failed.
pub const UNKNOWN_TOPIC_TOLD_AFTER: Duration = Duration::from_secs(30);
pub const APPEND_QUEUE_BYTES_MAX: usize = 64 * MIB;
pub const GROUP_COMMIT_BYTES_MAX: usize = 8 * MIB;
/// Default of `message-store.recent-records-bytes`. `docs/old-messages.md` explains how to choose a size.
pub const RECENT_RECORDS_BYTES_DEFAULT: usize = 2_304 * MIB;
/// Maximum reads that wait for a message, in one store and on one pop server's stream to a store. Reads that can be
/// answered at once have a separate limit of the same size.
pub const READ_WAITERS_MAX: usize = 100_000;
/// Closed logs that a store copies at the same time, and that it looks up for that before it looks again.
pub const LOGS_COPIED_AT_ONCE: usize = 8;
pub const LOGS_COPIED_LISTED: usize = 1_024;
/// How long the copy of a closed log waits, at records that are gone, for the payloads of those before them.
pub const COPIED_PAYLOADS_WAIT_MAX: Duration = Duration::from_secs(10);
/// What one answer of a Reads stream carries, unless a single message is larger.
pub const READ_ANSWER_BYTES_MAX: u64 = MIB as u64;
/// Answers on their way to one pop server: beyond it a store answers that one no more until it has taken some.
pub const READS_UNDER_WAY_BYTES_MAX: u64 = 8 * MIB as u64;
/// Reads of one Reads stream that are at the disk at a time: what is fresh has the rest of its window.
pub const READS_AT_DISK_MAX: usize = 4;
/// Reads that wait until a record is fetched anew from another store. One record is, at a time.
pub const REPAIRS_WAITING_MAX: usize = 16;

// Large payloads.
/// Chunks of one payload, of whatever size.
pub const PAYLOAD_CHUNKS_MAX: usize = 4_096;
/// Payloads that push servers bring to one store at a time; beyond it they are refused.
pub const UPLOADS_MAX: usize = 32;
/// Chunks of one upload that are sent and not on disk.
pub const UPLOAD_CHUNKS_AHEAD: u32 = 4;
/// A payload of which nothing more comes for so long is given up.
pub const PAYLOAD_IDLE_MAX: Duration = Duration::from_secs(10);
/// Payloads that one store takes from others at a time.
pub const PAYLOADS_FOLLOWED_MAX: usize = 4;
/// Chunks of all of them that are asked for and not on disk: what bounds their memory and their share of a link.
pub const PAYLOAD_CHUNKS_ASKED_MAX: usize = 16;
/// Records that wait for their payload at one store; beyond it they are asked for again later.
pub const RECORDS_AWAITING_MAX: usize = 1_024;
/// Producers of whose last large message a push server does not know that it has its ID.
pub const LARGE_PRODUCERS_MAX: usize = 4_096;
/// Chunks that a pop server asks for ahead of its client.
pub const FETCH_CHUNKS_AHEAD: u32 = 4;
/// Bytes that a client may send ahead in one stream: what a push server holds of a payload that it cannot pass on.
pub const CLIENT_STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;

// Delivery.
/// From so many handed out since its last successful commit, a dispatcher commits what it has.
pub const HANDED_OUT_COMMIT_AT: u64 = 500;
/// At so many, a Pop waits for that commit.
pub const HANDED_OUT_MAX: u64 = 1_000;
/// The most IDs between the lowest unacknowledged and the highest delivered.
pub const DELIVERY_WINDOW_MAX: u64 = 20_000;
/// A committed ID that stays unreadable here for so long is read from another store.
pub const READ_THROUGH_AFTER: Duration = Duration::from_millis(200);
pub const SUBSCRIPTIONS_PER_GROUP_MAX: usize = 1 << 20;
/// Ranges of acknowledged IDs that one subscription is remembered by.
pub const ACKNOWLEDGED_RANGES_MAX: usize = 20_000;
/// Acknowledgements that nobody waits for are committed at common ticks, so far apart: those of all subscriptions together.
pub const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// What a dispatcher reads ahead of its clients, per subscription.
pub const READ_AHEAD_MESSAGES_MAX: u64 = 1_000;
pub const READ_AHEAD_BYTES_MAX: u64 = 4 << 20;
/// What a dispatcher keeps in memory per subscription: read ahead, and delivered in case it must come again.
pub const HELD_BYTES_MAX: u64 = 8 << 20;
/// Pops and acks that wait at one subscription.
pub const WAITING_POPS_MAX: usize = 1_000;
pub const WAITING_ACKS_MAX: usize = 1_000;
/// IDs that one subscription of ack mode IMMEDIATE reserves at once: what a dispatcher that dies takes with it.
pub const RESERVED_MAX: u64 = 500;
/// Delivery counts that one subscription is remembered by.
pub const DELIVERY_COUNTS_MAX: usize = 20_000;
/// A message that was given back comes again after so long at most.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Attempts after which a message may be moved to a dead letter topic.
pub const DEAD_LETTER_ATTEMPTS_MAX: u32 = 1_000;
/// Messages that one subscription moves to its dead letter topic at once.
pub const DEAD_LETTERS_AT_ONCE: usize = 16;
/// Ranges of expired IDs in one answer.
pub const EXPIRED_RANGES_MAX: usize = 1_000;
/// Members among whom keys can be shared out.
pub const MEMBERS_MAX: u32 = 1_024;
/// What one Consume stream may have asked for and not got yet.
pub const CREDIT_MESSAGES_MAX: u64 = 100_000;
pub const CREDIT_BYTES_MAX: u64 = 1 << 30;
/// Dispatch moves to a caller's datacenter when its own has had none of so many pops.
pub const DISPATCH_MOVES_AFTER: usize = 8;

// Storage.
/// What waits for one store's disk at most. Those who write bound themselves far below it; beyond it the disk counts
/// as failed, because refusing one batch and taking the next would leave a hole in someone's log.
pub const STORAGE_QUEUE_BYTES_MAX: usize = 1024 * MIB;

const _: () = assert!(BATCH_BYTES_MAX > PAYLOAD_INLINE_BYTES_MAX + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX.div_ceil(PAYLOAD_CHUNK_BYTES as u64) <= PAYLOAD_CHUNKS_MAX as u64);
// A record with the checksums of all its chunks is a small one.
const _: () =
    assert!(PAYLOAD_CHUNKS_MAX * 8 + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX < PAYLOAD_INLINE_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX >= BATCH_BYTES_MAX + BATCH_MESSAGES_MAX * KIB);
const _: () = assert!(PAGE_BYTES_MAX + 2 * (LABELS_BYTES_MAX + LABELS_MAX * KIB) < FRAME_BYTES_MAX);
// Facts of one entry, at most two log names and a run for each of its runs, still fit.
const _: () = assert!(
    WORDS_BYTES_MAX + FACTS_MESSAGE_BYTES_MAX + ASSIGNMENT_RUNS_MAX * 192 + ENTRY_FACT_RUNS_MAX * 80
        < FRAME_BYTES_MAX
);
const _: () = assert!(POP_BYTES_MAX + PAYLOAD_INLINE_BYTES_MAX < FRAME_BYTES_MAX);
// One in two of a window and of what an earlier dispatcher handed out beyond it may be acknowledged.
const _: () = assert!(ACKNOWLEDGED_RANGES_MAX as u64 > (DELIVERY_WINDOW_MAX + 2 * HANDED_OUT_MAX) / 2);
const _: () = assert!(READ_ANSWER_BYTES_MAX * READS_AT_DISK_MAX as u64 * 2 <= READS_UNDER_WAY_BYTES_MAX);
// So that it is the window that a slow reader runs into, and no other stream's answers wait behind its own.
const _: () = assert!(READS_UNDER_WAY_BYTES_MAX < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(READ_AHEAD_BYTES_MAX < HELD_BYTES_MAX);
const _: () = assert!(HANDED_OUT_COMMIT_AT < HANDED_OUT_MAX && HANDED_OUT_MAX < DELIVERY_WINDOW_MAX);
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 3 < SILENCE_MAX.as_millis());
const _: () = assert!(KEEPALIVE_INTERVAL.as_millis() * 3 < SILENCE_MAX.as_millis());
const _: () = assert!((FRAME_BYTES_MAX as u64) < STREAM_WINDOW_BYTES as u64);
const _: () = assert!(STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES);
const _: () = assert!(CLIENT_POLLS_MAX + 5 * CLIENT_CALLS_MAX < STREAMS_PER_CONNECTION_MAX as usize);
const _: () = assert!((BATCH_MESSAGES_MAX + 1) * (ATTRIBUTES_MAX + 1) < REQUEST_ENTRIES_MAX);
const _: () = assert!(APPEND_QUEUE_BYTES_MAX * 4 <= STORAGE_QUEUE_BYTES_MAX);
