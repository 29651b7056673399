//! Applies the acks, nacks, releases and deadline extensions of a Consume request, and reports the result per
//! token.
//!
//! A stream passes acks to the dispatcher at most once per batching tick, unless a batch is full. A client that sends
//! many small requests therefore causes few calls, commits and responses.
//!
//! Unlike other batching, this also applies while the server is not busy. A batch stays in flight until its commit,
//! and the stream stops reading requests at [`BATCHES_MAX`] batches. With a batch per request and a commit of 300 ms,
//! a stream would be limited to about 100 requests per second, which is too few to make the server busy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};
use trunkline_api::status::{from_message, to_message};
use trunkline_api::{Status, v1};
use trunkline_delivery::token::{self, Token};
use trunkline_ports::Batching;
use trunkline_types::limits::TOKENS_MAX;

use crate::calls::decoded::AckOp;
use crate::calls::validate;
use crate::consuming::{DeliveryHandler, Subscriber};
use crate::error::{PopError, by_token, invalid};

/// Timeout of one ack batch. After it, the batch's tokens are reported as failed.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of batches in flight before the stream stops reading requests. With one batch per tick of 16 ms, this
/// covers a commit of 500 ms.
const BATCHES_MAX: usize = 32;

type AckFuture = BoxFuture<'static, AckResults>;

/// The per-token results of one batch.
#[derive(Debug, Default)]
pub(super) struct AckResults {
    /// The tokens whose acknowledgement succeeded. Successful nacks, releases and extensions are not
    /// reported.
    pub(super) acked: Vec<Bytes>,
    pub(super) errors: Vec<v1::ConsumeError>,
}

/// The operations of one stream that have no result yet.
pub(super) struct PendingAcks {
    deliveries: Arc<DeliveryHandler>,
    /// `None` if the stream has no subscription.
    subscriber: Option<Arc<Subscriber>>,
    batching: Batching,
    /// The acks that wait for `next_batch_at`. At most [`TOKENS_MAX`].
    queued: TokenBatch,
    /// The first tick after the start of the last batch of acks.
    next_batch_at: Instant,
    in_flight: FuturesUnordered<AckFuture>,
}

impl PendingAcks {
    pub(super) fn new(
        deliveries: Arc<DeliveryHandler>,
        subscriber: Option<Arc<Subscriber>>,
        batching: Batching,
    ) -> Self {
        let (queued, in_flight) = (TokenBatch::default(), FuturesUnordered::new());
        Self { deliveries, subscriber, batching, queued, next_batch_at: Instant::now(), in_flight }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty()
    }

    /// Returns whether the stream may read another request.
    pub(super) fn has_capacity(&self) -> bool {
        self.in_flight.len() < BATCHES_MAX
    }

    /// Starts or queues the operations in `request`.
    pub(super) fn add(&mut self, request: v1::ConsumeRequest) -> Result<(), PopError> {
        let only_acks =
            request.nacks.is_empty() && request.releases.is_empty() && request.extensions.is_empty();
        if only_acks && request.acks.is_empty() {
            return Ok(());
        }
        if self.subscriber.is_none() {
            return Err(invalid("acks", "have no meaning without a consumer"));
        }
        let acks = TokenBatch::new("acks", request.acks.into_iter().map(|token| (token, Ok(None))))?;
        let nacks = request.nacks.into_iter();
        let nacks = nacks.map(|nack| (nack.token, validate::delay_ms("nacks.delay", nack.delay)));
        let nacks = TokenBatch::new("nacks", nacks)?;
        let releases = request.releases.into_iter().map(|token| (token, Ok(None)));
        let releases = TokenBatch::new("releases", releases)?;
        let extensions = request.extensions.into_iter().map(|extension| {
            (extension.token, validate::extension_ms("extensions.deadline", extension.deadline))
        });
        let extensions = TokenBatch::new("extensions", extensions)?;

        if self.queued.len() + acks.len() > TOKENS_MAX {
            self.start_queued();
        }
        self.queued.append(acks);
        // Other operations must not overtake earlier acks.
        if !only_acks || self.queued.len() == TOKENS_MAX || self.next_batch_at <= Instant::now() {
            self.start_queued();
        }
        self.start(nacks, AckOp::Nack, false);
        self.start(releases, |tokens| AckOp::Release(without_durations(tokens)), false);
        self.start(extensions, AckOp::Extend, false);
        Ok(())
    }

    /// Waits for the results of a batch. Stays pending while there is none. Cancel safe.
    pub(super) async fn next(&mut self) -> AckResults {
        loop {
            let due = self.next_batch_at;
            tokio::select! {
                biased;
                Some(results) = self.in_flight.next() => return results,
                () = async { sleep_until(due).await }, if !self.queued.is_empty() => self.start_queued(),
                else => std::future::pending::<()>().await,
            }
        }
    }

    fn start_queued(&mut self) {
        if !self.queued.is_empty() {
            self.next_batch_at = self.batching.next_tick(Instant::now());
            let acks = std::mem::take(&mut self.queued);
            self.start(acks, |tokens| AckOp::Ack(without_durations(tokens)), true);
        }
    }

    fn start(&mut self, batch: TokenBatch, make_op: fn(Vec<(Token, Option<u32>)>) -> AckOp, is_ack: bool) {
        if let Some(subscriber) = self.subscriber.as_ref().filter(|_| !batch.is_empty()) {
            self.in_flight.push(apply_batch(
                self.deliveries.clone(),
                subscriber.clone(),
                batch,
                make_op,
                is_ack,
            ));
        }
    }

    /// Removes the acks that wait for the next tick, and returns their tokens.
    pub(super) fn take_queued(&mut self) -> Vec<Token> {
        without_durations(std::mem::take(&mut self.queued).tokens)
    }
}

fn without_durations(tokens: Vec<(Token, Option<u32>)>) -> Vec<Token> {
    tokens.into_iter().map(|(token, _)| token).collect()
}

/// The tokens of one kind of operation, decoded.
#[derive(Default)]
struct TokenBatch {
    /// The valid tokens as the client sent them, in the same order as `tokens`.
    bytes: Vec<Bytes>,
    /// The valid tokens, each with its optional duration in milliseconds.
    tokens: Vec<(Token, Option<u32>)>,
    /// One error per invalid token.
    errors: Vec<v1::ConsumeError>,
}

impl TokenBatch {
    fn new(
        field: &str,
        entries: impl ExactSizeIterator<Item = (Bytes, Result<Option<u32>, PopError>)>,
    ) -> Result<Self, PopError> {
        validate::at_most(field, entries.len(), TOKENS_MAX, "tokens")?;
        let mut batch = Self {
            bytes: Vec::with_capacity(entries.len()),
            tokens: Vec::with_capacity(entries.len()),
            errors: Vec::new(),
        };
        for (index, (bytes, ms)) in entries.enumerate() {
            let decoded = Token::decode(&bytes)
                .map_err(|problem| invalid(format!("{field}[{index}]"), problem.to_string()));
            match decoded.and_then(|token| ms.map(|ms| (token, ms))) {
                Ok(token) => {
                    batch.bytes.push(bytes);
                    batch.tokens.push(token);
                }
                Err(error) => batch.errors.push(token_error(bytes, &error.to_status())),
            }
        }
        Ok(batch)
    }

    fn len(&self) -> usize {
        self.bytes.len() + self.errors.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn append(&mut self, other: Self) {
        self.bytes.extend(other.bytes);
        self.tokens.extend(other.tokens);
        self.errors.extend(other.errors);
    }
}

/// Sends the valid tokens to the dispatcher, and maps its response to per-token results.
fn apply_batch(
    deliveries: Arc<DeliveryHandler>,
    subscriber: Arc<Subscriber>,
    batch: TokenBatch,
    make_op: fn(Vec<(Token, Option<u32>)>) -> AckOp,
    is_ack: bool,
) -> AckFuture {
    Box::pin(async move {
        let TokenBatch { bytes, tokens, mut errors } = batch;
        let outcome = if tokens.is_empty() {
            Ok(v1::AckResponse {})
        } else {
            deliveries
                .run_ack_op(&subscriber, Instant::now() + ACK_TIMEOUT, |_| Ok(make_op(tokens.clone())))
                .await
        };
        let rejections =
            outcome.err().map(|error| by_token(error.to_status(), bytes.len())).unwrap_or_default();
        let mut acked = Vec::with_capacity(if is_ack { bytes.len() } else { 0 });
        for (index, token) in bytes.into_iter().enumerate() {
            match rejections.iter().find(|(_, indexes)| indexes.binary_search(&index).is_ok()) {
                Some((error, _)) => errors.push(token_error(token, error)),
                _ if is_ack => acked.push(token),
                _ => {}
            }
        }
        if let Some(error) = errors.first().and_then(|error| error.status.as_ref()) {
            subscriber.trace.fail_item(&from_message(error));
        }
        AckResults { acked, errors }
    })
}

/// Returns the error for one token. An oversized token is truncated to keep the response small.
fn token_error(mut token: Bytes, error: &Status) -> v1::ConsumeError {
    token.truncate(token::BYTES_MAX);
    v1::ConsumeError { token, status: Some(to_message(error)) }
}
