//! A fault in which the only remote copy of a datacenter's messages is destroyed before they are ordered. The
//! reports about that copy must no longer count towards ordering.

use trunkline_testkit::network::Side;
use trunkline_types::{Node, Role};

use super::Kind;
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
    pub(super) async fn holder_lost(&self) {
        let Some(_turn) = self.may_lose_a_disk() else { return };
        // The replacement request comes from the first datacenter, so that one is never cut off.
        let Some(origin) = self.random.pick(&self.plan.topology.datacenters[1..]).copied() else { return };
        let is_away = |node: &Node| node.datacenter.0 != origin;
        let Some(holder) = self.any_node(|node| node.role == Role::MessageStore && is_away(node)) else {
            return;
        };
        let what = format!("{holder} alone has what {origin} takes");
        let begun = self.begins(Kind::HolderLost, [holder.clone()], [origin.to_owned()], &what);
        self.busy().insert(holder.clone());
        let is_other = |node: &Node| is_away(node) && node.name != holder;
        let is_store = |node: &Node| node.role == Role::MessageStore;
        let (datacenter, lost) = ([Side::datacenter(origin)], [Side::node(&holder)]);
        let origins = self.sides(|node| is_store(node) && !is_away(node));
        let (others, stores) = (self.sides(is_other), self.sides(|node| is_store(node) && is_other(node)));
        self.part(&datacenter, &others);
        self.part(&origins, &stores);
        self.part(&lost, &stores);
        self.wait(4_000, 8_000).await;
        self.take_down(&holder);
        self.part(&datacenter, &lost);
        self.part(&origins, &lost);
        self.join(&lost, &stores);
        self.wait(1, 1_000).await;
        let new = self.take_place(&holder).await;
        self.wait(500, 2_000).await;
        self.join(&datacenter, &others);
        self.join(&datacenter, &lost);
        self.wait(4_000, 9_000).await;
        self.join(&origins, &stores);
        self.join(&origins, &lost);
        self.caught_up(&new).await;
        self.busy().remove(&holder);
        self.ends(begun);
    }

    fn sides(&self, wanted: impl Fn(&Node) -> bool) -> Vec<Side> {
        let cluster = self.cluster();
        cluster.names().filter(|name| wanted(cluster.node(name))).map(Side::node).collect()
    }

    /// Cuts every link between `these` and `those`.
    fn part(&self, these: &[Side], those: &[Side]) {
        these.iter().for_each(|this| those.iter().for_each(|that| self.world.network.cut(this, that)));
    }

    fn join(&self, these: &[Side], those: &[Side]) {
        these.iter().for_each(|this| those.iter().for_each(|that| self.world.network.heal(this, that)));
    }
}
