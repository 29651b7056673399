//! The objects and the faults of one location.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::objects::{ListedObject, ObjectError};
use trunkline_types::archive::ObjectName;
use trunkline_types::{ClusterId, DatacenterName, MutexExt as _};

use crate::random::Random;

/// The kind of a request to a location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    /// Writes an object.
    Put,
    /// Reads an object.
    Get,
    /// Lists a folder.
    List,
    /// Deletes objects.
    Delete,
}

/// The way in which a location fails requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Requests wait until the outage ends.
    Hang,
    /// Requests fail with [`ObjectError::Refused`], as with wrong credentials.
    Refuse,
    /// Requests fail with [`ObjectError::Unavailable`].
    Unavailable,
}

/// The requests that stores have sent to a location, including those that have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of PUTs.
    pub puts: u64,
    /// The number of GETs.
    pub gets: u64,
    /// The number of listings.
    pub lists: u64,
    /// The number of requests to delete. Each can name several objects.
    pub deletes: u64,
    /// The bytes that PUTs have brought.
    pub put_bytes: u64,
    /// The bytes that GETs have returned.
    pub get_bytes: u64,
}

/// A handle with which a test inspects one location and injects faults. Cheap to clone.
#[derive(Clone)]
pub struct MemoryLocation {
    random: Random,
    state: Arc<Mutex<State>>,
    outages: watch::Sender<BTreeMap<Request, Outage>>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    /// The PUTs that have failed, and take effect at the given time.
    late_puts: Vec<(Instant, String, Bytes)>,
    /// The changes that listings do not show yet, oldest first: the time, the path and the size before the change.
    unlisted: VecDeque<(Instant, String, Option<u64>)>,
    faults: Faults,
    traffic: Traffic,
}

/// A frequency of 0 turns its fault off.
#[derive(Default)]
struct Faults {
    latency: Duration,
    only_from: Option<DatacenterName>,
    lost_response_one_in: u64,
    corrupt_read_one_in: u64,
    late_put_one_in: u64,
    late_put_delay: Duration,
    listing_lag: Duration,
}

impl State {
    fn set(&mut self, path: String, object: Option<Bytes>) {
        let before = match object {
            Some(object) => self.objects.insert(path.clone(), object),
            None => self.objects.remove(&path),
        };
        if !self.faults.listing_lag.is_zero() {
            self.unlisted.push_back((Instant::now(), path, before.map(|before| before.len() as u64)));
        }
    }
}

impl fmt::Debug for MemoryLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryLocation").finish_non_exhaustive()
    }
}

impl MemoryLocation {
    pub(super) fn new(random: Random) -> Self {
        Self { random, state: Arc::default(), outages: watch::Sender::default() }
    }

    /// Returns the state as of now.
    fn state(&self) -> MutexGuard<'_, State> {
        let (mut state, now) = (self.state.locked(), Instant::now());
        let due = Vec::from_iter(state.late_puts.extract_if(.., |(at, ..)| *at <= now));
        due.into_iter().for_each(|(_, path, object)| state.set(path, Some(object)));
        while state.unlisted.front().is_some_and(|(at, ..)| *at + state.faults.listing_lag <= now) {
            state.unlisted.pop_front();
        }
        state
    }

    /// Returns the paths of all objects, in ascending order.
    pub fn paths(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// Returns the names of the objects that have messages of `cluster`, in ascending order.
    pub fn names(&self, cluster: ClusterId) -> Vec<ObjectName> {
        self.state().objects.keys().filter_map(|path| ObjectName::from_path(cluster, path)).collect()
    }

    /// Returns an object. It does not count as traffic.
    pub fn get(&self, path: &str) -> Option<Bytes> {
        self.state().objects.get(path).cloned()
    }

    /// Returns the size of all objects.
    pub fn stored_bytes(&self) -> u64 {
        self.state().objects.values().map(|object| object.len() as u64).sum()
    }

    /// Returns the requests so far.
    pub fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    /// Adds or replaces an object.
    pub fn insert(&self, path: &str, object: Bytes) {
        self.state().set(path.to_owned(), Some(object));
    }

    /// Removes an object, and returns it.
    pub fn remove(&self, path: &str) -> Option<Bytes> {
        let object = self.get(path)?;
        self.state().set(path.to_owned(), None);
        Some(object)
    }

    /// Flips a bit of an object, at `offset` modulo its size.
    ///
    /// # Panics
    /// Panics if the object is missing.
    pub fn corrupt(&self, path: &str, offset: u64) {
        let object = self.get(path).unwrap_or_else(|| panic!("{path} is missing"));
        self.insert(path, flipped(&object, offset));
    }

    /// Removes all objects, including the marker.
    pub fn empty(&self) {
        self.paths().iter().for_each(|path| drop(self.remove(path)));
    }

    /// Sets the time that each request takes.
    pub fn set_latency(&self, latency: Duration) {
        self.state().faults.latency = latency;
    }

    /// Starts or ends an outage of all requests.
    pub fn set_outage(&self, outage: Option<Outage>) {
        for request in [Request::Put, Request::Get, Request::List, Request::Delete] {
            self.set_outage_of(request, outage);
        }
    }

    /// Starts or ends an outage of one kind of request.
    pub fn set_outage_of(&self, request: Request, outage: Option<Outage>) {
        self.outages.send_modify(|outages| {
            outages.remove(&request);
            outages.extend(outage.map(|outage| (request, outage)));
        });
    }

    /// Makes the location unavailable to the stores outside `datacenter`. `None` ends that.
    pub fn restrict_to(&self, datacenter: Option<&str>) {
        self.state().faults.only_from = datacenter.map(DatacenterName::from);
    }

    /// Fails one in `n` requests after it has taken effect. 0 ends that.
    pub fn lose_responses(&self, n: u64) {
        self.state().faults.lost_response_one_in = n;
    }

    /// Flips a bit in the response to one in `n` GETs. The objects stay intact. 0 ends that.
    pub fn corrupt_reads(&self, n: u64) {
        self.state().faults.corrupt_read_one_in = n;
    }

    /// Fails one in `n` PUTs, and applies it after `delay`. 0 ends that.
    pub fn apply_puts_late(&self, n: u64, delay: Duration) {
        let faults = &mut self.state().faults;
        (faults.late_put_one_in, faults.late_put_delay) = (n, delay);
    }

    /// Makes listings show the changes from now on only after `lag`.
    pub fn set_listing_lag(&self, lag: Duration) {
        self.state().faults.listing_lag = lag;
    }

    /// Ends all faults and the latency. Late PUTs still take effect, and damaged objects stay damaged.
    pub fn heal(&self) {
        self.state().faults = Faults::default();
        self.set_outage(None);
    }

    /// Counts a request, and returns its latency.
    pub(super) fn count(&self, request: Request) -> Duration {
        let mut state = self.state();
        match request {
            Request::Put => state.traffic.puts += 1,
            Request::Get => state.traffic.gets += 1,
            Request::List => state.traffic.lists += 1,
            Request::Delete => state.traffic.deletes += 1,
        }
        state.faults.latency
    }

    /// Waits while the request hangs, and then applies the other outages.
    pub(super) async fn admit(&self, request: Request, from: &DatacenterName) -> Result<(), ObjectError> {
        let mut outages = self.outages.subscribe();
        let ended = outages.wait_for(|outages| outages.get(&request) != Some(&Outage::Hang)).await;
        let outage = ended.ok().and_then(|outages| outages.get(&request).copied());
        let is_excluded = self.state().faults.only_from.as_ref().is_some_and(|only| only != from);
        match outage {
            None if !is_excluded => Ok(()),
            Some(Outage::Refuse) => Err(ObjectError::Refused("403 Forbidden".to_owned())),
            _ => Err(ObjectError::Unavailable("503 Service Unavailable".to_owned())),
        }
    }

    /// Returns `result`, unless the response is lost.
    pub(super) fn deliver<T>(&self, result: Result<T, ObjectError>) -> Result<T, ObjectError> {
        if self.happens(self.state().faults.lost_response_one_in) {
            return Err(ObjectError::Unavailable("the connection was reset".to_owned()));
        }
        result
    }

    fn happens(&self, one_in: u64) -> bool {
        one_in > 0 && self.random.one_in(one_in)
    }

    pub(super) fn serve_put(&self, path: String, object: Bytes) -> Result<(), ObjectError> {
        let mut state = self.state();
        state.traffic.put_bytes += object.len() as u64;
        if self.happens(state.faults.late_put_one_in) {
            let at = Instant::now() + state.faults.late_put_delay;
            state.late_puts.push((at, path, object));
            return Err(ObjectError::Unavailable("504 Gateway Timeout".to_owned()));
        }
        state.set(path, Some(object));
        Ok(())
    }

    pub(super) fn serve_get(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectError> {
        let mut state = self.state();
        let object = state.objects.get(path).ok_or(ObjectError::Missing)?;
        let clamp = |offset: u64| usize::try_from(offset).unwrap_or(usize::MAX).min(object.len());
        let range = range.unwrap_or(0..u64::MAX);
        let bytes = object.slice(clamp(range.start)..clamp(range.end.max(range.start)));
        state.traffic.get_bytes += bytes.len() as u64;
        if self.happens(state.faults.corrupt_read_one_in) {
            return Ok(flipped(&bytes, self.random.bits()));
        }
        Ok(bytes)
    }

    /// Lists in descending order, because the port promises none.
    pub(super) fn serve_list(&self, folder: &str) -> Vec<ListedObject> {
        let (state, prefix) = (self.state(), format!("{}/", folder.trim_end_matches('/')));
        let current = state.objects.iter().map(|(path, object)| (path, Some(object.len() as u64)));
        let earlier = state.unlisted.iter().rev().map(|(_, path, bytes)| (path, *bytes));
        let mut sizes = BTreeMap::new();
        sizes.extend(
            current.chain(earlier).filter(|(path, _)| folder.is_empty() || path.starts_with(&prefix)),
        );
        let listed =
            |(path, bytes): (&String, Option<u64>)| Some(ListedObject { path: path.clone(), bytes: bytes? });
        sizes.into_iter().rev().filter_map(listed).collect()
    }
}

fn flipped(bytes: &Bytes, offset: u64) -> Bytes {
    let mut copy = bytes.to_vec();
    if let Some(index) = offset.checked_rem(copy.len() as u64).and_then(|index| usize::try_from(index).ok()) {
        copy[index] ^= 1;
    }
    copy.into()
}
