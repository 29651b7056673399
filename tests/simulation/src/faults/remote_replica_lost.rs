//! A fault in which the only remote copy of a datacenter's messages is destroyed before they are ordered. The
//! reports about that copy must no longer count towards ordering.

use trunkline_testkit::network::Side;
use trunkline_types::{Node, Role};

use super::FaultKind;
use super::inject::Injector;

impl Injector {
    /// Injects the fault in four steps:
    ///
    /// 1. Cuts the origin datacenter off from everything except one remote store, and that store from all
    ///    other stores. Voters learn about the origin's messages only from that store.
    /// 2. Destroys the store's disk and replaces the store.
    /// 3. Reconnects the origin datacenter to the voters.
    /// 4. Reconnects the origin's stores to the other stores. Until this step, messages that only the origin
    ///    has must not get an ID.
    pub(super) async fn remote_replica_lost(&self) {
        let Some(_permit) = self.try_acquire_disk_loss() else { return };
        // The replacement request comes from the first datacenter, so that one is never cut off.
        let Some(origin) = self.random.pick(&self.topology().datacenters[1..]).copied() else { return };
        let is_remote = |node: &Node| node.datacenter.0 != origin;
        let Some(replica) = self.any_member(|node| node.role == Role::MessageStore && is_remote(node)) else {
            return;
        };
        let description = format!("{replica} is the only remote replica of the logs of {origin}");
        let fault = self.record_start(
            FaultKind::OnlyRemoteReplicaLost,
            [replica.clone()],
            [origin.to_owned()],
            &description,
        );
        self.busy().insert(replica.clone());
        let is_other = |node: &Node| is_remote(node) && node.name != replica;
        let is_store = |node: &Node| node.role == Role::MessageStore;
        let (datacenter, lost) = ([Side::datacenter(origin)], [Side::node(&replica)]);
        let origins = self.sides(|node| is_store(node) && !is_remote(node));
        let (others, stores) = (self.sides(is_other), self.sides(|node| is_store(node) && is_other(node)));
        self.cut_all(&datacenter, &others);
        self.cut_all(&origins, &stores);
        self.cut_all(&lost, &stores);
        self.sleep_random(4_000, 8_000).await;
        self.take_down(&replica);
        self.cut_all(&datacenter, &lost);
        self.cut_all(&origins, &lost);
        self.heal_all(&lost, &stores);
        self.sleep_random(1, 1_000).await;
        let new = self.replace_node(&replica).await;
        self.sleep_random(500, 2_000).await;
        self.heal_all(&datacenter, &others);
        self.heal_all(&datacenter, &lost);
        self.sleep_random(4_000, 9_000).await;
        self.heal_all(&origins, &stores);
        self.heal_all(&origins, &lost);
        self.wait_for_catch_up(&new).await;
        self.record_end(fault);
    }

    fn sides(&self, wanted: impl Fn(&Node) -> bool) -> Vec<Side> {
        let cluster = self.cluster();
        cluster.names().filter(|name| wanted(cluster.node(name))).map(Side::node).collect()
    }

    /// Cuts every link between `these` and `those`.
    fn cut_all(&self, these: &[Side], those: &[Side]) {
        these.iter().for_each(|this| those.iter().for_each(|that| self.world.network.cut(this, that)));
    }

    fn heal_all(&self, these: &[Side], those: &[Side]) {
        these.iter().for_each(|this| those.iter().for_each(|that| self.world.network.heal(this, that)));
    }
}
