//! Chooses the datacenter of an ordering group's leader from the group's recent pushes (ADR 42).
//!
//! A push from a follower's datacenter is ordered in one round trip, and a push from the leader's in two. The leader
//! therefore costs least in a datacenter that is near the writers but has few of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trunkline_types::{ClusterMap, DatacenterName, GroupId};

use crate::groups::voters;

/// A window with fewer pushes is too small a sample, so it becomes a part of the next one.
const PUSHES_MIN: u64 = 20;
/// A datacenter whose latency is at most this multiple of the lowest is as good as the best one.
const NEAR_BEST: f64 = 1.1;
/// The leader leaves a datacenter whose latency is above this multiple of the lowest. The gap to [`NEAR_BEST`] keeps it
/// from moving back and forth.
const TOO_SLOW: f64 = 1.25;
/// Consecutive windows that must select the same datacenter before the leader leaves the first-ranked one.
const WINDOWS_TO_SET: u32 = 3;
/// Consecutive windows that must select the same datacenter before the leader moves again.
const WINDOWS_TO_CHANGE: u32 = 12;

/// A decision to move the leader of an ordering group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderMove {
    /// The group's new preferred datacenter, or `None` to return to the first of its [`voters`].
    pub preferred: Option<DatacenterName>,
    /// The mean WAN latency of the last window's pushes, with the leader in its previous datacenter.
    pub latency_before: Duration,
    /// The same, with the leader in its new datacenter.
    pub latency_after: Duration,
}

/// Decides when the leader of one ordering group moves. It observes the group's pushes in windows of equal length.
#[derive(Debug, Default)]
pub struct LeaderChooser {
    /// The preference that the latest windows have selected, and the number of those windows.
    streak: Option<(Option<DatacenterName>, u32)>,
    /// The pushes of the windows that were too small so far, by their datacenter.
    sample: BTreeMap<DatacenterName, u64>,
}

impl LeaderChooser {
    /// Records one window, and returns a move if enough consecutive windows have selected the same datacenter.
    ///
    /// `preferred` is the group's current preference, `pushes` has the window's pushes by their datacenter, and the leader
    /// can move only to a datacenter in `reachable`. It never moves during a change of the map, or to a datacenter for which
    /// [`may_prefer`] is `false`.
    pub fn observe(
        &mut self,
        map: &ClusterMap,
        group: GroupId,
        preferred: Option<&DatacenterName>,
        pushes: &BTreeMap<DatacenterName, u64>,
        reachable: &BTreeSet<DatacenterName>,
    ) -> Option<LeaderMove> {
        for (origin, count) in pushes {
            *self.sample.entry(origin.clone()).or_default() += count;
        }
        if self.sample.values().sum::<u64>() < PUSHES_MIN {
            return None;
        }
        let (streak, sample) = (self.streak.take(), std::mem::take(&mut self.sample));
        let selected = select(map, group, preferred, &sample, reachable)?;
        let windows = match streak {
            Some((previous, windows)) if previous == selected.preferred => windows + 1,
            _ => 1,
        };
        let windows_min = if preferred.is_some() { WINDOWS_TO_CHANGE } else { WINDOWS_TO_SET };
        if windows >= windows_min {
            return Some(selected);
        }
        self.streak = Some((selected.preferred, windows));
        None
    }
}

/// Returns whether `group` may prefer a leader in `datacenter`. It must be one of two or three datacenters with
/// voters. With more, two datacenters are no majority, so a move does not save a round trip.
pub fn may_prefer(map: &ClusterMap, group: GroupId, datacenter: &DatacenterName) -> bool {
    candidates(map, group).contains(&datacenter)
}

/// Returns the datacenters for which [`may_prefer`] holds, in the order of the group's [`voters`].
fn candidates(map: &ClusterMap, group: GroupId) -> Vec<&DatacenterName> {
    let mut ranked: Vec<_> = voters(map, group).into_iter().map(|voter| &voter.datacenter).collect();
    ranked.dedup();
    if (2..=3).contains(&ranked.len()) { ranked } else { Vec::new() }
}

/// Returns the move that one window calls for, if any.
fn select(
    map: &ClusterMap,
    group: GroupId,
    preferred: Option<&DatacenterName>,
    pushes: &BTreeMap<DatacenterName, u64>,
    reachable: &BTreeSet<DatacenterName>,
) -> Option<LeaderMove> {
    if map.phase().is_some() {
        return None;
    }
    let ranked = candidates(map, group);
    let latencies: Vec<Duration> =
        ranked.iter().map(|leader| mean_latency(map, leader, pushes, reachable)).collect();
    let is_reachable = |rank: &usize| reachable.contains(ranked[*rank]);
    let reachable_ranks = || (0..ranked.len()).filter(is_reachable);
    let lowest = reachable_ranks().map(|rank| latencies[rank]).min()?;
    let target = reachable_ranks().find(|rank| latencies[*rank] <= lowest.mul_f64(NEAR_BEST))?;
    let current = match preferred {
        Some(preferred) => ranked.iter().position(|datacenter| *datacenter == preferred)?,
        None => 0,
    };
    let latency_before = if is_reachable(&current) {
        latencies[current]
    } else {
        // Any other datacenter may have won the election.
        reachable_ranks().map(|rank| latencies[rank]).max()?
    };
    let should_move = latency_before > lowest.mul_f64(TOO_SLOW)
        || (preferred.is_some() && !is_reachable(&current))
        || target < current;
    should_move.then(|| LeaderMove {
        preferred: (target > 0).then(|| ranked[target].clone()),
        latency_before,
        latency_after: latencies[target],
    })
}

/// Returns the mean time that `pushes` spend on the WAN until they have their IDs, if the leader is in `leader`.
fn mean_latency(
    map: &ClusterMap,
    leader: &DatacenterName,
    pushes: &BTreeMap<DatacenterName, u64>,
    reachable: &BTreeSet<DatacenterName>,
) -> Duration {
    let followers = reachable.iter().filter(|datacenter| *datacenter != leader);
    let nearest = followers.map(|follower| map.round_trip(leader, follower)).min().unwrap_or_default();
    let total = pushes.values().sum::<u64>() as f64;
    let weighted = pushes.iter().map(|(origin, count)| {
        let latency = if origin == leader { 2 * nearest } else { map.round_trip(origin, leader) };
        latency.mul_f64(*count as f64 / total)
    });
    weighted.sum()
}
