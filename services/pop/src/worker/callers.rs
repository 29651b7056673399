//! The calls that are waiting for a reply from one worker.

use rustc_hash::FxHashMap;
use tokio::sync::oneshot;
use trunkline_delivery::dispatcher::DeliveryOptions;
use trunkline_delivery::token::PrincipalTag;
use trunkline_wire::v1;

use crate::worker::reply::Reply;

/// Reply channels of a worker's pending calls, by call number. A caller may cancel at any time.
#[derive(Debug, Default)]
pub(super) struct PendingCalls {
    /// The number of the most recent call.
    last_number: u64,
    pops: FxHashMap<u64, PendingPop>,
    acks: FxHashMap<u64, oneshot::Sender<Reply<v1::AckResponse>>>,
}

#[derive(Debug)]
struct PendingPop {
    principal: Option<PrincipalTag>,
    options: DeliveryOptions,
    reply: oneshot::Sender<Reply<v1::PopResponse>>,
}

impl PendingCalls {
    /// Registers a Pop and returns its call number.
    pub(super) fn register_pop(
        &mut self,
        principal: Option<PrincipalTag>,
        options: DeliveryOptions,
        reply: oneshot::Sender<Reply<v1::PopResponse>>,
    ) -> u64 {
        self.last_number += 1;
        self.pops.insert(self.last_number, PendingPop { principal, options, reply });
        self.last_number
    }

    /// Registers an ack operation and returns its call number.
    pub(super) fn register_ack(&mut self, reply: oneshot::Sender<Reply<v1::AckResponse>>) -> u64 {
        self.last_number += 1;
        self.acks.insert(self.last_number, reply);
        self.last_number
    }

    /// Removes the Pops whose callers have cancelled, and returns their call numbers.
    pub(super) fn take_cancelled(&mut self) -> Vec<u64> {
        self.pops.extract_if(|_, caller| caller.reply.is_closed()).map(|(pop, _)| pop).collect()
    }

    /// Sends the reply to a Pop. Returns `false` if the caller has cancelled; `reply` is then usually not
    /// evaluated. `reply` receives the principal and the options of the Pop.
    pub(super) fn reply_to_pop(
        &mut self,
        pop: u64,
        reply: impl FnOnce(Option<PrincipalTag>, DeliveryOptions) -> Reply<v1::PopResponse>,
    ) -> bool {
        let caller = self.pops.remove(&pop).filter(|caller| !caller.reply.is_closed());
        caller.is_some_and(|caller| caller.reply.send(reply(caller.principal, caller.options)).is_ok())
    }

    pub(super) fn reply_to_ack(&mut self, ack: u64, reply: Reply<v1::AckResponse>) {
        drop(self.acks.remove(&ack).map(|caller| caller.send(reply)));
    }

    /// Sends a final reply to every pending call.
    pub(super) fn reply_to_all(
        self,
        pop: impl Fn() -> Reply<v1::PopResponse>,
        ack: impl Fn() -> Reply<v1::AckResponse>,
    ) {
        self.pops.into_values().for_each(|caller| drop(caller.reply.send(pop())));
        self.acks.into_values().for_each(|caller| drop(caller.send(ack())));
    }
}
