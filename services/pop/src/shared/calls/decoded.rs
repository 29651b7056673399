//! The calls that a subscription's dispatcher handles, after validation.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::{Client, ClientReport, DeliveryOptions, KeyShard, Nack};
use trunkline_delivery::token::{PrincipalTag, Token};
use trunkline_wire::internal::PausedStream;

/// A validated and decoded Pop.
#[derive(Clone, Debug)]
pub(crate) struct PopCall {
    pub(crate) client: Client,
    /// Describes the client to operators.
    pub(crate) report: ClientReport,
    /// The principal to which `ack_tokens` and the tokens of the response are bound.
    pub(crate) principal: Option<PrincipalTag>,
    /// The tokens from the previous response, which this Pop acknowledges.
    pub(crate) ack_tokens: Vec<Token>,
    pub(crate) key_shard: Option<KeyShard>,
    /// For a Consume stream, the number of this pop, from 1. 0 for a unary Pop.
    pub(crate) round: u64,
    /// 0 if a quota has rejected the Pop, which then only acknowledges.
    pub(crate) messages_max: u64,
    pub(crate) bytes_max: u64,
    pub(crate) options: DeliveryOptions,
    /// Whether the caller is the sender of the subscription's webhook, and not a client.
    pub(crate) is_for_webhook: bool,
    /// The time at which the Pop returns an empty response if there is still no message.
    pub(crate) wait_until: Instant,
    /// The time by which the Pop must return a response or an error.
    pub(crate) deadline: Instant,
}

/// A validated and decoded operation on outstanding deliveries.
#[derive(Clone, Debug)]
pub(crate) struct AckCall {
    pub(crate) op: AckOp,
    /// The principal that presents the tokens.
    pub(crate) principal: Option<PrincipalTag>,
    pub(crate) deadline: Instant,
}

/// An operation on outstanding deliveries.
#[derive(Clone, Debug)]
pub(crate) enum AckOp {
    Ack(Vec<Token>),
    /// Like [`Self::Ack`], but the reply does not wait for the commit, and reports no invalid tokens.
    AckUnconfirmed(Vec<Token>),
    Nack(Vec<Nack>),
    /// Like [`Self::Nack`], but the reply waits until the delays are committed.
    NackAndCommit(Vec<Nack>),
    /// Sets each token's ack deadline to this many milliseconds from now. `None` uses the subscription's ack
    /// deadline.
    Extend(Vec<(Token, Option<u32>)>),
    /// Makes the deliveries available again without counting a failed attempt.
    Release(Vec<Token>),
    /// A Consume stream has ended. The reply does not wait for a commit.
    EndStream {
        name: Arc<str>,
        end: StreamEnd,
        /// Tokens to acknowledge before the stream's other deliveries are redelivered.
        last_acks: Vec<Token>,
    },
    /// A Consume stream is open, but does not pop.
    PauseStream(Box<PausedStream>),
    /// The download for this delivery waits for a rate quota.
    Throttled(Token),
}

/// The effect of a Consume stream's end on its deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// They count as failed.
    Broken,
    /// They are released, because the client has sent `stop` first.
    Stopped,
    /// The client keeps them, because it is expected to reconnect.
    Detached,
}

impl AckOp {
    /// Calls `change` for each token of the operation.
    pub(crate) fn for_each_token(&mut self, mut change: impl FnMut(&mut Token)) {
        match self {
            Self::Ack(tokens)
            | Self::AckUnconfirmed(tokens)
            | Self::Release(tokens)
            | Self::EndStream { last_acks: tokens, .. } => {
                tokens.iter_mut().for_each(change);
            }
            Self::Nack(nacks) | Self::NackAndCommit(nacks) => {
                nacks.iter_mut().for_each(|nack| change(&mut nack.token));
            }
            Self::Extend(tokens) => tokens.iter_mut().for_each(|(token, _)| change(token)),
            Self::Throttled(token) => change(token),
            Self::PauseStream(_) => {}
        }
    }
}
