//! Applies the acks, nacks, releases and deadline extensions of a Consume request, and reports the result per
//! token.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_delivery::dispatcher::{Token, token};
use trunkline_types::limits::TOKENS_MAX;
use trunkline_wire::status::{invalid, to_message};
use trunkline_wire::{Status, v1};

use super::source::Names;
use crate::error;
use crate::grpc::Calls;
use crate::handle::What;
use crate::validate;

/// Timeout of one ack batch. After it, the batch's tokens are reported as failed.
const PATIENCE: Duration = Duration::from_secs(10);

pub(super) type Settling = BoxFuture<'static, Settled>;

/// The per-token results of one batch.
#[derive(Debug, Default)]
pub(super) struct Settled {
    /// The tokens whose acknowledgement succeeded. Successful nacks, releases and extensions are not
    /// reported.
    pub(super) acked: Vec<Bytes>,
    pub(super) errors: Vec<v1::ConsumeError>,
}

/// Returns one future for each kind of operation in `request`. `names` is `None` if the stream has no
/// subscription.
pub(super) fn all(
    calls: &Arc<Calls>,
    names: Option<&Names>,
    request: v1::ConsumeRequest,
) -> Result<Vec<Settling>, Status> {
    let Some(names) = names else {
        let is_nothing = request.acks.is_empty()
            && request.nacks.is_empty()
            && request.releases.is_empty()
            && request.extensions.is_empty();
        let problem = || invalid("acks", "have no meaning without a consumer");
        return if is_nothing { Ok(Vec::new()) } else { Err(problem()) };
    };
    let mut all = Vec::new();
    let mut begin = |parts: Parts, what: fn(Vec<(Token, Option<u32>)>) -> What, is_ack: bool| {
        if !parts.is_empty() {
            all.push(settle(calls.clone(), names.clone(), parts, what, is_ack));
        }
    };
    let acks = request.acks.into_iter().map(|token| (token, Ok(None)));
    begin(
        Parts::new("acks", acks)?,
        |tokens| What::Ack(tokens.into_iter().map(|(token, _)| token).collect()),
        true,
    );
    let nacks = request.nacks.into_iter();
    let nacks = nacks.map(|nack| (nack.token, validate::delay_ms("nacks.delay", nack.delay)));
    begin(Parts::new("nacks", nacks)?, What::Nack, false);
    let releases = request.releases.into_iter().map(|token| (token, Ok(None)));
    begin(
        Parts::new("releases", releases)?,
        |tokens| What::Release(tokens.into_iter().map(|(token, _)| token).collect()),
        false,
    );
    let extensions = request.extensions.into_iter();
    let extensions =
        extensions.map(|one| (one.token, validate::extension_ms("extensions.deadline", one.deadline)));
    begin(Parts::new("extensions", extensions)?, What::Extend, false);
    Ok(all)
}

/// The tokens of one kind of operation, decoded.
struct Parts {
    /// The valid tokens as the client sent them, in the same order as `tokens`.
    bytes: Vec<Bytes>,
    /// The valid tokens, each with its optional duration in milliseconds.
    tokens: Vec<(Token, Option<u32>)>,
    /// One error per invalid token.
    errors: Vec<v1::ConsumeError>,
}

impl Parts {
    fn new(
        field: &str,
        each: impl ExactSizeIterator<Item = (Bytes, Result<Option<u32>, Status>)>,
    ) -> Result<Self, Status> {
        validate::at_most(field, each.len(), TOKENS_MAX, "tokens")?;
        let mut parts = Self { bytes: Vec::new(), tokens: Vec::new(), errors: Vec::new() };
        for (index, (bytes, ms)) in each.enumerate() {
            let decoded = Token::decode(&bytes)
                .map_err(|problem| invalid(format!("{field}[{index}]"), problem.to_string()));
            match decoded.and_then(|token| ms.map(|ms| (token, ms))) {
                Ok(token) => {
                    parts.bytes.push(bytes);
                    parts.tokens.push(token);
                }
                Err(error) => parts.errors.push(wrong(bytes, &error)),
            }
        }
        Ok(parts)
    }

    fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.errors.is_empty()
    }
}

/// Sends the valid tokens to the dispatcher, and maps its response to per-token results.
fn settle(
    calls: Arc<Calls>,
    names: Names,
    parts: Parts,
    what: fn(Vec<(Token, Option<u32>)>) -> What,
    is_ack: bool,
) -> Settling {
    Box::pin(async move {
        let Parts { bytes, tokens, mut errors } = parts;
        let outcome = if tokens.is_empty() {
            Ok(v1::AckResponse {})
        } else {
            calls.settle(&names, Instant::now() + PATIENCE, |_| Ok(what(tokens.clone()))).await
        };
        let expired = outcome.as_ref().err().and_then(error::expired_tokens);
        // The original error lists every expired token. Repeating it for each of them would exceed 4 MiB.
        let outcome = if expired.is_some() { Err(error::token_expired()) } else { outcome };
        let is_refused = |index| expired.as_ref().is_none_or(|expired| expired.contains(&index));
        let mut acked = Vec::new();
        for (index, token) in bytes.into_iter().enumerate() {
            match &outcome {
                Err(error) if is_refused(index) => errors.push(wrong(token, error)),
                _ if is_ack => acked.push(token),
                _ => {}
            }
        }
        Settled { acked, errors }
    })
}

/// Returns the error for one token. An oversized token is truncated to keep the response small.
fn wrong(mut token: Bytes, error: &Status) -> v1::ConsumeError {
    token.truncate(token::BYTES_MAX);
    v1::ConsumeError { token, status: Some(to_message(error)) }
}
