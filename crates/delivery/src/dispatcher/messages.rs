//! The components of a dispatcher whose state refers to message IDs.

use super::dead_letters::DeadLetters;
use super::effect::Ownership;
use super::ledger::Ledger;
use super::payload::Payload;
use super::prefetch::Prefetcher;
use super::reserving::Reservations;
use super::skips::Skips;

/// Everything that a dispatcher tracks about one sequence of message IDs. Each component owns its state.
#[derive(Debug)]
pub(super) struct MessageState<M> {
    pub(super) ledger: Ledger,
    pub(super) prefetcher: Prefetcher<M>,
    pub(super) skips: Skips,
    pub(super) dead_letters: DeadLetters<M>,
    pub(super) reservations: Reservations,
}

impl<M: Payload> MessageState<M> {
    pub(super) fn new(mut ownership: Ownership) -> Self {
        let further = ownership.further_partitions.iter_mut().map(|partition| &mut partition.skip_rules);
        let rules = std::iter::once(&mut ownership.skip_rules).chain(further).map(std::mem::take).collect();
        let dead_lettering = std::mem::take(&mut ownership.dead_lettering);
        let ledger = Ledger::new(ownership);
        let skips =
            Skips::new(rules, dead_lettering.into_iter().map(|id| ledger.merge().merged(id)).collect());
        let prefetcher = Prefetcher::new(ledger.acks().lowest());
        Self {
            ledger,
            prefetcher,
            skips,
            dead_letters: DeadLetters::new(),
            reservations: Reservations::default(),
        }
    }

    /// Returns whether dead letters depend on a read of new messages, which must then not wait for a Pop.
    pub(super) fn must_read_new(&self) -> bool {
        let Self { ledger, prefetcher, skips, .. } = self;
        ledger.policy().attempts_max.is_some() && {
            let id = prefetcher.first_new(ledger);
            id < ledger.window_end()
                && (id < ledger.outstanding().exhausted_end() || skips.must_read(id, ledger))
        }
    }
}
