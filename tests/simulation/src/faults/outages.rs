//! Power outages of whole datacenters.

use super::FaultKind;
use super::inject::{ActiveFault, Injector};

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
