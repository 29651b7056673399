//! The state that all calls of the service share.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use trunkline_ports::NodeContext;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_types::{ProducerSeq, checksum};
use trunkline_wire::Message as _;
use trunkline_wire::convert::producer_seq;
use trunkline_wire::internal::{ChunkedPayload, RecordBody};
use trunkline_wire::v1::Message;

use crate::admission::Admission;
use crate::coordinator::Coordinators;
use crate::lanes::LargeProducers;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::progress::AppendOutcome;
use crate::replicas;
use crate::topics::{TopicResolver, VoterClient};
use trunkline_types::Receipt;
use trunkline_wire::v1::AckLevel;

/// Maximum number of records whose status is polled from replicas concurrently.
const RECEIPT_POLLS_MAX: usize = 256;

/// The shared state of a push server. The request handlers are its methods. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) host: NodeContext,
    pub(crate) topics: TopicResolver,
    pub(crate) voters: VoterClient,
    pub(crate) coordinators: Coordinators,
    pub(crate) admission: Admission,
    pub(crate) metrics: Metrics,
    pub(crate) options: Arc<Options>,
    pub(crate) lanes: Arc<LargeProducers>,
    /// Limits the concurrent calls of `poll_receipt`.
    receipt_polls: Arc<Semaphore>,
}

/// A message encoded in the form in which stores keep it.
#[derive(Clone, Debug)]
pub(crate) struct EncodedRecord {
    pub(crate) checksum: u64,
    pub(crate) body: Bytes,
    pub(crate) producer_seq: Option<ProducerSeq>,
}

impl Server {
    pub(crate) fn new(
        host: NodeContext,
        admission: Admission,
        coordinators: Coordinators,
        metrics: Metrics,
        options: Options,
    ) -> Self {
        let voters = VoterClient::new(&host);
        let topics = TopicResolver::new(&host, voters.clone(), &options);
        let receipt_polls = Arc::new(Semaphore::new(RECEIPT_POLLS_MAX));
        Self {
            host,
            topics,
            voters,
            coordinators,
            admission,
            metrics,
            options: Arc::new(options),
            lanes: Arc::default(),
            receipt_polls,
        }
    }

    /// Encodes a validated message. It is encoded only once, and its checksum is verified along the path to
    /// the pop server.
    pub(crate) fn encode(&self, message: Message, push_time_ms: u64) -> EncodedRecord {
        self.encode_with(message, None, push_time_ms)
    }

    /// Like [`Self::encode`]. `large` describes a payload that was uploaded to the coordinator in chunks, if
    /// any.
    pub(crate) fn encode_with(
        &self,
        message: Message,
        large: Option<ChunkedPayload>,
        push_time_ms: u64,
    ) -> EncodedRecord {
        let Message { payload, key, attributes, producer_id, producer_sequence } = message;
        let producer_seq =
            producer_seq(&producer_id, producer_sequence).expect("the caller has validated the message");
        let body = RecordBody { payload, key, attributes, push_time_ms, large };
        let body = Bytes::from(body.encode_to_vec());
        EncodedRecord { checksum: checksum(&body), body, producer_seq }
    }

    /// Polls replicas until a stored record reaches `level`, when its coordinator cannot report that. Returns
    /// `None` at the deadline.
    pub(crate) async fn poll_receipt(
        &self,
        receipt: Receipt,
        level: AckLevel,
        deadline: Instant,
    ) -> Option<Vec<AppendOutcome>> {
        let _permit = self.receipt_polls.acquire().await.expect("never closed");
        replicas::poll_until_level(&self.host, &receipt, level, deadline).await
    }
}

/// Caps the caller's deadline at [`DEADLINE_MAX`] from now.
pub(crate) fn cap_deadline(deadline: Instant) -> Instant {
    deadline.min(Instant::now() + DEADLINE_MAX)
}
