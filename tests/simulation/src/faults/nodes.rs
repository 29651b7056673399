//! Faults of nodes that keep their disks.

use std::collections::BTreeMap;

use trunkline_testkit::network::Side;
use trunkline_types::{Bucket, Role};

use super::FaultKind;
use super::inject::{ActiveFault, Injector};

const DAY_MS: u64 = 86_400_000;
/// The error of a clock that is wrong throughout the fault phase.
const SKEW_MS: i64 = 3_600_000;
/// The longest pause of a node.
pub(super) const PAUSE_MS_MAX: u64 = 6_000;

impl Injector {
    pub(super) async fn crash(&self) {
        // Crash stateful nodes twice as often as stateless ones.
        let stateful = !self.random.one_in(3);
        if let Some(node) = self.any_node(|node| node.role.is_stateful() == stateful) {
            let away_ms = if self.random.one_in(4) { 50 } else { 6_000 };
            self.crash_for(FaultKind::Crash, &node, 1, away_ms).await;
        }
    }

    async fn crash_for(&self, kind: FaultKind, node: &str, min_ms: u64, max_ms: u64) {
        let fault = self.record_start(kind, [node.to_owned()], [], node);
        self.take_down(node);
        self.sleep_random(min_ms, max_ms).await;
        self.bring_up(node);
        self.record_end(fault);
    }

    pub(super) async fn pause(&self) {
        if let Some(node) = self.any_node(|_| true) {
            self.pause_for(FaultKind::Pause, &node, 50, PAUSE_MS_MAX).await;
        }
    }

    async fn pause_for(&self, kind: FaultKind, node: &str, min_ms: u64, max_ms: u64) {
        let fault = self.record_start(kind, [node.to_owned()], [], &format!("{node} is paused"));
        let process = self.cluster().process(node).cloned();
        self.busy().insert(node.to_owned());
        process.iter().for_each(|process| process.pause());
        self.sleep_random(min_ms, max_ms).await;
        process.iter().for_each(|process| process.resume());
        self.busy().remove(node);
        self.record_end(fault);
    }

    /// Keeps a node down until the others have discarded the log entries or order events that it needs.
    pub(super) async fn long_crash(&self, role: Role, kind: FaultKind) {
        let is_candidate = |other: Role| match role {
            Role::MessageStore => other == Role::MessageStore,
            _ => matches!(other, Role::MessageId | Role::SubscriptionPosition),
        };
        if let Some(node) = self.any_node(|node| is_candidate(node.role)) {
            self.crash_for(kind, &node, 8_000, 18_000).await;
        }
    }

    /// Disrupts the highest-ranked store of some bucket, which is probably acting as a relay.
    pub(super) async fn relay_switch(&self) {
        let relays: Vec<String> = {
            let cluster = self.cluster();
            let map = cluster.map();
            let buckets = 0..u16::try_from(map.buckets).unwrap_or(u16::MAX);
            let datacenter = self.any_datacenter().into();
            let first =
                |bucket| trunkline_placement::replicas_in(&map, Bucket(bucket), &datacenter).first().copied();
            buckets.filter_map(first).map(|node| node.name.clone()).collect()
        };
        if let Some(node) = self.any_node(|node| relays.contains(&node.name)) {
            match self.random.below(3) {
                0 => self.crash_for(FaultKind::RelaySwitch, &node, 300, 4_000).await,
                1 => self.pause_for(FaultKind::RelaySwitch, &node, 300, 4_000).await,
                _ => self.cut_from_others(FaultKind::RelaySwitch, &node).await,
            }
        }
    }

    pub(super) async fn leader_change(&self) {
        let leaders = self.rare.leaders();
        if let Some(node) = self.any_node(|node| leaders.contains(&node.name)) {
            match self.random.below(3) {
                0 => self.crash_for(FaultKind::LeaderChange, &node, 200, 4_000).await,
                1 => self.pause_for(FaultKind::LeaderChange, &node, 500, 4_000).await,
                _ => self.cut_from_others(FaultKind::LeaderChange, &node).await,
            }
        }
    }

    async fn cut_from_others(&self, kind: FaultKind, node: &str) {
        let fault = self.record_start(kind, [node.to_owned()], [], &format!("{node} is cut off"));
        let (node, others) = (Side::node(node), Side::Others);
        self.world.network.cut(&node, &others);
        self.sleep_random(500, 5_000).await;
        self.world.network.heal(&node, &others);
        self.record_end(fault);
    }

    /// Makes a store's disk report that it is full for some time.
    pub(super) async fn disk_full(&self) {
        let Some(name) = self.any_node(|node| node.role == Role::MessageStore) else { return };
        let fault = self.record_start(FaultKind::DiskFull, [name.clone()], [], &name);
        self.cluster().disk(&name).set_has_room(false);
        self.sleep_random(500, 8_000).await;
        self.cluster().disk(&name).set_has_room(true);
        self.record_end(fault);
    }

    pub(super) async fn clock(&self) {
        // Pick a leader half of the time, to catch mutants that trust only the leader's clock.
        let leaders = self.rare.leaders();
        let leads = self.random.one_in(2);
        let Some(node) = self.any_node(|node| leaders.contains(&node.name) == leads) else { return };
        let (agreed_ms, mut offsets) = (self.clock_offset_ms(), BTreeMap::new());
        match self.random.below(4) {
            0 => {}
            // Every node has a different wrong time.
            1 => offsets.extend(self.cluster().names().map(|name| (name.to_owned(), self.clock_offset_ms()))),
            // All ordering voters agree on the wrong time.
            _ => offsets.extend(
                self.cluster().map().members_of(Role::MessageId).map(|voter| (voter.name.clone(), agreed_ms)),
            ),
        }
        offsets.insert(node, agreed_ms);
        let set_clocks = |are_wrong: bool| {
            let cluster = self.cluster();
            for (node, offset_ms) in &offsets {
                if let Some(process) = cluster.process(node) {
                    process.set_clock_offset_ms(if are_wrong {
                        *offset_ms
                    } else {
                        cluster.clock_offset_ms(node)
                    });
                }
            }
        };
        let fault = self.record_start(FaultKind::ClockJump, [], [], &format!("offsets in ms: {offsets:?}"));
        set_clocks(true);
        self.sleep_random(500, 8_000).await;
        set_clocks(false);
        self.record_end(fault);
    }

    /// Gives wrong wall clocks to all nodes that must not rely on theirs: every node except the message-id voters, and
    /// one of those if the others keep a majority. This is not recorded as a fault, because it excuses nothing.
    pub fn skew_clocks(&self) {
        let (mut cluster, topology) = (self.cluster(), &self.plan.topology);
        let (voters, mut names): (Vec<String>, Vec<String>) =
            cluster.names().map(str::to_owned).partition(|name| cluster.node(name).role == Role::MessageId);
        let has_majority = topology.can_lose_a_voter() && self.plan.resizing.is_none();
        names.extend(self.random.pick(&voters).filter(|_| has_majority).cloned());
        for name in names {
            let offset_ms = if self.random.one_in(2) { SKEW_MS } else { -SKEW_MS };
            self.world.log(format_args!("the clock of {name} is off by {offset_ms} ms"));
            cluster.set_clock_offset_ms(&name, offset_ms);
            if offset_ms > 0 && voters.contains(&name) {
                self.oracle.with(|record| record.is_voter_ahead = true);
            }
        }
    }

    /// Undoes [`Self::skew_clocks`].
    pub fn correct_clocks(&self) {
        let mut cluster = self.cluster();
        let names: Vec<String> = cluster.names().map(str::to_owned).collect();
        names.iter().for_each(|name| cluster.set_clock_offset_ms(name, 0));
    }

    fn clock_offset_ms(&self) -> i64 {
        let max_ms = [1_000, 30_000, 3_600_000, 100 * DAY_MS][crate::plan::index(&self.random, 4)];
        let offset_ms = i64::try_from(self.random.below(max_ms)).unwrap_or(0);
        // Most jumps go forward, because those could expire messages.
        if self.random.one_in(3) { -offset_ms } else { offset_ms }
    }
}

/// Power outages of whole datacenters.
impl Injector {
    pub(super) async fn outage(&self) {
        let datacenter = self.any_datacenter();
        let outage = self.power_fails(FaultKind::Outage, datacenter);
        self.sleep_random(500, 14_000).await;
        self.power_returns(outage);
    }

    pub(super) async fn outage_twice(&self) {
        let datacenter = self.any_datacenter();
        for pause_ms in [4_000, 1] {
            let outage = self.power_fails(FaultKind::OutageTwice, datacenter);
            self.sleep_random(300, 8_000).await;
            self.power_returns(outage);
            self.sleep_random(0, pause_ms).await;
        }
    }

    /// Starts a second outage while the first datacenter is catching up. It hits the same datacenter or one
    /// that it is catching up from.
    pub(super) async fn outage_in_catch_up(&self) {
        let first = self.any_datacenter();
        let outage = self.power_fails(FaultKind::OutageInCatchUp, first);
        self.sleep_random(5_000, 12_000).await;
        self.power_returns(outage);
        self.sleep_random(100, 1_500).await;
        let second = self.any_datacenter();
        let outage = self.power_fails(FaultKind::OutageInCatchUp, second);
        self.sleep_random(500, 6_000).await;
        self.power_returns(outage);
    }

    fn power_fails(&self, kind: FaultKind, datacenter: &str) -> (ActiveFault, Vec<String>) {
        let nodes: Vec<String> = {
            let (cluster, busy) = (self.cluster(), self.busy());
            let is_affected =
                |name: &&str| cluster.node(name).datacenter.0 == datacenter && !busy.contains(*name);
            cluster.live().into_iter().filter(is_affected).map(str::to_owned).collect()
        };
        let fault = self.record_start(kind, nodes.iter().cloned(), [datacenter.to_owned()], datacenter);
        nodes.iter().for_each(|node| self.take_down(node));
        (fault, nodes)
    }

    fn power_returns(&self, (fault, nodes): (ActiveFault, Vec<String>)) {
        nodes.iter().for_each(|node| self.bring_up(node));
        self.record_end(fault);
    }
}

/// The nodes whose maps are delayed.
pub(super) struct DelayedMaps(ActiveFault, Vec<String>);

/// A fault in which some nodes keep an old cluster map while the others move on.
impl Injector {
    /// Delays the maps of random nodes, starting with one of the next versions.
    pub(super) async fn stale_map(&self) {
        let one_in = 2 + self.random.below(5);
        let names =
            self.cluster().names().filter(|_| self.random.one_in(one_in)).map(str::to_owned).collect();
        let delayed = self.delay_maps(names, self.map().version + 1 + self.random.below(3));
        self.sleep_random(1_000, 8_000).await;
        self.release_maps(delayed);
    }

    pub(super) fn delay_maps(&self, names: Vec<String>, version: u64) -> DelayedMaps {
        // A store's old map does not excuse a failed push. A push server that misses a whole change knows no replica.
        let affected: Vec<String> = {
            let cluster = self.cluster();
            names.iter().for_each(|name| cluster.delay_maps(name, Some(version)));
            names.iter().filter(|name| cluster.node(name).role != Role::MessageStore).cloned().collect()
        };
        let description = format!("from version {version} on {}", names.join(", "));
        DelayedMaps(self.record_start(FaultKind::StaleMap, affected, [], &description), names)
    }

    pub(super) fn release_maps(&self, DelayedMaps(fault, names): DelayedMaps) {
        names.iter().for_each(|name| self.cluster().delay_maps(name, None));
        self.record_end(fault);
    }
}
