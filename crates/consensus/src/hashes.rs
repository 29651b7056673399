//! A running hash of the entries that a group has applied. Comparing it between voters detects that they have
//! diverged.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;
use trunkline_rpc::process::failure_timeout;
use trunkline_types::{MutexExt as _, hash64};
use trunkline_wire::internal::AppliedHash;

/// Number of hashes kept per group: 2 MiB, or about 35 minutes of a busy ordering group.
const HASHES_MAX: usize = 131_072;

/// Returns the running hash after the `entry` at `index`.
pub(crate) fn next_hash(previous: u64, index: u64, entry: &[u8]) -> u64 {
    hash64([previous, index, hash64(entry)].map(u64::to_be_bytes).as_flattened())
}

/// The recent running hashes of one group on this voter, by log index. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedHashes(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// Ascending by index.
    recent: VecDeque<AppliedHash>,
    /// A leader's hash at an index that this voter had not applied when it arrived, and its arrival time.
    pending: Option<(AppliedHash, Instant)>,
}

impl Inner {
    fn at(&self, index: u64) -> Option<u64> {
        let position = self.recent.binary_search_by_key(&index, |applied| applied.index).ok()?;
        Some(self.recent[position].hash)
    }
}

impl AppliedHashes {
    /// Extends the hash by the next entry.
    pub(crate) fn push(&self, index: u64, entry: &[u8]) {
        let mut inner = self.0.locked();
        let previous = inner.recent.back().map_or(0, |last| last.hash);
        let hash = next_hash(previous, index, entry);
        if inner.recent.len() == HASHES_MAX {
            inner.recent.pop_front();
        }
        inner.recent.push_back(AppliedHash { index, hash });
    }

    /// Continues from the hash in a snapshot.
    pub(crate) fn restore(&self, snapshot: AppliedHash) {
        self.0.locked().recent = VecDeque::from([snapshot]);
    }

    /// Returns the hash at the last applied index.
    pub(crate) fn last(&self) -> Option<AppliedHash> {
        self.0.locked().recent.back().copied()
    }

    /// Returns the hash at `index`, or `None` if that entry is not applied yet or its hash was evicted.
    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        self.0.locked().at(index)
    }

    /// Compares a leader's hash with this voter's, and returns the index of a mismatch.
    ///
    /// A follower is usually behind its leader, so a hash from the future is kept and compared in a later call.
    pub(crate) fn mismatch(&self, leader: AppliedHash) -> Option<u64> {
        let mut inner = self.0.locked();
        let last = inner.recent.back().map(|last| last.index);
        let candidates = [inner.pending, Some((leader, Instant::now()))].into_iter().flatten();
        inner.pending = candidates.clone().find(|(other, _)| Some(other.index) > last);
        let mut differing =
            candidates.filter(|(other, _)| inner.at(other.index).is_some_and(|own| own != other.hash));
        differing.next().map(|(other, _)| other.index)
    }

    /// Returns whether a leader's hash has waited for a failure timeout for this voter to reach its index.
    pub(crate) fn is_behind(&self) -> bool {
        let inner = self.0.locked();
        let last = inner.recent.back().map(|last| last.index);
        inner
            .pending
            .is_some_and(|(leader, at)| Some(leader.index) > last && at.elapsed() >= failure_timeout())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_follower_detects_divergence() {
        for (first_entry, expected) in [(b"a", None), (b"b", Some(2))] {
            let (leader, follower) = (AppliedHashes::default(), AppliedHashes::default());
            leader.push(1, b"a");
            follower.push(1, first_entry);
            leader.push(2, b"same");
            assert_eq!(follower.mismatch(leader.last().unwrap()), None);
            follower.push(2, b"same");
            leader.push(3, b"same");
            assert_eq!(follower.mismatch(leader.last().unwrap()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn follower_is_behind_after_timeout() {
        let follower = AppliedHashes::default();
        follower.mismatch(AppliedHash { index: 1, hash: 1 });
        assert!(!follower.is_behind());
        tokio::time::advance(failure_timeout()).await;
        follower.mismatch(AppliedHash { index: 2, hash: 2 });
        assert!(follower.is_behind());
        follower.push(1, b"a");
        assert!(!follower.is_behind());
    }
}
