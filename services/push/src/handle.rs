//! The state that all calls of the service share.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use trunkline_ports::Host;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_types::{Produced, checksum};
use trunkline_wire::Message as _;
use trunkline_wire::convert::produced;
use trunkline_wire::internal::{ChunkedPayload, RecordBody};
use trunkline_wire::v1::Message;

use crate::admission::Admission;
use crate::coordinator::Coordinators;
use crate::lanes::Lanes;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::progress::Outcome;
use crate::replicas;
use crate::topics::{Topics, Voters};
use trunkline_types::Receipt;
use trunkline_wire::v1::AckLevel;

/// Maximum number of records whose status is polled from replicas concurrently.
const FOLLOWED_MAX: usize = 256;

/// The shared state of a push server. The request handlers are its methods. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) host: Host,
    pub(crate) topics: Topics,
    pub(crate) voters: Voters,
    pub(crate) coordinators: Coordinators,
    pub(crate) admission: Admission,
    pub(crate) metrics: Metrics,
    pub(crate) options: Arc<Options>,
    pub(crate) lanes: Arc<Lanes>,
    /// Limits the concurrent calls of `poll_receipt`.
    followed: Arc<Semaphore>,
}

/// A message encoded in the form in which stores keep it.
#[derive(Clone, Debug)]
pub(crate) struct Encoded {
    pub(crate) checksum: u64,
    pub(crate) body: Bytes,
    pub(crate) produced: Option<Produced>,
}

impl Server {
    pub(crate) fn new(
        host: Host,
        admission: Admission,
        coordinators: Coordinators,
        metrics: Metrics,
        options: Options,
    ) -> Self {
        let voters = Voters::new(&host);
        let topics = Topics::new(&host, voters.clone(), &options);
        let followed = Arc::new(Semaphore::new(FOLLOWED_MAX));
        Self {
            host,
            topics,
            voters,
            coordinators,
            admission,
            metrics,
            options: Arc::new(options),
            lanes: Arc::default(),
            followed,
        }
    }

    /// Encodes a validated message. It is encoded only once, and its checksum is verified along the path to
    /// the pop server.
    pub(crate) fn encode(&self, message: Message, push_time_ms: u64) -> Encoded {
        self.encode_with(message, None, push_time_ms)
    }

    /// Like [`Self::encode`]. `large` describes a payload that was uploaded to the coordinator in chunks, if
    /// any.
    pub(crate) fn encode_with(
        &self,
        message: Message,
        large: Option<ChunkedPayload>,
        push_time_ms: u64,
    ) -> Encoded {
        let Message { payload, key, attributes, producer_id, producer_sequence } = message;
        let produced = produced(&producer_id, producer_sequence).expect("the caller has validated the message");
        let body = RecordBody { payload, key, attributes, push_time_ms, large };
        let body = Bytes::from(body.encode_to_vec());
        Encoded { checksum: checksum(&body), body, produced }
    }

    /// Polls replicas until a stored record reaches `level`, when its coordinator cannot report that. Returns
    /// `None` at the deadline.
    pub(crate) async fn follow(
        &self,
        receipt: Receipt,
        level: AckLevel,
        deadline: Instant,
    ) -> Option<Vec<Outcome>> {
        let _turn = self.followed.acquire().await.expect("never closed");
        replicas::follow(&self.host, &receipt, level, deadline).await
    }
}

/// Caps the caller's deadline at [`DEADLINE_MAX`] from now.
pub(crate) fn bounded(deadline: Instant) -> Instant {
    deadline.min(Instant::now() + DEADLINE_MAX)
}
