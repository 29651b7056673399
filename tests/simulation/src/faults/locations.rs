//! The faults of the object stores.
//!
//! The oracle's record does not list them, because they excuse nothing: they must delay no push and no recent read.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_testkit::Random;
use trunkline_testkit::objects::{Outage, Request, url_of};
use trunkline_types::archive::ObjectName;
use trunkline_types::{DatacenterName, MutexExt as _};

use crate::cluster::Admin;
use crate::oracle::Archive;
use crate::plan::index;
use crate::simulation::World;

/// Above the stores' timeout for a request, so that some requests time out and others complete late.
const DURATION_MS_MAX: u64 = 14_000;
const GAP_MS_MAX: u64 = 3_000;
/// The maximum delay of a late PUT and of a listing.
const LAG_MS_MAX: u64 = 8_000;

crate::named_enum! {
    /// A fault of one location.
    pub enum LocationFault {
        /// All requests fail, or all of one kind.
        Down = "location down",
        /// Requests get no response until the fault ends.
        Hang = "location hangs",
        /// Only the stores of its own datacenter reach it, and they reach no other location.
        CutOff = "location cut off",
        /// It is slow, loses responses, applies PUTs late, lists stale names and corrupts responses.
        Unreliable = "location unreliable",
        /// It loses its marker, and every object that is intact elsewhere.
        Emptied = "location emptied",
        /// Some objects that are intact elsewhere disappear, or get a flipped bit.
        Damaged = "objects damaged",
        /// The operator gives the datacenter another URL.
        Moved = "location moved",
    }
}

/// Injects faults into the locations of a cluster.
#[derive(Debug)]
pub struct LocationInjector {
    world: World,
    archive: Archive,
    admin: Admin,
    random: Random,
    /// A datacenter whose objects are never damaged, because the others may leave or be destroyed.
    spared: Option<DatacenterName>,
    counts: Mutex<BTreeMap<LocationFault, u64>>,
}

impl LocationInjector {
    /// Creates an injector that damages no object of the datacenter `spared`.
    pub fn new(world: &World, archive: &Archive, admin: Admin, spared: Option<DatacenterName>) -> Self {
        let random = world.random.fork("location faults");
        Self {
            world: world.clone(),
            archive: archive.clone(),
            admin,
            random,
            spared,
            counts: Mutex::default(),
        }
    }

    /// Returns how often each fault has been injected.
    pub fn counts(&self) -> BTreeMap<LocationFault, u64> {
        self.counts.locked().clone()
    }

    /// Injects one random fault after another until `until`. When this returns, only the damage remains.
    pub async fn run(&self, until: Instant) {
        loop {
            sleep(self.time_below(GAP_MS_MAX)).await;
            if Instant::now() >= until {
                return;
            }
            let datacenters = Vec::from_iter(self.archive.locations().into_keys());
            let datacenter = &datacenters[index(&self.random, datacenters.len())];
            let fault = LocationFault::ALL[index(&self.random, LocationFault::ALL.len())];
            let left = until.saturating_duration_since(Instant::now());
            self.inject(fault, datacenter, self.time_below(DURATION_MS_MAX).min(left)).await;
        }
    }

    /// Injects `fault` into the location of `datacenter`. One that lasts is undone after `duration`.
    pub async fn inject(&self, fault: LocationFault, datacenter: &DatacenterName, duration: Duration) {
        let url = self.archive.map().archive[datacenter].url.clone();
        let (objects, location) = (self.archive.objects(), self.archive.objects().location(&url));
        self.world.log(format_args!("{fault}: {url}"));
        *self.counts.locked().entry(fault).or_default() += 1;
        match fault {
            LocationFault::Down if self.random.one_in(2) => location.set_outage(Some(Outage::Unavailable)),
            LocationFault::Down => {
                let requests = [Request::Put, Request::Get, Request::List, Request::Delete];
                location.set_outage_of(requests[index(&self.random, requests.len())], Some(Outage::Refuse));
            }
            LocationFault::Hang => location.set_outage(Some(Outage::Hang)),
            LocationFault::CutOff => objects.cut_off(&datacenter.0),
            LocationFault::Unreliable => {
                location.set_latency(self.time_below(1_000));
                location.lose_responses(3 + self.random.below(8));
                location.corrupt_reads(3 + self.random.below(8));
                self.archive.record_corrupt_responses(duration);
                location.apply_puts_late(3 + self.random.below(8), self.time_below(LAG_MS_MAX));
                location.set_listing_lag(self.time_below(LAG_MS_MAX));
            }
            LocationFault::Emptied | LocationFault::Damaged => return self.damage(fault, datacenter, &url),
            LocationFault::Moved => return self.move_location(datacenter).await,
        }
        sleep(duration).await;
        location.heal();
        objects.reconnect();
        self.world.log(format_args!("{fault} is over"));
    }

    fn damage(&self, fault: LocationFault, datacenter: &DatacenterName, url: &str) {
        if self.spared.as_ref() == Some(datacenter) {
            return;
        }
        let (cluster, location) = (self.archive.map().cluster, self.archive.objects().location(url));
        let mut others = self.archive.locations();
        others.retain(|name, other| {
            other.url != url && self.spared.as_ref().is_none_or(|spared| spared == name)
        });
        let is_emptied = fault == LocationFault::Emptied;
        for path in location.paths().into_iter().filter(|_| is_emptied || self.random.one_in(4)) {
            let Some(name) = ObjectName::from_path(cluster, &path) else {
                // Without these, only an operator may restore the marker.
                let is_elsewhere = others
                    .values()
                    .any(|other| self.archive.objects().location(&other.url).get(&path).is_some());
                if is_emptied
                    && is_elsewhere
                    && self.archive.committed(|committed| committed.names().next().is_some())
                {
                    location.remove(&path);
                }
                continue;
            };
            if !others.values().any(|other| self.archive.is_intact(&other.url, name)) {
                continue;
            }
            if is_emptied || self.random.one_in(2) || !self.archive.is_intact(url, name) {
                location.remove(&path);
            } else {
                location.corrupt(&path, self.random.bits());
            }
            self.archive.record_damage(url, name);
        }
    }

    /// Makes one attempt, which fails while a store is down.
    async fn move_location(&self, datacenter: &DatacenterName) {
        let url = format!("{}-{}", url_of(&datacenter.0), self.counts()[&LocationFault::Moved]);
        if let Err(status) = self.admin.set_locations(&[(&datacenter.0, &url)]).await {
            self.world.log(format_args!("the location of {datacenter} has not moved: {status}"));
        }
    }

    fn time_below(&self, ms: u64) -> Duration {
        Duration::from_millis(self.random.below(ms))
    }
}

/// Removes all objects of the location of `datacenter`, which is destroyed, and makes its requests fail.
pub(super) fn destroy_location(archive: &Archive, datacenter: &DatacenterName) {
    let map = archive.map();
    let Some(own) = map.archive.get(datacenter) else { return };
    for url in own.previous_url.iter().chain([&own.url]) {
        let location = archive.objects().location(url);
        let names = location.names(map.cluster);
        location.empty();
        names.into_iter().for_each(|name| archive.record_damage(url, name));
        location.set_outage(Some(Outage::Unavailable));
    }
}
