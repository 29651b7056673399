//! Degraded links, which delay or lose messages.

use std::collections::BTreeMap;
use std::time::Duration;

use super::cuts::{Endpoint, Side};

type Directed<T> = BTreeMap<(Side, Side), T>;

/// The extra latency and the loss rate of links, by direction.
#[derive(Debug, Default)]
pub(crate) struct Degradation {
    slow: Directed<Duration>,
    loss: Directed<u64>,
}

impl Degradation {
    pub(crate) fn slow(&mut self, from: &Side, to: &Side, extra: Duration) {
        self.slow.insert((from.clone(), to.clone()), extra);
    }

    pub(crate) fn lose(&mut self, from: &Side, to: &Side, one_in: u64) {
        self.loss.insert((from.clone(), to.clone()), one_in.max(1));
    }

    pub(crate) fn heal(&mut self, predicate: impl Fn(&Side, &Side) -> bool) {
        self.slow.retain(|(from, to), _| !predicate(from, to));
        self.loss.retain(|(from, to), _| !predicate(from, to));
    }

    /// Returns the extra latency from `from` to `to`.
    pub(crate) fn delay(&self, from: &Endpoint, to: &Endpoint) -> Duration {
        matching(&self.slow, from, to).max().unwrap_or_default()
    }

    /// Returns `n` if one in `n` messages from `from` to `to` is lost, or `None` if there is no loss.
    pub(crate) fn one_in(&self, from: &Endpoint, to: &Endpoint) -> Option<u64> {
        matching(&self.loss, from, to).min()
    }
}

fn matching<T: Copy>(directed: &Directed<T>, from: &Endpoint, to: &Endpoint) -> impl Iterator<Item = T> {
    directed.iter().filter(|((a, b), _)| Side::matches_link(a, b, from, to)).map(|(_, value)| *value)
}
