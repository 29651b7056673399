//! Applies the acks, nacks, releases and deadline extensions of a Consume request, and reports the result per
//! token.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_delivery::token::{self, Token};
use trunkline_types::limits::TOKENS_MAX;
use trunkline_wire::status::to_message;
use trunkline_wire::{Status, v1};

use crate::deliveries::{DeliveryHandler, Subscriber};
use crate::error::{PopError, invalid};
use crate::handle::AckOp;
use crate::validate;

/// Timeout of one ack batch. After it, the batch's tokens are reported as failed.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type AckFuture = BoxFuture<'static, AckResults>;

/// The per-token results of one batch.
#[derive(Debug, Default)]
pub(super) struct AckResults {
    /// The tokens whose acknowledgement succeeded. Successful nacks, releases and extensions are not
    /// reported.
    pub(super) acked: Vec<Bytes>,
    pub(super) errors: Vec<v1::ConsumeError>,
}

/// Returns one future for each kind of operation in `request`. `subscriber` is `None` if the stream has no
/// subscription.
pub(super) fn start_all(
    deliveries: &Arc<DeliveryHandler>,
    subscriber: Option<&Arc<Subscriber>>,
    request: v1::ConsumeRequest,
) -> Result<Vec<AckFuture>, PopError> {
    let Some(subscriber) = subscriber else {
        let is_empty = request.acks.is_empty()
            && request.nacks.is_empty()
            && request.releases.is_empty()
            && request.extensions.is_empty();
        let problem = || invalid("acks", "have no meaning without a consumer");
        return if is_empty { Ok(Vec::new()) } else { Err(problem()) };
    };
    let mut batches = Vec::new();
    let mut begin = |batch: TokenBatch, make_op: fn(Vec<(Token, Option<u32>)>) -> AckOp, is_ack: bool| {
        if !batch.is_empty() {
            batches.push(apply_batch(deliveries.clone(), subscriber.clone(), batch, make_op, is_ack));
        }
    };
    let acks = request.acks.into_iter().map(|token| (token, Ok(None)));
    begin(
        TokenBatch::new("acks", acks)?,
        |tokens| AckOp::Ack(tokens.into_iter().map(|(token, _)| token).collect()),
        true,
    );
    let nacks = request.nacks.into_iter();
    let nacks = nacks.map(|nack| (nack.token, validate::delay_ms("nacks.delay", nack.delay)));
    begin(TokenBatch::new("nacks", nacks)?, AckOp::Nack, false);
    let releases = request.releases.into_iter().map(|token| (token, Ok(None)));
    begin(
        TokenBatch::new("releases", releases)?,
        |tokens| AckOp::Release(tokens.into_iter().map(|(token, _)| token).collect()),
        false,
    );
    let extensions = request.extensions.into_iter();
    let extensions = extensions.map(|extension| {
        (extension.token, validate::extension_ms("extensions.deadline", extension.deadline))
    });
    begin(TokenBatch::new("extensions", extensions)?, AckOp::Extend, false);
    Ok(batches)
}

/// The tokens of one kind of operation, decoded.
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
        let mut batch = Self { bytes: Vec::new(), tokens: Vec::new(), errors: Vec::new() };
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

    fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.errors.is_empty()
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
        let expired = outcome.as_ref().err().and_then(PopError::expired_tokens);
        // The original error lists every expired token. Repeating it for each of them would exceed 4 MiB.
        let error = if expired.is_some() { Some(PopError::TokenExpired) } else { outcome.err() };
        let error = error.map(|error| error.to_status());
        let is_rejected = |index| expired.as_ref().is_none_or(|expired| expired.contains(&index));
        let mut acked = Vec::new();
        for (index, token) in bytes.into_iter().enumerate() {
            match &error {
                Some(error) if is_rejected(index) => errors.push(token_error(token, error)),
                _ if is_ack => acked.push(token),
                _ => {}
            }
        }
        AckResults { acked, errors }
    })
}

/// Returns the error for one token. An oversized token is truncated to keep the response small.
fn token_error(mut token: Bytes, error: &Status) -> v1::ConsumeError {
    token.truncate(token::BYTES_MAX);
    v1::ConsumeError { token, status: Some(to_message(error)) }
}
