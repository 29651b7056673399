//! The emulated WAN of `trunkline dev`: latency, bandwidth and network cuts between datacenters. All nodes of
//! the process share it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_types::{DatacenterName, MutexExt as _};

/// One direction of the link between two datacenters.
#[derive(Debug)]
pub(crate) struct WanLink {
    /// Half of the round trip.
    delay: Duration,
    /// The bandwidth of each connection in bytes per second, or `None` for unlimited.
    rate: Option<u64>,
    cut: watch::Sender<bool>,
    bytes: AtomicU64,
}

impl WanLink {
    pub(crate) fn new(delay: Duration, rate: Option<u64>) -> Self {
        Self { delay, rate, cut: watch::Sender::new(false), bytes: AtomicU64::new(0) }
    }

    /// Returns the arrival time of `bytes` bytes sent at `now`, behind earlier bytes that are due at `after`.
    pub(crate) fn due(&self, now: Instant, after: Instant, bytes: usize) -> Instant {
        let Some(rate) = self.rate else {
            return (now + self.delay).max(after);
        };
        let nanos = (bytes as u64).saturating_mul(1_000_000_000) / rate.max(1);
        (now + self.delay).max(after) + Duration::from_nanos(nanos)
    }

    /// Resolves once the link is not cut.
    pub(crate) async fn wait_until_up(&self) {
        let mut cut = self.cut.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = cut.wait_for(|cut| !cut).await;
    }

    pub(crate) fn record_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn set_cut(&self, cut: bool) {
        self.cut.send_if_modified(|was| std::mem::replace(was, cut) != cut);
    }

    /// Waits for one round trip, like a TCP handshake. Stalls while either direction is cut.
    pub(crate) async fn handshake(&self, inbound: &Self) {
        self.wait_until_up().await;
        sleep(self.delay).await;
        inbound.wait_until_up().await;
        sleep(inbound.delay).await;
    }
}

/// The outbound and the inbound direction.
pub(crate) type WanLinkPair = (Arc<WanLink>, Arc<WanLink>);

/// The traffic that the emulated WAN has carried from one datacenter to another, and the delay of that link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WanBytes {
    /// The sending datacenter.
    pub from: DatacenterName,
    /// The receiving datacenter.
    pub to: DatacenterName,
    /// The number of bytes delivered.
    pub bytes: u64,
    /// The one-way delay.
    pub delay: Duration,
}

/// An emulated WAN: the links between datacenters, and the datacenter of each address.
#[derive(Debug)]
pub struct Wan {
    links: BTreeMap<(DatacenterName, DatacenterName), Arc<WanLink>>,
    datacenter_of: RwLock<BTreeMap<String, DatacenterName>>,
    cut: Mutex<BTreeSet<DatacenterName>>,
}

impl Wan {
    /// Creates an emulated WAN. `round_trips` gives the round-trip time of each pair of datacenters, listed once
    /// per pair. `bytes_per_second` limits each direction of each connection; `None` means no limit.
    pub fn new(
        round_trips: impl IntoIterator<Item = (DatacenterName, DatacenterName, Duration)>,
        bytes_per_second: Option<u64>,
    ) -> Self {
        let mut links = BTreeMap::new();
        for (a, b, round_trip) in round_trips {
            for pair in [(a.clone(), b.clone()), (b, a)] {
                links.insert(pair, Arc::new(WanLink::new(round_trip / 2, bytes_per_second)));
            }
        }
        Self { links, datacenter_of: RwLock::default(), cut: Mutex::default() }
    }

    /// Records that `address` is in `datacenter`, so that connections to it from other datacenters are delayed.
    pub fn add_address(&self, address: impl Into<String>, datacenter: DatacenterName) {
        self.datacenter_of.write().unwrap_or_else(PoisonError::into_inner).insert(address.into(), datacenter);
    }

    /// Returns the links to and from `address`, or `None` if it is in the same datacenter or unknown.
    pub(crate) fn links(&self, from: &DatacenterName, address: &str) -> Option<WanLinkPair> {
        let to = self.datacenter_of.read().unwrap_or_else(PoisonError::into_inner).get(address)?.clone();
        let outbound = self.links.get(&(from.clone(), to.clone()))?;
        let inbound = self.links.get(&(to, from.clone()))?;
        Some((outbound.clone(), inbound.clone()))
    }

    /// Emulates a network cut between `datacenter` and all others, until [`Wan::heal`] is called. Bytes that
    /// are already in flight are held back too. Returns `false` if the datacenter is unknown.
    pub fn cut(&self, datacenter: &DatacenterName) -> bool {
        self.change(datacenter, |cut| {
            cut.insert(datacenter.clone());
        })
    }

    /// Ends a datacenter's network cut. Its links to other cut-off datacenters stay down. Returns false if
    /// the datacenter is unknown.
    pub fn heal(&self, datacenter: &DatacenterName) -> bool {
        self.change(datacenter, |cut| {
            cut.remove(datacenter);
        })
    }

    fn change(
        &self,
        datacenter: &DatacenterName,
        change: impl FnOnce(&mut BTreeSet<DatacenterName>),
    ) -> bool {
        if !self.links.keys().any(|(from, _)| from == datacenter) {
            return false;
        }
        let mut cut = self.cut.locked();
        change(&mut cut);
        for ((from, to), link) in &self.links {
            link.set_cut(cut.contains(from) || cut.contains(to));
        }
        true
    }

    /// Returns the datacenters that [`Wan::cut`] has cut off from the others and that are not healed yet.
    pub fn cut_off(&self) -> BTreeSet<DatacenterName> {
        self.cut.locked().clone()
    }

    /// Returns the bytes carried so far by each one-way link between datacenters, sorted by sender and then by
    /// receiver.
    pub fn bytes(&self) -> Vec<WanBytes> {
        let row = |((from, to), link): (&(DatacenterName, DatacenterName), &Arc<WanLink>)| WanBytes {
            from: from.clone(),
            to: to.clone(),
            bytes: link.bytes.load(Ordering::Relaxed),
            delay: link.delay,
        };
        self.links.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wan() -> Wan {
        let pair = |a: &str, b: &str, ms| (a.into(), b.into(), Duration::from_millis(ms));
        let wan = Wan::new([pair("nyc", "mci", 33), pair("nyc", "sea", 70), pair("mci", "sea", 72)], None);
        wan.add_address("127.0.0.1:7304", "sea".into());
        wan.add_address("127.0.0.1:7204", "mci".into());
        wan
    }

    fn is_cut(wan: &Wan, from: &str, to: &str) -> bool {
        *wan.links[&(from.into(), to.into())].cut.borrow()
    }

    #[test]
    fn delay_is_half_the_round_trip() {
        let wan = wan();
        let (outbound, inbound) =
            wan.links(&"nyc".into(), "127.0.0.1:7304").expect("sea is another datacenter");
        assert_eq!((outbound.delay, inbound.delay), (Duration::from_millis(35), Duration::from_millis(35)));
        assert!(wan.links(&"sea".into(), "127.0.0.1:7304").is_none());
        assert!(wan.links(&"nyc".into(), "127.0.0.1:9").is_none());
    }

    #[test]
    fn heal_keeps_other_cuts() {
        let wan = wan();
        assert!(wan.cut(&"sea".into()) && wan.cut(&"mci".into()) && wan.heal(&"sea".into()));
        assert!(is_cut(&wan, "sea", "mci") && is_cut(&wan, "mci", "nyc"));
        assert!(!is_cut(&wan, "sea", "nyc"));
        assert!(!wan.cut(&"lax".into()));
    }

    #[test]
    fn rate_spreads_bytes_over_time() {
        let now = Instant::now();
        let link = WanLink::new(Duration::from_millis(10), Some(1_000));
        let first = link.due(now, now, 100);
        assert_eq!(first - now, Duration::from_millis(110));
        assert_eq!(link.due(now, first, 50) - now, Duration::from_millis(160));
        let fast = WanLink::new(Duration::from_millis(10), None);
        assert_eq!(fast.due(now, now, 1_000_000) - now, Duration::from_millis(10));
    }
}
