//! Calls that a subscription's dispatcher must handle. Each can run on a local dispatcher or be forwarded to
//! a remote one.

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::{Status, retry, status, v1};
use trunkline_delivery::dispatcher::{Client, Nack};
use trunkline_delivery::token::{PrincipalTag, Token};
use trunkline_ports::NodeContext;
use trunkline_rpc::trace;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::forward_ack_response::Outcome as AckOutcome;
use trunkline_wire::internal::forward_pop_response::Outcome as PopOutcome;
use trunkline_wire::internal::pop_peer_service::{DESCRIBE_DISPATCH, FORWARD_ACK, FORWARD_POP};
use trunkline_wire::internal::{
    DescribeDispatchRequest, DispatchTarget, ForwardAckRequest, ForwardPopRequest, PausedStream, PopNode,
    TimedToken, TimedTokens, describe_dispatch_response, forward_ack_request,
};

use crate::shared::calls::decoded::{AckCall, AckOp, PopCall, StreamEnd};
use crate::shared::calls::validate;
use crate::shared::ownership::liveness::peer_of;
use crate::shared::ownership::{Forward, OwnerCall, Reply, Unanswered};
use crate::shared::positions::SubscriptionKey;
use crate::subscriptions::worker::commands::WorkerHandle;
use crate::subscriptions::worker::diagnosis::{DescribeQuery, Described, encode_credit, encode_origin};

/// A call to a subscription's dispatcher.
pub(crate) trait DispatcherCall: OwnerCall<SubscriptionKey, WorkerHandle> {
    /// Returns the principal that makes the call.
    fn principal(&self) -> Option<PrincipalTag>;

    /// Returns whether this server should acquire the subscription for this call if there is no live
    /// dispatcher.
    fn may_acquire(&self) -> bool {
        true
    }
}

/// A Pop, both decoded (for a local dispatcher) and as the client sent it (for forwarding).
pub(crate) struct RoutedPop<'a> {
    pub(crate) call: PopCall,
    pub(crate) request: &'a v1::PopRequest,
}

impl OwnerCall<SubscriptionKey, WorkerHandle> for RoutedPop<'_> {
    type Response = v1::PopResponse;

    async fn run_local(&self, handle: &WorkerHandle) -> Reply<v1::PopResponse> {
        handle.pop(self.call.clone(), true).await
    }

    async fn forward(
        &self,
        ctx: &NodeContext,
        key: &SubscriptionKey,
        to: Forward<'_>,
    ) -> Result<Reply<v1::PopResponse>, Status> {
        let request = ForwardPopRequest {
            envelope: Some(ctx.envelope()),
            target: Some(target(key, to.owner, to.fencing_token)),
            datacenter: ctx.identity.datacenter.0.clone(),
            pop: Some(self.request.clone()),
            timeout_ms: to.timeout_ms,
            round: self.call.round,
            origin: self.call.report.origin.as_deref().map(encode_origin),
            credit: self.call.report.credit.map(encode_credit),
            principal_tag: self.call.principal.map_or(0, PrincipalTag::get),
            is_throttled: self.call.messages_max == 0,
        };
        let (peer, options) = (peer_of(to.owner), trace::call_options(self.deadline()));
        Ok(match ctx.network.call(&peer, FORWARD_POP, &request, options).await?.outcome {
            Some(PopOutcome::Response(response)) => Ok(response),
            Some(PopOutcome::Rejected(error)) => Err(status::from_message(&error).into()),
            Some(PopOutcome::NotDispatcher(newer)) => Err(Unanswered::Retry(Some(newer))),
            None => Err(Unanswered::Retry(None)),
        })
    }

    fn deadline(&self) -> Instant {
        self.call.deadline
    }

    /// The repetition of an anonymous Pop would acknowledge the deliveries of the first one.
    fn is_idempotent(&self) -> bool {
        !matches!(self.call.client, Client::Anonymous(_))
    }
}

impl DispatcherCall for RoutedPop<'_> {
    fn principal(&self) -> Option<PrincipalTag> {
        self.call.principal
    }
}

impl OwnerCall<SubscriptionKey, WorkerHandle> for AckCall {
    type Response = v1::AckResponse;

    async fn run_local(&self, handle: &WorkerHandle) -> Reply<v1::AckResponse> {
        handle.ack(self.clone()).await
    }

    async fn forward(
        &self,
        ctx: &NodeContext,
        key: &SubscriptionKey,
        to: Forward<'_>,
    ) -> Result<Reply<v1::AckResponse>, Status> {
        let last_acks = match &self.op {
            AckOp::EndStream { last_acks, .. } => last_acks.iter().map(encode_token).collect(),
            _ => Vec::new(),
        };
        let request = ForwardAckRequest {
            last_acks,
            envelope: Some(ctx.envelope()),
            target: Some(target(key, to.owner, to.fencing_token)),
            timeout_ms: to.timeout_ms,
            principal_tag: self.principal.map_or(0, PrincipalTag::get),
            kind: Some(encode_ack_op(&self.op)),
        };
        let (peer, options) = (peer_of(to.owner), trace::call_options(self.deadline()));
        Ok(match ctx.network.call(&peer, FORWARD_ACK, &request, options).await?.outcome {
            Some(AckOutcome::Response(response)) => Ok(response),
            Some(AckOutcome::Rejected(error)) => Err(status::from_message(&error).into()),
            Some(AckOutcome::NotDispatcher(newer)) => Err(Unanswered::Retry(Some(newer))),
            None => Err(Unanswered::Retry(None)),
        })
    }

    fn deadline(&self) -> Instant {
        self.deadline
    }
}

impl DispatcherCall for AckCall {
    fn principal(&self) -> Option<PrincipalTag> {
        self.principal
    }

    fn may_acquire(&self) -> bool {
        // A new dispatcher would have no state for the stream or the delivery.
        !matches!(self.op, AckOp::EndStream { .. } | AckOp::Throttled(_))
    }
}

fn encode_token(token: &Token) -> Bytes {
    match token {
        Token::Delivery(token) => token.encode().into(),
        Token::ExpiredRange(token) => token.encode().into(),
    }
}

/// Encodes an operation for forwarding, except for the `last_acks` of [`AckOp::EndStream`].
fn encode_ack_op(op: &AckOp) -> forward_ack_request::Kind {
    let timed = |tokens| TimedTokens { tokens, await_commit: matches!(op, AckOp::NackAndCommit(_)) };
    let nack = |nack: &Nack| TimedToken {
        token: encode_token(&nack.token),
        ms: nack.delay_ms.map(|ms| u32::try_from(ms).unwrap_or(u32::MAX)),
        error: nack.error.as_deref().unwrap_or_default().to_owned(),
    };
    let extension = |(token, ms): &(Token, Option<u32>)| TimedToken {
        token: encode_token(token),
        ms: *ms,
        error: String::new(),
    };
    match op {
        AckOp::Ack(tokens) | AckOp::AckUnconfirmed(tokens) => {
            forward_ack_request::Kind::Ack(v1::AckRequest {
                tokens: tokens.iter().map(encode_token).collect(),
                commit_later: matches!(op, AckOp::AckUnconfirmed(_)),
                ..v1::AckRequest::default()
            })
        }
        AckOp::Nack(nacks) | AckOp::NackAndCommit(nacks) => {
            forward_ack_request::Kind::Nack(timed(nacks.iter().map(nack).collect()))
        }
        AckOp::Extend(tokens) => {
            forward_ack_request::Kind::Extend(timed(tokens.iter().map(extension).collect()))
        }
        AckOp::Release(tokens) => forward_ack_request::Kind::Release(v1::ReleaseRequest {
            tokens: tokens.iter().map(encode_token).collect(),
            ..v1::ReleaseRequest::default()
        }),
        AckOp::EndStream { name, end, .. } => match end {
            StreamEnd::Broken => forward_ack_request::Kind::StreamClosed(name.to_string()),
            StreamEnd::Stopped => forward_ack_request::Kind::StreamStopped(name.to_string()),
            StreamEnd::Detached => forward_ack_request::Kind::StreamDetached(name.to_string()),
        },
        AckOp::PauseStream(paused) => forward_ack_request::Kind::StreamPaused(PausedStream::clone(paused)),
        AckOp::Throttled(token) => forward_ack_request::Kind::Throttled(encode_token(token)),
    }
}

/// Decodes a forwarded operation.
pub(crate) fn decode_ack_op(
    forwarded: Option<forward_ack_request::Kind>,
    last_acks: &[Bytes],
) -> Result<AckOp, Malformed> {
    let token = |bytes: &[u8]| Token::decode(bytes).map_err(|_| Malformed("token"));
    let timed = |timed: TimedTokens| {
        let entries = timed.tokens.iter();
        entries.map(|entry| Ok((token(&entry.token)?, entry.ms))).collect::<Result<Vec<_>, Malformed>>()
    };
    let nacks = |timed: TimedTokens| {
        let nack = |entry: &TimedToken| -> Result<Nack, Malformed> {
            let error = validate::nack_error("error", &entry.error).map_err(|_| Malformed("error"))?;
            Ok(Nack { error, ..Nack::new(token(&entry.token)?, entry.ms.map(u64::from)) })
        };
        timed.tokens.iter().map(nack).collect::<Result<Vec<_>, _>>()
    };
    let tokens = |tokens: &[Bytes]| tokens.iter().map(|bytes| token(bytes)).collect::<Result<Vec<_>, _>>();
    let end_stream = |name: String, end| {
        tokens(last_acks).map(|last_acks| AckOp::EndStream { name: name.into(), end, last_acks })
    };
    Ok(match forwarded.ok_or(Malformed("kind"))? {
        forward_ack_request::Kind::Ack(ack) if ack.commit_later => {
            AckOp::AckUnconfirmed(tokens(&ack.tokens)?)
        }
        forward_ack_request::Kind::Ack(ack) => AckOp::Ack(tokens(&ack.tokens)?),
        forward_ack_request::Kind::Nack(tokens) if tokens.await_commit => {
            AckOp::NackAndCommit(nacks(tokens)?)
        }
        forward_ack_request::Kind::Nack(tokens) => AckOp::Nack(nacks(tokens)?),
        forward_ack_request::Kind::Extend(tokens) => AckOp::Extend(timed(tokens)?),
        forward_ack_request::Kind::Release(release) => AckOp::Release(tokens(&release.tokens)?),
        forward_ack_request::Kind::StreamClosed(name) => end_stream(name, StreamEnd::Broken)?,
        forward_ack_request::Kind::StreamStopped(name) => end_stream(name, StreamEnd::Stopped)?,
        forward_ack_request::Kind::StreamDetached(name) => end_stream(name, StreamEnd::Detached)?,
        forward_ack_request::Kind::StreamPaused(paused) => AckOp::PauseStream(Box::new(paused)),
        forward_ack_request::Kind::Throttled(bytes) => AckOp::Throttled(token(&bytes[..])?),
    })
}

/// Requests the status of dispatcher `to`.
pub(crate) async fn describe_remote(
    ctx: &NodeContext,
    to: &PopNode,
    target: DispatchTarget,
    DescribeQuery { watermarks, with_clients }: DescribeQuery,
    until: Instant,
) -> Described {
    use describe_dispatch_response::Outcome;
    let (envelope, target) = (Some(ctx.envelope()), Some(target));
    let watermarks = watermarks.into_iter().map(|watermark| watermark.0).collect();
    let request = DescribeDispatchRequest { envelope, target, watermarks, with_clients };
    let peer = peer_of(to);
    let response = ctx.network.call(&peer, DESCRIBE_DISPATCH, &request, trace::call_options(until)).await;
    match response.map(|response| response.outcome) {
        Ok(Some(Outcome::Status(status))) => Described::Running(Box::new(status)),
        Ok(Some(Outcome::NotDispatcher(newer))) if newer.owner.is_none() => Described::Absent,
        Err(error) if retry::is_unreachable(&error) => {
            // A nearby server that fails without a timeout has stopped. Any client would have replaced it.
            let has_stopped = to.datacenter == ctx.identity.datacenter.0 && Instant::now() < until;
            if has_stopped { Described::Absent } else { Described::Unreachable(to.datacenter.clone()) }
        }
        _ => Described::Unknown,
    }
}

pub(super) fn target(key: &SubscriptionKey, to: &PopNode, fencing_token: u64) -> DispatchTarget {
    let consumer = key.consumer.as_str().to_owned();
    DispatchTarget { node: to.node, topic_id: key.topic.0, consumer, fencing_token }
}
