//! Scripts for the difficult cases of resizing. They run under the usual load and checks.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_testkit::network::Side;
use trunkline_types::{DatacenterName, Node, Phase, Role};

use super::edits::Edit;
use super::{Operation, Operator, SLOW_RATE, phase_of};
use crate::faults::FaultKind;

/// The time in which every publisher pushes at least once.
const SOME_PUSHES: Duration = Duration::from_secs(5);
/// The time in which a map reaches all nodes that are connected.
const MAP_SPREADS: Duration = Duration::from_millis(300);
/// The number of map versions from the start of a change to its switch.
const SWITCH: u64 = 2;
/// The push server of the datacenter that swaps its stores.
const PUSH_SERVER: &str = "sea-push-1";

/// A scripted run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Case {
    /// A datacenter swaps all its stores. It is cut off and loses its voter when only one leaver has the switch.
    CutOffAtSwitch,
    /// A datacenter swaps all its stores. At the switch, its latest `LOCAL` records exist only on the leavers.
    RecordsOnlyOnLeavers,
    /// A datacenter swaps all its stores, and its push server keeps the map of `Vote` until the change has ended.
    PushServerMissesSwitch,
    /// For some time, the only followers that the stores of a datacenter can reach are learners.
    LearnerIsOnlyFollower,
    /// The stores of a datacenter drop buckets and gain them again, within groups that they follow. One gain is cancelled.
    RegainBuckets,
    /// A cluster grows from three voters to nine and shrinks again, while one voter keeps an old map.
    VotersGrowAndShrink,
    /// A new datacenter fails in `Vote`, and the change is cancelled.
    CancelInVote,
    /// A cluster of one store and one voter replaces that voter, and grows to three datacenters and two replicas.
    GrowFromOneProcess,
    /// A cluster loses its second datacenter, adds it again, and shrinks to one datacenter.
    RemoveDatacenters,
    /// A store is replaced in `Verify`, and a voter loses its disk before the change has ended.
    ReplaceInVerify,
}

impl Case {
    /// All cases.
    pub const ALL: [Self; 10] = [
        Self::CutOffAtSwitch,
        Self::RecordsOnlyOnLeavers,
        Self::PushServerMissesSwitch,
        Self::LearnerIsOnlyFollower,
        Self::RegainBuckets,
        Self::VotersGrowAndShrink,
        Self::CancelInVote,
        Self::GrowFromOneProcess,
        Self::RemoveDatacenters,
        Self::ReplaceInVerify,
    ];

    /// Returns the numbers of datacenters, of stores in each, and of replicas with which the cluster starts.
    pub(crate) fn initial_shape(self) -> (usize, u16, u16) {
        match self {
            Self::GrowFromOneProcess => (1, 1, 1),
            Self::CancelInVote => (2, 2, 2),
            Self::RegainBuckets => (2, 3, 2),
            _ => (3, 2, 2),
        }
    }
}

impl Operator {
    pub(super) async fn run_case(&self, case: Case) {
        sleep(SOME_PUSHES).await;
        match case {
            Case::CutOffAtSwitch => self.cut_off_at_switch().await,
            Case::RecordsOnlyOnLeavers => self.records_only_on_leavers().await,
            Case::PushServerMissesSwitch => self.push_server_misses_switch().await,
            Case::LearnerIsOnlyFollower => self.learner_is_only_follower().await,
            Case::RegainBuckets => self.regain_buckets().await,
            Case::VotersGrowAndShrink => self.voters_grow_and_shrink().await,
            Case::CancelInVote => self.cancel_in_vote().await,
            Case::GrowFromOneProcess => {
                self.complete(self.replace_voter(Role::MessageId, &"nyc".into())).await;
                self.complete(self.add_datacenter("mci", 1)).await;
                self.complete(self.set_replicas(2)).await;
                self.complete(self.add_datacenter("sea", 3)).await;
                self.isolate_stores("sea", SOME_PUSHES).await;
            }
            Case::RemoveDatacenters => {
                self.lose_datacenter("mci").await;
                self.complete(self.add_datacenter("mci", 2)).await;
                // Trims must wait for sea, which now has the position that the lost datacenter had.
                self.isolate_stores("sea", self.injector.plan.short_retention + SOME_PUSHES).await;
                self.complete(self.remove_datacenter("sea")).await;
                self.isolate_stores("mci", SOME_PUSHES).await;
                self.complete(self.remove_datacenter("mci")).await;
            }
            Case::ReplaceInVerify => self.replace_in_verify().await,
        }
    }

    async fn complete(&self, edit: Edit) {
        let change = self.start(&edit, 0).await;
        self.finish(&edit, change).await;
    }

    fn swap_all_stores(&self, datacenter: &DatacenterName) -> Edit {
        let (new, old) = (
            self.new_nodes(Role::MessageStore, datacenter, 2),
            self.old_nodes(Role::MessageStore, datacenter, 2),
        );
        Edit::new(Operation::SwapStores, new, old)
    }

    /// Returns the names of the stores that match `predicate`.
    fn stores(&self, predicate: impl Fn(&Node) -> bool) -> Vec<String> {
        self.names(|node| node.role == Role::MessageStore && predicate(node))
    }

    /// Cuts the links between `these` and `those` while `meanwhile` runs.
    async fn cut_during(&self, these: &[String], those: &[String], meanwhile: impl Future<Output = ()>) {
        let injector = &self.injector;
        let pairs = these.iter().flat_map(|this| those.iter().map(move |that| (this, that)));
        let links: Vec<_> = pairs
            .filter(|(this, that)| this != that)
            .map(|(this, that)| (Side::node(this), Side::node(that)))
            .collect();
        let nodes = these.iter().chain(those).cloned();
        let fault =
            injector.record_start(FaultKind::CutNodes, nodes, [], &format!("{these:?} and {those:?}"));
        links.iter().for_each(|(this, that)| injector.world.network.cut(this, that));
        meanwhile.await;
        links.iter().for_each(|(this, that)| injector.world.network.heal(this, that));
        injector.record_end(fault);
    }

    /// Cuts the stores of a datacenter off from all other stores, but not from the voters.
    async fn isolate_stores(&self, datacenter: &str, duration: Duration) {
        let [inside, outside] =
            [true, false].map(|is_inside| self.stores(|node| (node.datacenter.0 == datacenter) == is_inside));
        self.cut_during(&inside, &outside, sleep(duration)).await;
    }

    async fn cut_off_at_switch(&self) {
        let (injector, edit) = (&self.injector, self.swap_all_stores(&"sea".into()));
        let change = self.start(&edit, 0).await;
        let delayed = injector.delay_maps(self.stores(|node| node.datacenter.0 == "sea"), change + SWITCH);
        // This delay is not recorded as a fault, so that it excuses no failed push.
        injector.cluster().delay_maps(PUSH_SERVER, Some(change + SWITCH));
        self.wait_for_phase(change, Phase::Drain).await;
        let voter = "sea-message-id-1";
        let fault =
            injector.record_start(FaultKind::CutDatacenters, [voter.to_owned()], ["sea".to_owned()], "sea");
        // The leaver has received the map, and applies it only after the cut.
        sleep(MAP_SPREADS).await;
        injector.cluster().cut_off("sea");
        injector.take_down(voter);
        injector.cluster().delay_maps(&edit.removed[0].name, None);
        sleep(2 * SOME_PUSHES).await;
        injector.cluster().heal();
        injector.bring_up(voter);
        injector.cluster().delay_maps(PUSH_SERVER, None);
        injector.release_maps(delayed);
        injector.record_end(fault);
        self.finish(&edit, change).await;
    }

    async fn records_only_on_leavers(&self) {
        let (injector, edit) = (&self.injector, self.swap_all_stores(&"sea".into()));
        let change = self.start(&edit, 0).await;
        let leavers = self.stores(|node| edit.removed.iter().any(|old| old.id == node.id));
        let others = self.stores(|node| !leavers.contains(&node.name));
        let names = leavers.iter().cloned().chain([PUSH_SERVER.to_owned()]).collect();
        let delayed = injector.delay_maps(names, change + SWITCH);
        self.wait_for_phase(change, Phase::Vote).await;
        let switch_late = async {
            sleep(SOME_PUSHES / 2).await;
            injector.release_maps(delayed);
            sleep(SOME_PUSHES).await;
        };
        self.cut_during(&leavers, &others, switch_late).await;
        self.finish(&edit, change).await;
    }

    async fn push_server_misses_switch(&self) {
        let edit = self.swap_all_stores(&"sea".into());
        let change = self.start(&edit, 0).await;
        self.injector.cluster().delay_maps(PUSH_SERVER, Some(change + SWITCH));
        // The drained leavers miss the end of the change and the closing of their logs, so they keep running.
        let leavers: Vec<String> = edit.removed.iter().map(|node| node.name.clone()).collect();
        self.wait_for_phase(change, Phase::Verify).await;
        let push_after_change = async {
            self.wait_until(|map| map.change.is_none()).await;
            sleep(SOME_PUSHES).await;
        };
        self.cut_during(&leavers, &self.names(|node| node.role == Role::MessageId), push_after_change).await;
        self.finish(&edit, change).await;
        sleep(SOME_PUSHES).await;
        self.injector.cluster().delay_maps(PUSH_SERVER, None);
    }

    async fn learner_is_only_follower(&self) {
        let edit = self.swap_all_stores(&"sea".into());
        let change = self.start(&edit, 0).await;
        let old = self.stores(|node| edit.removed.iter().any(|old| old.id == node.id));
        let replicas = self.stores(|node| edit.added.iter().all(|new| new.name != node.name));
        // The change cannot switch while the replicas have the map of `Copy`.
        let delayed = self.injector.delay_maps(replicas.clone(), change + 1);
        self.cut_during(&old, &replicas, sleep(SOME_PUSHES)).await;
        self.cancel(change).await;
        self.injector.release_maps(delayed);
        self.finish(&edit, change).await;
    }

    async fn regain_buckets(&self) {
        self.complete(self.set_replicas(1)).await;
        let edit = self.set_replicas(3);
        let change = self.start(&edit, SLOW_RATE / 10).await;
        sleep(MAP_SPREADS * 4).await;
        self.cancel(change).await;
        self.finish(&edit, change).await;
        self.complete(self.set_replicas(3)).await;
        self.complete(self.set_replicas(2)).await;
    }

    async fn voters_grow_and_shrink(&self) {
        let injector = &self.injector;
        self.complete(self.set_voters(3)).await;
        let edit = self.set_voters(1);
        // A leader with the old map must not restore the nine voters.
        let leavers =
            edit.removed.iter().filter(|node| node.datacenter.0 == "nyc").map(|node| node.name.clone());
        let delayed = injector.delay_maps(leavers.collect(), self.map().version + 2);
        let change = self.start(&edit, 0).await;
        sleep(SOME_PUSHES).await;
        injector.release_maps(delayed);
        self.finish(&edit, change).await;
    }

    async fn cancel_in_vote(&self) {
        let (injector, edit) = (&self.injector, self.add_datacenter("sea", 2));
        let change = self.start(&edit, 0).await;
        self.wait_for_phase(change, Phase::Vote).await;
        let names: Vec<String> = edit.added.iter().map(|node| node.name.clone()).collect();
        let fault = injector.record_start(FaultKind::Outage, names.clone(), ["sea".to_owned()], "sea");
        names.iter().for_each(|name| injector.remove_node(name));
        sleep(SOME_PUSHES).await;
        assert_eq!(phase_of(&self.map(), change), Some(Phase::Vote), "the change waits for sea");
        self.cancel(change).await;
        self.finish(&edit, change).await;
        injector.record_end(fault);
    }

    async fn replace_in_verify(&self) {
        let (injector, edit) = (&self.injector, self.swap_all_stores(&"mci".into()));
        let change = self.start(&edit, 0).await;
        self.wait_for_phase(change, Phase::Verify).await;
        let (store, voter) = (edit.added[0].name.as_str(), "sea-message-id-1");
        let fault = injector.record_start(
            FaultKind::DiskLost,
            [store, voter].map(str::to_owned),
            [],
            "a store and a voter",
        );
        [store, voter].into_iter().for_each(|name| injector.take_down(name));
        let new_voter = injector.replace_node(voter).await;
        injector.replace_and_catch_up(store).await;
        injector.wait_for_catch_up(&new_voter).await;
        injector.record_end(fault);
        self.finish(&edit, change).await;
    }
}
