//! Calls that a subscription's dispatcher must handle. Each can run on a local dispatcher or be forwarded to
//! a remote one.

use std::future::Future;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::Token;
use trunkline_ports::{CallOptions, Host, Peer};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::pop_peer_service::{DESCRIBE_DISPATCH, FORWARD_ACK, FORWARD_POP};
use trunkline_wire::internal::{
    self, DescribeDispatchRequest, DispatchTarget, ForwardAckRequest, ForwardPopRequest, TimedToken,
    TimedTokens, describe_dispatch_response, forward_ack_request,
};
use trunkline_wire::{Status, v1};

use crate::handle::{AckCall, Handle, PopCall, Situation, What};
use crate::reply::Reply;
use crate::trace;

/// A call to a subscription's dispatcher.
pub(crate) trait Errand: Send + Sync {
    type Answer: Send;

    /// Runs the call on a dispatcher of this server.
    fn here(&self, handle: &Handle) -> impl Future<Output = Reply<Self::Answer>> + Send;

    /// Forwards the call to `peer`, which must respond within `timeout_ms`.
    ///
    /// An error means that the RPC failed. A rejection by the dispatcher is returned as a [`Reply`].
    fn there(
        &self,
        host: &Host,
        peer: &Peer,
        target: DispatchTarget,
        patience_ms: u32,
    ) -> impl Future<Output = Result<Reply<Self::Answer>, Status>> + Send;

    fn deadline(&self) -> Instant;

    /// Returns whether the same dispatcher may safely run the call twice. An anonymous Pop is not idempotent:
    /// the second call would acknowledge the deliveries of the first.
    fn may_repeat(&self) -> bool;

    /// Returns whether this server should acquire the subscription for this call if there is no live
    /// dispatcher.
    fn may_acquire(&self) -> bool {
        true
    }
}

/// A Pop, both decoded (for a local dispatcher) and as the client sent it (for forwarding).
pub(crate) struct PopErrand<'a> {
    pub(crate) call: PopCall,
    pub(crate) request: &'a v1::PopRequest,
}

impl Errand for PopErrand<'_> {
    type Answer = v1::PopResponse;

    async fn here(&self, handle: &Handle) -> Reply<v1::PopResponse> {
        handle.pop(self.call.clone(), true).await
    }

    async fn there(
        &self,
        host: &Host,
        peer: &Peer,
        target: DispatchTarget,
        patience_ms: u32,
    ) -> Result<Reply<v1::PopResponse>, Status> {
        let request = ForwardPopRequest {
            envelope: Some(host.envelope()),
            target: Some(target),
            datacenter: host.identity.datacenter.0.clone(),
            pop: Some(self.request.clone()),
            patience_ms,
            round: self.call.round,
        };
        let response = host.network.call(peer, FORWARD_POP, &request, trace::until(self.deadline())).await?;
        Ok(response.outcome.into())
    }

    fn deadline(&self) -> Instant {
        self.call.deadline
    }

    fn may_repeat(&self) -> bool {
        self.call.client != trunkline_delivery::dispatcher::Client::Bare
    }
}

/// An operation on outstanding deliveries. See [`AckOp`].
pub(crate) struct AckErrand {
    pub(crate) call: AckCall,
}

impl Errand for AckErrand {
    type Answer = v1::AckResponse;

    async fn here(&self, handle: &Handle) -> Reply<v1::AckResponse> {
        handle.ack(self.call.clone()).await
    }

    async fn there(
        &self,
        host: &Host,
        peer: &Peer,
        target: DispatchTarget,
        patience_ms: u32,
    ) -> Result<Reply<v1::AckResponse>, Status> {
        let request = ForwardAckRequest {
            envelope: Some(host.envelope()),
            target: Some(target),
            patience_ms,
            what: Some(forwarded(&self.call.what)),
        };
        let response = host.network.call(peer, FORWARD_ACK, &request, trace::until(self.deadline())).await?;
        Ok(response.outcome.into())
    }

    fn deadline(&self) -> Instant {
        self.call.deadline
    }

    fn may_repeat(&self) -> bool {
        true
    }

    fn may_acquire(&self) -> bool {
        // A new dispatcher would have no state for the stream.
        !matches!(self.call.what, What::Left(_) | What::Stopped(_))
    }
}

/// Encodes an operation for forwarding.
fn forwarded(what: &What) -> forward_ack_request::What {
    let bytes = |token: &Token| match token {
        Token::Delivery(token) => token.encode().into(),
        Token::Notice(token) => token.encode().into(),
    };
    let timed = |tokens: &[(Token, Option<u32>)]| TimedTokens {
        tokens: tokens.iter().map(|(token, ms)| TimedToken { token: bytes(token), ms: *ms }).collect(),
    };
    match what {
        What::Ack(tokens) => forward_ack_request::What::Ack(v1::AckRequest {
            tokens: tokens.iter().map(bytes).collect(),
            ..v1::AckRequest::default()
        }),
        What::Nack(tokens) => forward_ack_request::What::Nack(timed(tokens)),
        What::Extend(tokens) => forward_ack_request::What::Extend(timed(tokens)),
        What::Left(stream) => forward_ack_request::What::Left(stream.to_string()),
        What::Release(tokens) => forward_ack_request::What::Release(v1::ReleaseRequest {
            tokens: tokens.iter().map(bytes).collect(),
            ..v1::ReleaseRequest::default()
        }),
        What::Stopped(stream) => forward_ack_request::What::Stopped(stream.to_string()),
    }
}

/// Decodes a forwarded operation.
pub(crate) fn what(forwarded: Option<forward_ack_request::What>) -> Result<What, Malformed> {
    let token = |bytes: &[u8]| Token::decode(bytes).map_err(|_| Malformed("token"));
    let timed = |timed: TimedTokens| {
        let each = timed.tokens.iter();
        each.map(|one| Ok((token(&one.token)?, one.ms))).collect::<Result<Vec<_>, Malformed>>()
    };
    Ok(match forwarded.ok_or(Malformed("kind"))? {
        forward_ack_request::What::Ack(ack) => {
            What::Ack(ack.tokens.iter().map(|bytes| token(bytes)).collect::<Result<Vec<_>, _>>()?)
        }
        forward_ack_request::What::Nack(tokens) => What::Nack(timed(tokens)?),
        forward_ack_request::What::Extend(tokens) => What::Extend(timed(tokens)?),
        forward_ack_request::What::Left(stream) => What::Left(stream.into()),
        forward_ack_request::What::Release(release) => {
            What::Release(release.tokens.iter().map(|bytes| token(bytes)).collect::<Result<Vec<_>, _>>()?)
        }
        forward_ack_request::What::Stopped(stream) => What::Stopped(stream.into()),
    })
}

/// Returns the in-memory progress of a remote dispatcher, or `None` if the call fails or `peer` is not the
/// dispatcher.
pub(crate) async fn describe_there(
    host: &Host,
    peer: &Peer,
    target: DispatchTarget,
    options: CallOptions,
) -> Option<Situation> {
    let request = DescribeDispatchRequest { envelope: Some(host.envelope()), target: Some(target) };
    let response = host.network.call(peer, DESCRIBE_DISPATCH, &request, options).await.ok()?;
    match response.outcome {
        Some(describe_dispatch_response::Outcome::Status(status)) => {
            let internal::DispatchStatus { position, outstanding, instance, generation } = status;
            Some(Situation { position, outstanding, instance, generation })
        }
        _ => None,
    }
}
