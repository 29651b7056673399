//! Settings of a client, its push streams and its consumers.

use std::time::Duration;

use trunkline_api::Status;
use trunkline_api::status::invalid;
use trunkline_api::v1::{AckLevel, Compression, KeyShard};
use trunkline_types::limits::{
    ACK_DEADLINE_MIN, CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX, DEADLINE_DEFAULT, KEY_SHARDS_MAX,
    PAYLOAD_CHUNK_BYTES, PAYLOAD_INLINE_BYTES_MAX,
};

/// Settings that apply to all calls of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The time limit for one call, including all retries. The wait of a long poll is added to it, and the
    /// sum is capped at 60 s.
    pub deadline: Duration,
    /// The interval between latency measurements of each endpoint. Defaults to 3 s.
    pub ping_interval: Duration,
    /// If true, endpoints are preferred in configuration order instead of by latency. Failed endpoints are
    /// still tried last. Defaults to false.
    pub prefer_configured_order: bool,
    /// If true, calls and streams fail without further retries if every endpoint refuses connections or belongs to a
    /// removed datacenter, and none has ever served a call. This suits interactive tools. Defaults to false.
    pub fail_without_server: bool,
    /// If true, the default, a call that exceeds the principal's quota on a rate or on open streams waits for as long as
    /// necessary, and [`Options::deadline`] starts again after each wait. If false, it waits only within the deadline.
    pub wait_for_quota: bool,
    /// If true, the default, messages without a producer ID are assigned one, so that any push can be retried
    /// without creating duplicates.
    pub producers: bool,
    /// The memory in bytes for copies of messages that were acknowledged at `LOCAL` and have no IDs yet. Defaults to 64 MiB.
    /// Each copy counts 512 bytes more than its size, and the pushes in flight can exceed the bound. 0 keeps no copies.
    ///
    /// If their datacenter fails or is cut off, the client resends the copies to another one, in order and before any newer
    /// message of their topic. It does so even while the application is idle.
    ///
    /// At the bound, pushes wait until earlier messages have IDs. If the client can reach only datacenters that are cut off,
    /// or no copy has got an ID for 10 s, they continue without copies, and the client logs a warning. Such messages, and
    /// those without a producer ID, depend on their datacenter. Their topic's pushes stay there for as long as it responds.
    pub resend_bytes_max: u64,
    /// The algorithm with which the client compresses the messages of each push request together. Defaults to none. It
    /// then sends one request for each partition.
    ///
    /// A request is sent uncompressed unless its messages have the same TTL, no delay, and either no producer ID or one
    /// with consecutive sequence numbers. Payloads above 1 MiB are never compressed.
    ///
    /// The server rejects a compressed request as a whole if a message exceeds the topic's size limit. With
    /// [`StreamOptions::reopen`], a stream then sends the request again uncompressed, so that only that message fails.
    pub compression: Compression,
    /// If true, the default, consumers, pops, reads, searches, key lookups and lists of dead letters return each message with
    /// its payload, also above 1 MiB. A page then ends after about 16 MiB of such payloads.
    ///
    /// If false, such a message has an empty payload, and its field `large` is set. Use [`Client::fetch`](crate::Client::fetch)
    /// to download it in chunks. A delayed message is always listed that way, because it cannot be downloaded yet.
    pub download_payloads: bool,
    /// The largest payload, in bytes, that is sent inline. Larger payloads are sent in chunks. Must equal the
    /// servers' limit.
    pub inline_bytes_max: u64,
    /// The size in bytes of every chunk except the last. Must equal the servers' chunk size.
    pub chunk_bytes: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            deadline: DEADLINE_DEFAULT,
            ping_interval: Duration::from_secs(3),
            prefer_configured_order: false,
            fail_without_server: false,
            wait_for_quota: true,
            producers: true,
            resend_bytes_max: 64 << 20,
            compression: Compression::Unspecified,
            download_payloads: true,
            inline_bytes_max: PAYLOAD_INLINE_BYTES_MAX as u64,
            chunk_bytes: PAYLOAD_CHUNK_BYTES,
        }
    }
}

/// Settings of one [`PushStream`](crate::PushStream).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamOptions {
    /// The durability that each message must reach. Defaults to the topic's default level.
    pub level: AckLevel,
    /// The time that a message waits for more messages to join its batch. Zero sends the queued messages
    /// immediately. Defaults to 1 ms.
    pub linger: Duration,
    /// The batch size in bytes at which a batch is sent without lingering. Capped at 2 MiB, so that one more
    /// message still fits in a request. Defaults to 256 KiB.
    pub batch_bytes: usize,
    /// The maximum number of messages without a result. Sending waits while this many are in flight. A batch with more
    /// messages waits until none is. Defaults to 4,096.
    pub window: usize,
    /// Whether to continue on a new stream if the stream fails. Messages without a result are then sent
    /// again; those without a producer ID only if they were certainly not stored. A rate quota only
    /// pauses a stream, so it does not need this option.
    ///
    /// With this option, messages that meet a write conflict in a compacted topic are sent again, in their order.
    ///
    /// A stream also fails when its token expires. With this option, it continues if the token file has a newer token.
    ///
    /// With or without this option, the client [resends](Options::resend_bytes_max) acknowledged messages that have no IDs
    /// before it uses another datacenter. If it has no copies of them, `CUT_OFF` ends the stream.
    ///
    /// Defaults to true. Without it, any transient error ends the stream, and the caller must open a new one.
    pub reopen: bool,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self {
            level: AckLevel::Unspecified,
            linger: Duration::from_millis(1),
            batch_bytes: 256 << 10,
            window: 4_096,
            reopen: true,
        }
    }
}

/// The flow control and deadline settings of a [`Consumer`](crate::Consumer).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumeOptions {
    /// The maximum number of messages that are not yet acked, nacked or released, including prefetched ones.
    /// From 1 to 100,000; defaults to 100. In IMMEDIATE mode, prefetched messages are lost when the
    /// application exits.
    pub messages_max: u32,
    /// The maximum total size in bytes of the messages that are not yet acked, nacked or released. One message may
    /// exceed it. From 1 byte to 1 GiB; defaults to 8 MiB.
    pub bytes_max: u64,
    /// The number of deliveries that the consumer returns in total. This also limits prefetching. Redeliveries count.
    /// `None`, the default, means no limit.
    pub total_max: Option<u64>,
    /// If set, only messages with keys in this key shard are delivered.
    pub key_shard: Option<KeyShard>,
    /// The time for which the consumer keeps extending the ack deadline of a message that the application has not
    /// finished. At least 1 s; defaults to one hour.
    ///
    /// The subscription has a limit with the same name and default, and the shorter one applies. At either limit, the
    /// message is redelivered. An ack still succeeds until another client has received the message.
    pub processing_time_max: Duration,
    /// If true, the default, the consumer returns a message only after the previous one with the same key is acked. A key
    /// then stays in order, however many tasks process messages, and whichever of them fail. This has no effect if the
    /// subscription does not order keys, or has the ack mode IMMEDIATE.
    ///
    /// Set it to false to hold several messages of a key at once, for example to acknowledge them together. They still
    /// arrive in order, but a message that you nack comes again after later ones.
    pub one_per_key: bool,
}

impl ConsumeOptions {
    /// Fails with `INVALID_ARGUMENT` if an option is out of its range.
    pub(crate) fn validate(&self) -> Result<(), Status> {
        let shard = self.key_shard.unwrap_or(KeyShard { index: 0, count: 1 });
        let numbers = [
            ("messages_max", u64::from(self.messages_max), 1..=CREDIT_MESSAGES_MAX),
            ("bytes_max", self.bytes_max, 1..=CREDIT_BYTES_MAX),
            ("key_shard.count", shard.count.into(), 1..=u64::from(KEY_SHARDS_MAX)),
            ("key_shard.index", shard.index.into(), 0..=u64::from(shard.count.saturating_sub(1))),
        ];
        for (field, value, allowed) in numbers {
            if !allowed.contains(&value) {
                let (min, max) = allowed.into_inner();
                return Err(invalid(field, format!("is {value}, {min} to {max} are allowed")));
            }
        }
        if self.processing_time_max < ACK_DEADLINE_MIN {
            return Err(invalid("processing_time_max", format!("must be at least {ACK_DEADLINE_MIN:?}")));
        }
        Ok(())
    }
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self {
            messages_max: 100,
            bytes_max: 8 << 20,
            total_max: None,
            key_shard: None,
            processing_time_max: Duration::from_secs(3_600),
            one_per_key: true,
        }
    }
}
