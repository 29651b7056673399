//! Message delivery: one queue ordered by arrival time, and one task that drains it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{reason, unavailable};
use trunkline_rpc::{Handler, Router, TrafficClass};
use trunkline_types::{DatacenterName, MutexExt as _, hash64};

use super::cuts::{Cuts, Endpoint, Endpoints, Side};
use super::degradation::Degradation;
use super::exchange::{CallerChannels, Exchange, Message};
use super::{RESET_AFTER, RESET_WITHOUT_PINGS_AFTER};
use crate::bandwidth::Bandwidth;
use crate::process::{SimulatedProcess, charge_for_sending, millis};
use crate::random::Random;

enum Event {
    Arrival {
        exchange: u64,
        to_callee: bool,
        message: Message,
    },
    /// Resets the calls and streams on links that have been cut for too long.
    Reset,
}

/// One direction of a connection: the sender's and receiver's endpoint numbers, and the traffic class.
type Link = (u32, u32, TrafficClass);

pub(super) struct State {
    pub(super) random: Random,
    endpoints: Endpoints,
    process_endpoints: BTreeMap<u64, Arc<Endpoint>>,
    addresses: BTreeMap<String, Arc<Endpoint>>,
    pub(super) processes: BTreeMap<u64, SimulatedProcess>,
    /// By address: the number of the process, its router, and whether its service is still starting.
    pub(super) listeners: BTreeMap<String, (u64, Router, bool)>,
    /// One-way latency by (source, destination) datacenter number.
    latency: FxHashMap<(u32, u32), Duration>,
    pub(super) jitter: Duration,
    /// The bandwidth from each datacenter to each other one, or `None` if it is unlimited.
    pub(super) wan_bytes_per_second: Option<u64>,
    /// The queues of that bandwidth, by (source, destination) datacenter number.
    wan: FxHashMap<(u32, u32), Bandwidth>,
    /// Number of bytes sent between datacenters.
    pub(super) wan_bytes: u64,
    cuts: Cuts,
    pub(super) degradation: Degradation,
    events: BTreeMap<(Instant, u64), Event>,
    /// The latest scheduled arrival on each link. Later messages never arrive before it.
    last_arrival: FxHashMap<Link, Instant>,
    /// Messages blocked by a cut, as (exchange ID, to callee, message).
    blocked: VecDeque<(u64, bool, Message)>,
    pub(super) exchanges: FxHashMap<u64, Exchange>,
    /// When the delivery task's timer fires, or `None` if the task only waits for a notification.
    wakes_at: Option<Instant>,
    /// Whether an event was scheduled before `wakes_at`.
    needs_wakeup: bool,
    next: u64,
    pub(super) fingerprint: u64,
    /// Number of delivered messages by method path and direction (`true` means to the callee).
    pub(super) delivery_counts: BTreeMap<(&'static str, bool), u64>,
}

/// Passes a message of the exchange with the given ID to its callee.
type ArriveAtCallee = fn(&Arc<Fabric>, &mut State, u64, Message);

pub(super) struct Fabric {
    arrive_at_callee: ArriveAtCallee,
    state: Mutex<State>,
    changed: Arc<Notify>,
    origin: Instant,
    task: Mutex<Option<AbortHandle>>,
}

impl Fabric {
    #[allow(clippy::disallowed_methods, reason = "the network belongs to no process")]
    pub(super) fn start(random: Random, arrive_at_callee: ArriveAtCallee) -> Arc<Self> {
        let state = State {
            random,
            endpoints: Endpoints::default(),
            process_endpoints: BTreeMap::new(),
            addresses: BTreeMap::new(),
            processes: BTreeMap::new(),
            listeners: BTreeMap::new(),
            latency: FxHashMap::default(),
            jitter: Duration::ZERO,
            wan_bytes_per_second: None,
            wan: FxHashMap::default(),
            wan_bytes: 0,
            cuts: Cuts::default(),
            degradation: Degradation::default(),
            events: BTreeMap::new(),
            last_arrival: FxHashMap::default(),
            blocked: VecDeque::new(),
            exchanges: FxHashMap::default(),
            wakes_at: None,
            needs_wakeup: false,
            next: 0,
            fingerprint: 0,
            delivery_counts: BTreeMap::new(),
        };
        let fabric = Arc::new(Self {
            arrive_at_callee,
            state: Mutex::new(state),
            changed: Arc::new(Notify::new()),
            origin: Instant::now(),
            task: Mutex::new(None),
        });
        let task =
            tokio::spawn(delivery_loop(Arc::downgrade(&fabric), fabric.changed.clone())).abort_handle();
        *fabric.task.locked() = Some(task);
        fabric
    }

    pub(super) fn origin(&self) -> Instant {
        self.origin
    }

    pub(super) fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        f(&mut self.state.locked())
    }

    pub(super) fn declare(&self, address: &str, name: &str, datacenter: &DatacenterName) {
        let mut state = self.state.locked();
        let endpoint = state.endpoints.intern(name, datacenter);
        state.addresses.insert(address.to_owned(), endpoint);
    }

    /// Registers a new process and returns its number and random number generator.
    pub(super) fn add_process(&self, name: &str, datacenter: &DatacenterName) -> (u64, Random) {
        let mut state = self.state.locked();
        let number = state.next_id();
        let endpoint = state.endpoints.intern(name, datacenter);
        state.process_endpoints.insert(number, endpoint);
        let random = state.random.fork(&format!("{name} {number}"));
        (number, random)
    }

    pub(super) fn listen(
        &self,
        process: &SimulatedProcess,
        address: &str,
        router: Router,
        is_starting: bool,
    ) {
        let mut state = self.state.locked();
        if let Some(number) = state.number_of(process) {
            let endpoint = state.process_endpoints.get(&number).cloned();
            state.addresses.extend(endpoint.map(|endpoint| (address.to_owned(), endpoint)));
            state.listeners.insert(address.to_owned(), (number, router, is_starting));
        }
    }

    /// Unregisters a process that has stopped. Removes its listeners and resets its calls and streams.
    pub(super) fn remove_process(&self, number: u64) {
        let mut state = self.state.locked();
        state.processes.remove(&number);
        state.process_endpoints.remove(&number);
        state.listeners.retain(|_, (owner, ..)| *owner != number);
        for id in state.matching_exchanges(|exchange| exchange.involves(number)) {
            let Some(exchange) = state.exchanges.get_mut(&id) else { continue };
            if exchange.caller == number {
                exchange.waiting = None;
                state.send(id, true, Message::Cancel);
            } else {
                exchange.served = None;
                state.send(id, false, Message::Finished(Err(unreachable_error("the connection was reset"))));
            }
        }
        self.wake_if_needed(state);
    }

    pub(super) fn cut(&self, from: &Side, to: &Side) {
        let now = Instant::now();
        let mut state = self.state.locked();
        state.cuts.cut(from, to, now);
        state.schedule(now + RESET_AFTER, Event::Reset);
        state.schedule(now + RESET_WITHOUT_PINGS_AFTER, Event::Reset);
        self.wake_if_needed(state);
    }

    pub(super) fn heal(&self, predicate: impl Fn(&Side, &Side) -> bool) {
        let mut state = self.state.locked();
        state.cuts.heal(&predicate);
        state.degradation.heal(&predicate);
        state.release_blocked();
        self.wake_if_needed(state);
    }

    /// Starts a call or stream from `process` to `address` and returns the exchange ID.
    pub(super) fn begin(
        &self,
        process: &SimulatedProcess,
        address: &Arc<str>,
        class: TrafficClass,
        waiting: CallerChannels,
        first: Message,
    ) -> Result<u64, Status> {
        let mut state = self.state.locked();
        let caller = state.number_of(process).ok_or_else(|| unreachable_error("the process has ended"))?;
        let from = state
            .process_endpoints
            .get(&caller)
            .cloned()
            .ok_or_else(|| unreachable_error("the process has ended"))?;
        let to = state
            .addresses
            .get(&**address)
            .cloned()
            .ok_or_else(|| unreachable_error(format!("unknown address {address}")))?;
        let id = state.next_id();
        let is_cut = state.cuts.since_either_way(&from, &to).is_some();
        let exchange = Exchange {
            caller,
            from,
            to,
            address: address.clone(),
            path: first.path(),
            class,
            started_at: Instant::now(),
            callee: None,
            waiting: Some(waiting),
            served: None,
        };
        state.exchanges.insert(id, exchange);
        state.send(id, true, first);
        if is_cut {
            state.schedule(Instant::now() + reset_after(class), Event::Reset);
        }
        self.wake_if_needed(state);
        Ok(id)
    }

    pub(super) fn send(&self, exchange: u64, to_callee: bool, message: Message) {
        let mut state = self.state.locked();
        state.send(exchange, to_callee, message);
        self.wake_if_needed(state);
    }

    /// Cancels an exchange on behalf of the caller and notifies the callee.
    pub(super) fn cancel(&self, exchange: u64) {
        let mut state = self.state.locked();
        if let Some(entry) = state.exchanges.get_mut(&exchange) {
            entry.waiting = None;
            state.send(exchange, true, Message::Cancel);
        }
        self.wake_if_needed(state);
    }

    /// Wakes the delivery task if an event is due before its timer fires.
    fn wake_if_needed(&self, mut state: MutexGuard<'_, State>) {
        if std::mem::take(&mut state.needs_wakeup) {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Delivers all events that are due and returns the time of the next one.
    fn deliver_due(self: &Arc<Self>) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.state.locked();
        while let Some(event) = state.take_due(now) {
            match event {
                Event::Arrival { exchange, to_callee, message } => {
                    self.arrival(&mut state, now, exchange, to_callee, message);
                }
                Event::Reset => state.reset_cut_links(),
            }
        }
        state.wakes_at = state.events.first_key_value().map(|((at, _), _)| *at);
        state.needs_wakeup = false;
        state.wakes_at
    }

    fn arrival(
        self: &Arc<Self>,
        state: &mut State,
        now: Instant,
        id: u64,
        to_callee: bool,
        message: Message,
    ) {
        let Some(exchange) = state.exchanges.get_mut(&id) else { return };
        let (from, to) = exchange.ends(to_callee);
        if state.cuts.since(from, to).is_some() {
            state.blocked.push_back((id, to_callee, message));
            return;
        }
        if state.degradation.one_in(from, to).is_some_and(|one_in| state.random.one_in(one_in)) {
            state.reset(id, "a message was lost, and the connection with it");
            return;
        }
        *state.delivery_counts.entry((exchange.path, to_callee)).or_default() += 1;
        let elapsed = now.saturating_duration_since(self.origin);
        let (kind, body) = message.fingerprint();
        let parts = [state.fingerprint, millis(elapsed), from.hash, to.hash, kind, body];
        state.fingerprint = hash64(parts.map(u64::to_le_bytes).as_flattened());
        if to_callee {
            (self.arrive_at_callee)(self, state, id, message);
        } else {
            state.arrive_at_caller(id, message);
        }
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        if let Some(task) = self.task.locked().take() {
            task.abort();
        }
    }
}

/// The delivery task. It holds a strong reference to the fabric only while it delivers.
async fn delivery_loop(fabric: Weak<Fabric>, changed: Arc<Notify>) {
    loop {
        let Some(next) = fabric.upgrade().map(|fabric| fabric.deliver_due()) else { return };
        match next {
            None => changed.notified().await,
            Some(at) => {
                tokio::select! {
                    biased;
                    () = changed.notified() => {}
                    () = tokio::time::sleep_until(at) => {}
                }
            }
        }
    }
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn number_of(&self, process: &SimulatedProcess) -> Option<u64> {
        self.processes.iter().find(|(_, candidate)| candidate.is_same(process)).map(|(number, _)| *number)
    }

    /// Returns the number, handler and process of an exchange's callee. The handler is `None` if the callee
    /// does not serve `path`. A callee that is still starting counts as unreachable for such a path.
    pub(super) fn callee_of(&self, id: u64, path: &str) -> Option<(u64, Option<Handler>, SimulatedProcess)> {
        let exchange = self.exchanges.get(&id)?;
        let (number, router, is_starting) = self.listeners.get(&*exchange.address)?;
        let (handler, process) = (router.handler(path).cloned(), self.processes.get(number)?.clone());
        (handler.is_some() || !is_starting).then_some((*number, handler, process))
    }

    /// Returns the IDs of the exchanges that match `predicate`, oldest first.
    fn matching_exchanges(&self, predicate: impl Fn(&Exchange) -> bool) -> Vec<u64> {
        let mut ids: Vec<u64> =
            self.exchanges.iter().filter(|(_, exchange)| predicate(exchange)).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn set_latency(&mut self, from: &DatacenterName, to: &DatacenterName, latency: Duration) {
        let link = (self.endpoints.datacenter(from), self.endpoints.datacenter(to));
        self.latency.insert(link, latency);
    }

    fn take_due(&mut self, now: Instant) -> Option<Event> {
        let first = self.events.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    fn schedule(&mut self, at: Instant, event: Event) {
        let number = self.next_id();
        self.needs_wakeup |= self.wakes_at.is_none_or(|wakes_at| at < wakes_at);
        self.events.insert((at, number), event);
    }

    pub(super) fn send(&mut self, id: u64, to_callee: bool, message: Message) {
        let Some(exchange) = self.exchanges.get(&id) else { return };
        let (from, to) = exchange.ends(to_callee);
        let link: Link = (from.number, to.number, exchange.class);
        let (datacenters, bytes) = ((from.datacenter_number, to.datacenter_number), message.bytes());
        charge_for_sending(bytes);
        if datacenters.0 != datacenters.1 {
            self.wan_bytes += bytes as u64;
        }
        let latency = self.latency.get(&datacenters).copied().unwrap_or_default();
        let jitter = Duration::from_millis(self.random.below(millis(self.jitter) + 1));
        let earliest = Instant::now() + latency + jitter + self.degradation.delay(from, to);
        let at = self.last_arrival.get(&link).map_or(earliest, |last| earliest.max(*last));
        self.last_arrival.insert(link, at);
        self.schedule(at, Event::Arrival { exchange: id, to_callee, message });
    }

    /// Returns the bandwidth that limits one direction of an exchange, if any does.
    pub(super) fn bandwidth(&mut self, id: u64, to_callee: bool) -> Option<Bandwidth> {
        let rate = self.wan_bytes_per_second?;
        let (from, to) = self.exchanges.get(&id)?.ends(to_callee);
        let (from, to) = (from.datacenter_number, to.datacenter_number);
        (from != to).then(|| self.wan.entry((from, to)).or_insert_with(|| Bandwidth::new(rate)).clone())
    }

    /// Resends the messages that cuts have blocked, and reschedules later messages on the same links behind
    /// them.
    fn release_blocked(&mut self) {
        let blocked = std::mem::take(&mut self.blocked);
        let links: BTreeSet<Link> =
            blocked.iter().filter_map(|(id, to_callee, _)| self.link(*id, *to_callee)).collect();
        let is_behind = |event: &Event| match event {
            Event::Arrival { exchange, to_callee, .. } => {
                self.link(*exchange, *to_callee).is_some_and(|link| links.contains(&link))
            }
            Event::Reset => false,
        };
        let behind: Vec<_> =
            self.events.iter().filter(|(_, event)| is_behind(event)).map(|(key, _)| *key).collect();
        let behind: Vec<Event> = behind.iter().filter_map(|key| self.events.remove(key)).collect();
        blocked.into_iter().for_each(|(id, to_callee, message)| self.send(id, to_callee, message));
        for event in behind {
            if let Event::Arrival { exchange, to_callee, message } = event {
                self.send(exchange, to_callee, message);
            }
        }
    }

    fn link(&self, id: u64, to_callee: bool) -> Option<Link> {
        let exchange = self.exchanges.get(&id)?;
        let (from, to) = exchange.ends(to_callee);
        Some((from.number, to.number, exchange.class))
    }

    fn arrive_at_caller(&mut self, id: u64, message: Message) {
        let Some(exchange) = self.exchanges.get_mut(&id) else { return };
        match message {
            Message::Accepted => {
                if let Some(CallerChannels::Stream { opened, .. }) = &mut exchange.waiting
                    && let Some(opened) = opened.take()
                {
                    let _ = opened.send(());
                }
            }
            Message::Frame(frame) => {
                if let Some(CallerChannels::Stream { frames, .. }) = &exchange.waiting {
                    // The flow-control window is smaller than the queue, so this fails only if the queue is
                    // closed.
                    let _ = frames.try_send(Ok(frame));
                }
            }
            Message::Response(response) => self.end(id, response.map(Some)),
            Message::Finished(result) => self.end(id, result.map(|()| None)),
            Message::Call { .. } | Message::Open { .. } | Message::LastRequest | Message::Cancel => {}
        }
    }

    /// Ends the exchange on both sides and passes the result to the caller.
    fn end(&mut self, id: u64, result: Result<Option<Bytes>, Status>) {
        let Some(exchange) = self.exchanges.remove(&id) else { return };
        match exchange.waiting {
            Some(CallerChannels::Call(waiting)) => {
                let _ = waiting.send(result.map(Option::unwrap_or_default));
            }
            Some(CallerChannels::Stream { frames, .. }) => {
                if let Err(status) = result {
                    let _ = frames.try_send(Err(status));
                }
            }
            None => {}
        }
    }

    fn reset(&mut self, id: u64, cause: &str) {
        self.end(id, Err(unreachable_error(cause)));
        self.blocked.retain(|(blocked_id, _, _)| *blocked_id != id);
    }

    fn reset_cut_links(&mut self) {
        let now = Instant::now();
        let dead = |exchange: &Exchange| {
            let since = self.cuts.since_either_way(&exchange.from, &exchange.to);
            since.is_some_and(|since| since.max(exchange.started_at) + reset_after(exchange.class) <= now)
        };
        for id in self.matching_exchanges(dead) {
            self.reset(id, "the connection is silent");
        }
    }
}

fn reset_after(class: TrafficClass) -> Duration {
    if class.needs_pings() { RESET_AFTER } else { RESET_WITHOUT_PINGS_AFTER }
}

/// Returns `UNAVAILABLE` with reason `UNREACHABLE`. The peer may or may not have received the request.
pub(super) fn unreachable_error(cause: impl Into<String>) -> Status {
    unavailable(reason::UNREACHABLE, cause)
}
