//! The seeded random number generator that supplies all randomness of a simulation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use trunkline_types::hash64;

const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// A SplitMix64 generator (Steele, Lea and Flood, 2014). Clones share one sequence, and [`Random::fork`]
/// starts an independent one.
#[derive(Clone, Debug)]
pub struct Random {
    seed: u64,
    state: Arc<AtomicU64>,
}

impl Random {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self { seed, state: Arc::new(AtomicU64::new(seed)) }
    }

    /// Returns an independent generator that depends only on this generator's seed and `name`, not on earlier
    /// draws.
    #[must_use]
    pub fn fork(&self, name: &str) -> Self {
        Self::new(self.seed ^ hash64(name.as_bytes()))
    }

    /// Returns 64 random bits.
    pub fn bits(&self) -> u64 {
        let mut z = self.state.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.bits() % end }
    }

    /// Returns `true` with probability 1/`n`.
    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<'a, T>(&self, from: &'a [T]) -> Option<&'a T> {
        let index = usize::try_from(self.below(from.len() as u64)).unwrap_or(0);
        from.get(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forks_are_deterministic_and_independent() {
        let (a, b) = (Random::new(7), Random::new(7));
        let drawn: Vec<u64> = (0..4).map(|_| a.bits()).collect();
        assert_eq!(drawn, (0..4).map(|_| b.bits()).collect::<Vec<_>>());
        assert_eq!(a.fork("nyc").bits(), Random::new(7).fork("nyc").bits());
        assert_ne!(a.fork("nyc").bits(), a.fork("sea").bits());
    }
}
