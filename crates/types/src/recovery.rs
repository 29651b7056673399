//! Recoveries, which continue a cluster in its surviving datacenters after the loss of the quorum (ADR 60).
//!
//! The lost majority may have advanced any counter further than the survivors know. A recovery therefore advances each
//! counter by more than that majority can have used.

use minicbor::{Decode, Encode};

/// The number of message IDs that each partition skips. A million messages per second would use them up in 11 days.
pub const SKIPPED_IDS: u64 = 1_000_000_000_000;
/// The step of the slower counters: Raft terms, fencing tokens, and the versions of the map and the policy.
pub const SKIPPED_VERSIONS: u64 = 1_000_000_000;
/// The number of topic IDs that each ordering group skips.
pub const SKIPPED_TOPICS: u64 = 10_000_000;

/// The number of a cluster's recovery, from 1. 0 stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct RecoveryNumber(#[n(0)] pub u32);

impl RecoveryNumber {
    /// A cluster that has never been recovered.
    pub const NONE: Self = Self(0);
    /// The highest number, which keeps message IDs below 2^48.
    pub const MAX: Self = Self(100);

    /// Returns the latest recovery before this map version or Raft term.
    pub fn of(version: u64) -> Self {
        Self(u32::try_from(version / SKIPPED_VERSIONS).unwrap_or(u32::MAX))
    }

    /// Returns the number of the following recovery.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the map version and the Raft term with which this recovery starts.
    pub fn first_version(self) -> u64 {
        u64::from(self.0) * SKIPPED_VERSIONS
    }

    /// Returns the number of message IDs that the recoveries up to this one skip together.
    pub fn skipped_ids(self) -> u64 {
        u64::from(self.0).saturating_mul(SKIPPED_IDS)
    }
}

/// Returns how many of `ids` consecutive IDs of a partition no recovery has skipped. It is exact unless they start or end
/// among skipped IDs.
pub fn without_skipped_ids(ids: u64) -> u64 {
    // A remainder this high means that they start among the IDs that the lost datacenters had assigned.
    Some(ids % SKIPPED_IDS).filter(|rest| *rest < SKIPPED_IDS - SKIPPED_VERSIONS).unwrap_or(0)
}

/// Returns whether `ids` consecutive IDs without messages are too many for anything but a recovery.
pub fn is_skipped_range(ids: u64) -> bool {
    ids >= SKIPPED_VERSIONS
}
