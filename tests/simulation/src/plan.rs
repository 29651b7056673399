//! The plan of a run: the topology, workload and faults that a seed selects.

use std::fmt;
use std::time::Duration;

use trunkline_api::v1::AckLevel;
use trunkline_testkit::{MapBuilder, Random};
use trunkline_types::{ByteSize, ClusterMap, Role, TopicName};

use crate::faults::{Case, FaultKind, Operation};
use crate::oracle::Mode;
use crate::services::{Options, Ticks};

/// Minimum duration of the fault phase.
const FAULTS_MIN: Duration = Duration::from_secs(60);
const FAULTS_MORE_MS: u64 = 20_000;
/// Nine voters per group take two to three times the CPU time of three. At this frequency they take a seventh
/// of a campaign's time.
const MANY_VOTERS_ONE_IN: u64 = 16;
const KINDS_MIN: u64 = 3;
const KINDS_MORE: u64 = 4;
/// The share of ordinary seeds that resize the cluster.
const RESIZE_ONE_IN: u64 = 6;
/// The share of resizing seeds whose datacenters have up to `MANY_STORES` stores instead of `FEW_STORES`.
const MANY_STORES_ONE_IN: u64 = 6;
const MANY_STORES: u16 = 16;
const FEW_STORES: u16 = 5;
/// The share of seeds in which the load moves a leader, among those in which it can.
const MOVES_LEADER_ONE_IN: u64 = 6;
/// In those seeds, one publisher makes enough pushes in each window for the window to count.
const LEADER_WINDOW: Duration = Duration::from_secs(2);
const FREQUENT_PUSH_INTERVAL: Duration = Duration::from_millis(70);
/// The share of ordinary seeds whose cluster archives.
const ARCHIVE_ONE_IN: u64 = 4;
/// Short enough that stores rewrite a partly trimmed object within a run.
pub(crate) const OBJECT_ERASURE_DEADLINE: Duration = Duration::from_secs(20);
const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];

/// Payloads larger than this are sent in chunks of `CHUNK_BYTES`.
pub(crate) const INLINE_BYTES_MAX: u64 = 100;
pub(crate) const CHUNK_BYTES: u64 = 300;

/// The random choices that define one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The shape with which the cluster starts.
    pub topology: Topology,
    /// Number of regular topics.
    pub topics: usize,
    /// The clients that push in order.
    pub publishers: Vec<Publisher>,
    /// The clients that push duplicates.
    pub producers: Vec<Producer>,
    /// The clients of regular subscriptions.
    pub subscribers: Vec<Subscriber>,
    /// The subscriptions that are rewound or recreated.
    pub replayers: Vec<Replayer>,
    /// The kinds of faults to inject.
    pub kinds: Vec<FaultKind>,
    /// Duration of the fault phase.
    pub fault_duration: Duration,
    /// The failure that persists during the phase without new faults.
    pub lasting_failure: LastingFailure,
    /// Whether to use small limits, so that snapshots and index copies are needed within the run.
    pub small_limits: bool,
    /// Whether nodes wait for ticks at any traffic.
    pub is_busy: bool,
    /// The retention of the short-retention topic.
    pub short_retention: Duration,
    /// Whether the [feature workloads](crate::features) run beside the basic load.
    pub uses_features: bool,
    /// Whether most wall clocks are wrong throughout the fault phase.
    pub skewed_clocks: bool,
    /// Whether most pushes of one ordering group come from its leader's datacenter, so that the leader moves.
    pub moves_leader: bool,
    /// How the operator changes the cluster, or `None` if it keeps its shape.
    pub resizing: Option<Resizing>,
    /// How the cluster archives, or `None` if it has no locations.
    pub archiving: Option<Archiving>,
}

/// The settings of a run in which every datacenter has a location, and those have faults.
#[derive(Clone, Copy, Debug)]
pub struct Archiving {
    /// The longest local retention of a topic.
    pub local_retention_max: Duration,
    /// The size at which an object ends.
    pub object_bytes: ByteSize,
}

impl Archiving {
    fn new(random: &Random) -> Self {
        Self {
            local_retention_max: Duration::from_millis(2_000 + random.below(8_000)),
            object_bytes: ByteSize::kib(1 << random.below(6)),
        }
    }
}

/// The kinds of runs that a seed can select.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// The seed decides whether the cluster is resized, and whether it archives.
    #[default]
    Mixed,
    /// Like `Mixed`, and every cluster archives.
    Archive,
    /// The cluster keeps its shape, and has only the basic load.
    Basic,
    /// The cluster is resized under random faults.
    Resize,
    /// Like `Resize`, and every cluster starts with three voters in each of three datacenters.
    NineVoters,
    /// A script selects the changes and the faults. The cluster has only the basic load.
    Case(Case),
}

/// The changes that the operator makes during the fault phase. The first datacenter is never removed.
#[derive(Clone, Debug)]
pub struct Resizing {
    /// The kinds of changes from which the operator picks.
    pub operations: Vec<Operation>,
    /// The maximum number of stores of a datacenter in a stable placement.
    pub stores_max: u16,
    /// The script that replaces the random changes and faults, if any.
    pub case: Option<Case>,
}

/// The shape of a simulated cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Names of the datacenters.
    pub datacenters: Vec<&'static str>,
    /// Number of stores per datacenter.
    pub stores: u16,
    /// Number of replicas of each bucket per datacenter, if there are enough stores.
    pub replicas: u16,
    /// Number of voters of each group per datacenter.
    pub voters: u16,
    /// The numbers of ordering groups and position groups.
    pub groups: (u16, u16),
    /// Number of workers of each store.
    pub store_workers: u8,
    /// Whether all round trips between datacenters take 150 ms instead of the measured times.
    pub slow_wan: bool,
    /// Maximum random extra delay of a network message.
    pub jitter: Duration,
}

/// A failure that persists after the fault phase, to check that the cluster makes progress despite it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastingFailure {
    /// All nodes and links recover.
    Nothing,
    /// One store stays down.
    Store,
    /// One datacenter stays down.
    Datacenter,
    /// All nodes run, but two datacenters can reach each other only through the third.
    Bridge,
}

/// The plan of a client that pushes messages in order.
#[derive(Clone, Debug)]
pub struct Publisher {
    /// A unique name.
    pub name: String,
    /// Index of its datacenter in the topology.
    pub datacenter: usize,
    /// Index of its topic.
    pub topic: usize,
    /// The ack level of its pushes.
    pub level: AckLevel,
    /// Whether it uses `PushStream` instead of `Push`.
    pub by_stream: bool,
    /// Maximum number of messages in flight on a stream, or in one unary call.
    pub batch_size: usize,
    /// Time between two calls, or between two bursts on a stream.
    pub interval: Duration,
    /// One in this many messages has a 20 kB payload.
    pub large_one_in: u64,
    /// On a stream, one in this many messages is sent in chunks. With `None`, all messages use one lane.
    pub chunked_one_in: Option<u64>,
}

/// The plan of a client that pushes with a producer ID and repeats its pushes.
#[derive(Clone, Debug)]
pub struct Producer {
    /// A unique name.
    pub name: String,
    /// Index of the datacenter in which it runs.
    pub datacenter: usize,
    /// Index of its topic.
    pub topic: usize,
    /// Average pause before each new sequence number.
    pub interval: Duration,
}

/// The plan of one client of a subscription.
#[derive(Clone, Debug)]
pub struct Subscriber {
    /// Name of the subscription.
    pub consumer: String,
    /// The client's ID within the subscription.
    pub client_id: String,
    /// Index of the datacenter in which it runs.
    pub datacenter: usize,
    /// Index of its topic.
    pub topic: usize,
    /// If set, it subscribes at LATEST after this delay. Otherwise it subscribes immediately at EARLIEST.
    pub latest_after: Option<Duration>,
    /// The subscription's ack mode.
    pub mode: Mode,
    /// Whether it uses `Consume` instead of `Pop`.
    pub by_stream: bool,
    /// Whether it acknowledges with `Ack` instead of the tokens in `ack_tokens`.
    pub acks: bool,
    /// If set, one in this many responses is treated as lost.
    pub loses_one_in: Option<u64>,
}

/// The plan of a subscription that is rewound, or deleted and recreated, while a client pops it.
#[derive(Clone, Debug)]
pub struct Replayer {
    /// Name of the subscription.
    pub consumer: &'static str,
    /// Index of its topic.
    pub topic: usize,
    /// Index of the popping client's datacenter.
    pub datacenter: usize,
    /// Whether it is deleted and recreated instead of rewound by seeks.
    pub deletes: bool,
    /// Whether its ack mode is EXPLICIT instead of ON_NEXT_POP.
    pub explicit: bool,
}

const DISK_LOSS_KINDS: [FaultKind; 4] = [
    FaultKind::DiskLost,
    FaultKind::DirectoryRestored,
    FaultKind::OnlyRemoteReplicaLost,
    FaultKind::VoterRestored,
];

impl Plan {
    /// Returns the plan that a simulation follows under `seed`, without running it.
    pub fn of_seed(seed: u64, profile: Profile) -> Self {
        Self::new(&crate::simulation::scenario_random(seed), profile)
    }

    /// Generates a plan from `random`.
    pub fn new(random: &Random, profile: Profile) -> Self {
        let (topology, resize) = (Topology::new(&random.fork("topology")), random.fork("resize"));
        let plan = match profile {
            Profile::Mixed | Profile::Archive if resize.fork("share").one_in(RESIZE_ONE_IN) => {
                Self::resizing(random, &resize, topology)
            }
            Profile::Mixed | Profile::Archive | Profile::Basic => Self::fixed(random, topology, 2),
            Profile::Resize => Self::resizing(random, &resize, topology),
            Profile::NineVoters => {
                let mut plan = Self::resizing(random, &resize, Topology { voters: 3, ..topology });
                plan.topology.datacenters = DATACENTERS.to_vec();
                plan
            }
            Profile::Case(case) => {
                let mut plan = Self::resizing(random, &resize, topology);
                let (datacenters, stores, replicas) = case.initial_shape();
                let datacenters = DATACENTERS[..datacenters].to_vec();
                plan.topology = Topology { datacenters, stores, replicas, voters: 1, ..plan.topology };
                plan.resizing =
                    Some(Resizing { operations: Vec::new(), stores_max: FEW_STORES, case: Some(case) });
                Self {
                    kinds: Vec::new(),
                    fault_duration: Duration::ZERO,
                    lasting_failure: LastingFailure::Nothing,
                    ..plan
                }
            }
        };
        let uses_features = !matches!(profile, Profile::Basic | Profile::Case(_));
        let can_move = uses_features && plan.topology.datacenters.len() == 3;
        let moves_leader = can_move && random.fork("leader").one_in(MOVES_LEADER_ONE_IN);
        let plan = if moves_leader { plan.with_uneven_load() } else { plan };
        let archives = profile == Profile::Archive
            || (uses_features && random.fork("uses archive").one_in(ARCHIVE_ONE_IN));
        let archiving = archives.then(|| Archiving::new(&random.fork("archiving")));
        Self {
            uses_features,
            skewed_clocks: uses_features && random.fork("skew").one_in(2),
            archiving,
            ..plan
        }
    }

    /// Adds a frequent publisher to the first topic, in the datacenter of that topic's leader.
    fn with_uneven_load(mut self) -> Self {
        let (map, topic) = (self.map(), self.topic(0));
        let bucket = TopicName::new(topic.as_str()).expect("the name is valid").bucket(map.buckets);
        let leader = trunkline_placement::voters(&map, map.ordering_group(bucket))[0];
        let datacenter = self.datacenters().iter().position(|name| *name == leader.datacenter.0);
        self.publishers.push(Publisher {
            name: "frequent".to_owned(),
            datacenter: datacenter.expect("the map has the plan's datacenters"),
            topic: 0,
            level: AckLevel::Local,
            by_stream: false,
            batch_size: 1,
            interval: FREQUENT_PUSH_INTERVAL,
            large_one_in: 1_000,
            chunked_one_in: None,
        });
        Self { moves_leader: true, ..self }
    }

    /// Generates a plan whose clients and faults cover all datacenters, although the cluster may start with fewer.
    fn resizing(random: &Random, resize: &Random, topology: Topology) -> Self {
        let full = Topology { datacenters: DATACENTERS.to_vec(), stores: 2, ..topology.clone() };
        let mut plan = Self::fixed(random, full, 3);
        // A switch is short, so each datacenter needs a frequent publisher, and those must cover the topics.
        for first in plan.publishers.iter_mut().filter(|publisher| publisher.name.ends_with("-0")) {
            first.interval = Duration::from_millis(300 + resize.below(400));
            (first.batch_size, first.topic) = (first.batch_size.min(3), first.datacenter);
        }
        if !resize.one_in(3) {
            plan.kinds.push(FaultKind::StaleMap);
        }
        let stores_max = if resize.one_in(MANY_STORES_ONE_IN) { MANY_STORES } else { FEW_STORES };
        let stores = 1 + u16::try_from(resize.below(u64::from(stores_max - 1))).unwrap_or(0);
        let replicas = if resize.one_in(5) { 1 } else { stores.min(2) };
        let datacenters = if resize.one_in(4) {
            DATACENTERS[..between(resize, 1, 2)].to_vec()
        } else {
            topology.datacenters.clone()
        };
        // The first operations are always included, and one of them is possible in every placement.
        let (basic, others) = Operation::ALL.split_at(3);
        let operations = basic.iter().chain(others.iter().filter(|_| !resize.one_in(3))).copied().collect();
        Self {
            topology: Topology { datacenters, stores, replicas, ..topology },
            resizing: Some(Resizing { operations, stores_max, case: None }),
            ..plan
        }
    }

    fn fixed(random: &Random, topology: Topology, topics_min: usize) -> Self {
        let load = random.fork("load");
        let topics = between(&load, topics_min, 3);
        let publishers = publishers(&load, &topology, topics);
        let subscribers = subscribers(&load, &topology, topics);
        let producers = producers(&random.fork("producers"), &topology, topics);
        let replayers = replayers(&random.fork("replayers"), &topology, topics);
        let random = random.fork("faults");
        let candidates = FaultKind::injected()
            .filter(|kind| !DISK_LOSS_KINDS.contains(kind) && *kind != FaultKind::StaleMap);
        let mut kinds: Vec<FaultKind> = candidates.filter(|kind| kind.is_possible_in(&topology)).collect();
        let wanted = usize::try_from(KINDS_MIN + random.below(KINDS_MORE)).unwrap_or(3);
        while kinds.len() > wanted {
            kinds.remove(index(&random, kinds.len()));
        }
        // Add at most one disk-loss fault, because these take long and leave little time for others.
        let lost = index(&random.fork("disk lost"), 8);
        kinds.extend(DISK_LOSS_KINDS.get(lost).filter(|kind| kind.is_possible_in(&topology)));
        let lasting_failure = match random.below(4) {
            0 => LastingFailure::Store,
            1 => LastingFailure::Datacenter,
            2 if FaultKind::Bridge.is_possible_in(&topology) => LastingFailure::Bridge,
            _ => LastingFailure::Nothing,
        };
        let fault_duration = FAULTS_MIN + Duration::from_millis(random.below(FAULTS_MORE_MS));
        let small_limits = random.below(4) != 0;
        let short_retention = Duration::from_millis(4_000 + random.fork("retention").below(8_000));
        Self {
            topology,
            topics,
            publishers,
            producers,
            subscribers,
            replayers,
            kinds,
            fault_duration,
            lasting_failure,
            small_limits,
            is_busy: random.fork("busy").one_in(2),
            short_retention,
            uses_features: false,
            skewed_clocks: false,
            moves_leader: false,
            resizing: None,
            archiving: None,
        }
    }

    /// Returns the names of all datacenters that the run may use. Clients and the oracle refer to them by index.
    pub fn datacenters(&self) -> &[&'static str] {
        if self.resizing.is_some() { &DATACENTERS } else { &self.topology.datacenters }
    }

    /// Returns a map that has the round-trip times between all [`Self::datacenters`].
    pub fn full_map(&self) -> ClusterMap {
        Topology { datacenters: self.datacenters().to_vec(), ..self.topology.clone() }.map(false)
    }

    /// Returns the cluster map for the plan's topology.
    pub fn map(&self) -> ClusterMap {
        self.topology.map(self.archiving.is_some())
    }

    /// Returns the service options for the run.
    pub fn options(&self) -> Options {
        let ticks = if self.is_busy { Ticks::Always } else { Ticks::ByTraffic };
        let mut options = Options { ticks, ..Options::default() };
        // Stores then pack their journals many times in a run, so that crashes interrupt it.
        options.message_store.journal_bytes = ByteSize::kib(32);
        options.push.inline_bytes_max = ByteSize(INLINE_BYTES_MAX);
        options.push.chunk_bytes = ByteSize(CHUNK_BYTES);
        if self.moves_leader {
            options.message_id.leader_window = LEADER_WINDOW;
        }
        if self.small_limits {
            options.consensus.snapshot_entries = 100;
            options.consensus.trailing_entries = 20;
            options.message_id.event_history_max = Some(20);
            options.erasure_interval = Some(Duration::from_secs(15));
        }
        if let Some(archiving) = self.archiving {
            options = options.with_small_objects();
            options.message_store.archive.object_bytes = archiving.object_bytes;
        }
        options
    }

    /// Returns the name of the topic with this index.
    pub fn topic(&self, topic: usize) -> String {
        format!("topic-{topic}")
    }
}

fn one_or_two(random: &Random) -> u16 {
    if random.one_in(2) { 1 } else { 2 }
}

impl Topology {
    fn new(random: &Random) -> Self {
        let all = DATACENTERS;
        let datacenters = match random.below(20) {
            0 => &all[..1],
            1 | 2 => &all[..2],
            _ => &all[..],
        };
        let store_workers = match random.fork("store workers").below(6) {
            0 => 3,
            1 => 2,
            _ => 1,
        };
        Self {
            datacenters: datacenters.to_vec(),
            stores: if random.one_in(6) { 1 } else { 2 },
            replicas: 2,
            voters: if random.one_in(MANY_VOTERS_ONE_IN) { 3 } else { 1 },
            groups: (one_or_two(random).max(u16::from(store_workers)), one_or_two(random)),
            store_workers,
            slow_wan: random.one_in(3),
            jitter: Duration::from_millis(random.below(4)),
        }
    }

    /// Whether a group still has a quorum without one of its voters, which is needed to replace that voter.
    pub(crate) fn can_lose_a_voter(&self) -> bool {
        self.datacenters.len() * usize::from(self.voters) > 2
    }

    fn map(&self, has_locations: bool) -> ClusterMap {
        let builder = match self.datacenters.len() {
            3 => MapBuilder::three_datacenters(),
            2 => MapBuilder::with_datacenters(&self.datacenters).round_trip(
                self.datacenters[0],
                self.datacenters[1],
                33,
            ),
            _ => MapBuilder::with_datacenters(&self.datacenters),
        };
        let builder = if self.slow_wan { builder.round_trips(150) } else { builder };
        let builder = if has_locations { builder.archive() } else { builder };
        let map = builder
            .nodes(Role::MessageStore, self.stores)
            .nodes(Role::MessageId, self.voters)
            .nodes(Role::SubscriptionPosition, self.voters)
            .voters(self.voters)
            .groups(self.groups.0, self.groups.1)
            .build();
        let store_workers = Some(self.store_workers).filter(|workers| *workers > 1);
        ClusterMap { replicas_per_datacenter: self.replicas, store_workers, ..map }
    }
}

fn publishers(random: &Random, topology: &Topology, topics: usize) -> Vec<Publisher> {
    let mut publishers = Vec::new();
    for (datacenter, name) in topology.datacenters.iter().enumerate() {
        let count = if topology.datacenters.len() == 1 { 8 } else { between(random, 2, 3) };
        for number in 0..count {
            let level = match random.below(20) {
                0..=1 => AckLevel::None,
                2..=11 => AckLevel::Local,
                12..=16 => AckLevel::Ordered,
                _ => AckLevel::Everywhere,
            };
            let by_stream = random.one_in(2);
            // Each datacenter's first publisher uses LOCAL, so the run gets its minimum of acknowledgements
            // despite remote failures.
            let level = if number == 0 { AckLevel::Local } else { level };
            publishers.push(Publisher {
                name: format!("{name}-{number}"),
                datacenter,
                topic: index(random, topics),
                level,
                by_stream,
                batch_size: if by_stream { between(random, 1, 16) } else { between(random, 1, 12) },
                interval: Duration::from_millis(1_700 + random.below(2_400)),
                large_one_in: 60,
                chunked_one_in: (number % 2 == datacenter % 2).then_some(10),
            });
        }
    }
    publishers
}

fn producers(random: &Random, topology: &Topology, topics: usize) -> Vec<Producer> {
    let producer = |number| Producer {
        name: format!("producer-{number}"),
        datacenter: index(random, topology.datacenters.len()),
        topic: index(random, topics),
        interval: Duration::from_millis(600 + random.below(600)),
    };
    (0..between(random, 1, 3)).map(producer).collect()
}

/// Plans four subscriptions per topic: one with a single client, one shared by two clients, one that starts
/// late, and one with another ack mode or with Consume.
fn subscribers(random: &Random, topology: &Topology, topics: usize) -> Vec<Subscriber> {
    let mut subscribers = Vec::new();
    for topic in 0..topics {
        let other = match random.below(4) {
            0 => ("explicit", 2, Mode::Explicit, false),
            1 => ("stream", 2, Mode::OnNextPop, true),
            2 => ("stream explicit", 2, Mode::Explicit, true),
            _ => ("once", 2, Mode::Immediate, random.one_in(3)),
        };
        let plain = |consumer, clients| (consumer, clients, Mode::OnNextPop, false);
        for (consumer, clients, mode, by_stream) in
            [plain("alone", 1), plain("shared", 2), plain("late", 1), other]
        {
            let latest_after = (consumer == "late").then(|| Duration::from_millis(random.below(40_000)));
            let acks = random.one_in(3) || mode == Mode::Explicit;
            for client in 0..clients {
                let (datacenter, consumer) =
                    (index(random, topology.datacenters.len()), consumer.replace(' ', "-"));
                let client_id = format!("{consumer}-{client}");
                let loses_one_in = random.one_in(3).then_some(20);
                subscribers.push(Subscriber {
                    consumer,
                    client_id,
                    datacenter,
                    topic,
                    latest_after,
                    mode,
                    by_stream,
                    acks,
                    loses_one_in,
                });
            }
        }
    }
    subscribers
}

/// Plans one subscription that is rewound and one that is recreated.
fn replayers(random: &Random, topology: &Topology, topics: usize) -> Vec<Replayer> {
    let replayer = |(consumer, deletes)| Replayer {
        consumer,
        topic: index(random, topics),
        datacenter: index(random, topology.datacenters.len()),
        deletes,
        explicit: random.one_in(2),
    };
    [("sought", false), ("fickle", true)].map(replayer).into()
}

/// Returns a random number in `min..=max`.
pub(crate) fn between(random: &Random, min: usize, max: usize) -> usize {
    min + index(random, max - min + 1)
}

/// Returns a random number in `0..end`.
pub(crate) fn index(random: &Random, end: usize) -> usize {
    usize::try_from(random.below(end as u64)).unwrap_or(0)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Topology { datacenters, stores, replicas, voters, groups, store_workers, slow_wan, jitter } =
            &self.topology;
        let kinds: Vec<&str> = self.kinds.iter().map(|kind| kind.name()).collect();
        write!(
            f,
            "{} × ({stores} stores of {store_workers} workers, {replicas} replicas, {voters} voters), {} + {} groups, {}, jitter {} ms; {} topics, {} publishers, {} producers{}{}; faults: {}{}; then {}",
            datacenters.join(" "),
            groups.0,
            groups.1,
            if *slow_wan { "150 ms" } else { "real round trips" },
            jitter.as_millis(),
            self.topics,
            self.publishers.len(),
            self.producers.len(),
            if self.is_busy { ", busy nodes" } else { "" },
            if self.moves_leader { ", uneven load" } else { "" },
            kinds.join(", "),
            if self.skewed_clocks { ", skewed clocks" } else { "" },
            match self.lasting_failure {
                LastingFailure::Nothing => "all nodes recover",
                LastingFailure::Store => "a store stays down",
                LastingFailure::Datacenter => "a datacenter stays down",
                LastingFailure::Bridge => "two datacenters stay connected only through the third",
            },
        )?;
        if let Some(archiving) = self.archiving {
            write!(f, "; archives objects of {} bytes", archiving.object_bytes.as_u64())?;
        }
        match &self.resizing {
            Some(Resizing { case: Some(case), .. }) => write!(f, "; case {case:?}"),
            Some(Resizing { stores_max, .. }) => write!(f, "; resized, up to {stores_max} stores"),
            None => Ok(()),
        }
    }
}
