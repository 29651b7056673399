//! The configuration of a probe and the state that its tasks share.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::Instant;
use trunkline_client::api::{Topic, TopicOptions};
use trunkline_client::{Client, Code, Endpoints, Options, Status};
use trunkline_ports::{Network, Process};
use trunkline_slo::schedule::RETENTION;
use trunkline_slo::{Done, Event, Marks, Operation, Schedule};
use trunkline_types::{ClusterMap, TopicId};
use trunkline_wire::status::reason_of;

use crate::board::Board;
use crate::coverage::{self, Covered};
use crate::metrics::Metrics;

/// The deadline of a call including its retries, which is ten times the latency target.
const DEADLINE: Duration = Duration::from_secs(5);
/// The time that readers and consumers get to start before the first push.
const LEAD: Duration = Duration::from_secs(2);

/// The cluster to probe and the settings for probing it.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) network: Network,
    pub(crate) process: Process,
    pub(crate) endpoints: Endpoints,
    /// The unique name of this probe, which is part of its topic names.
    pub(crate) name: String,
    /// The datacenter in which operations are timed. `None` times them in every datacenter.
    pub(crate) home: Option<String>,
    /// The interval between pushes.
    pub(crate) every: Duration,
    /// The time of the first large transfer. `None` disables large transfers.
    pub(crate) large: Option<Duration>,
    /// The cluster map. Without it, the coverage of the probe's topics is unknown.
    pub(crate) map: Option<Arc<ClusterMap>>,
}

impl Target {
    /// Returns the schedule and the names of its clients. If there are several datacenters, the last client
    /// is one that can fail over.
    pub(crate) fn schedule(&self, topics: usize) -> (Schedule, Vec<String>) {
        let mut names: Vec<String> = self.endpoints.datacenters().map(str::to_owned).collect();
        let datacenters = names.len();
        let is_timed = |name: &String| self.home.as_ref().is_none_or(|home| home == name);
        let mut timed: Vec<usize> = (0..datacenters).filter(|&place| is_timed(&names[place])).collect();
        if datacenters > 1 {
            timed.push(datacenters);
            let home = self.home.as_ref();
            names.push(home.map_or_else(|| "anywhere".to_owned(), |home| format!("{home} or elsewhere")));
        }
        (Schedule { every: self.every, datacenters, places: names.len(), timed, topics }, names)
    }

    /// Deletes any topics that a failed start has created.
    pub(crate) async fn clean_up(&self) {
        let names = coverage::topics(&coverage::prefix(&self.name), self.map.as_deref());
        let client = self.client();
        // Ignore errors: the problem that prevented the start may also prevent deletion.
        let _ = join_all(names.iter().map(|name| client.delete_topic(name))).await;
    }

    fn client(&self) -> Client {
        let options = Options { deadline: DEADLINE, ..Options::default() };
        Client::new(self.network.clone(), self.process.clone(), &self.endpoints, options)
    }
}

/// An operation that is being timed.
#[derive(Debug)]
pub(crate) struct Timed<'a> {
    world: &'a World,
    datacenter: usize,
    operation: Operation,
    since: Duration,
    trace: u64,
}

impl Timed<'_> {
    /// Returns the traceparent for the operation's calls. It is marked as sampled.
    pub(crate) fn traceparent(&self) -> String {
        self.world.traceparent(self.trace)
    }

    /// Returns a client that sends the operation's traceparent.
    pub(crate) fn client(&self) -> Client {
        self.world.clients[self.datacenter].traced(&self.traceparent())
    }

    /// Records the result and latency of the operation.
    pub(crate) fn ends<T>(self, result: Result<T, &Status>) {
        let Self { world, datacenter, operation, since, trace } = self;
        let failed = result.err().map(reason);
        world.board.tell(Event::Done(Done { datacenter, operation, since, failed, trace }));
    }
}

/// A subscription of the probe, and the indexes of its topic and client.
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) topic: usize,
    pub(crate) datacenter: usize,
    pub(crate) consumer: String,
}

/// The clients, topics and recorder that all tasks of a probe share.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) process: Process,
    /// A client that can fail over to any datacenter.
    pub(crate) anywhere: Client,
    /// One pinned client per datacenter, followed by a client that can fail over if there are several
    /// datacenters.
    pub(crate) clients: Vec<Client>,
    pub(crate) schedule: Schedule,
    /// The common prefix of the topic names.
    pub(crate) prefix: String,
    pub(crate) topics: Vec<Topic>,
    /// The watermark of each topic when the probe started.
    pub(crate) ends: Vec<u64>,
    pub(crate) subscriptions: Vec<Subscription>,
    pub(crate) covered: Option<[Covered; 3]>,
    pub(crate) marks: Marks,
    pub(crate) board: Board,
}

impl World {
    /// Creates the topics and clients. The schedule starts shortly afterwards.
    ///
    /// # Errors
    /// Returns the status of the call that failed to prepare a topic.
    pub(crate) async fn new(target: &Target, metrics: Metrics) -> Result<Self, Status> {
        let Target { process, name, map, .. } = target;
        let anywhere = target.client();
        let prefix = coverage::prefix(name);
        let names = coverage::topics(&prefix, map.as_deref());
        let created = try_join_all(names.iter().map(|name| create(&anywhere, name))).await?;
        let (topics, ends): (Vec<Topic>, Vec<u64>) = created.into_iter().unzip();
        let (schedule, places) = target.schedule(topics.len());
        let client = |name: &String| anywhere.only(name).unwrap_or_else(|_| anywhere.clone());
        let clients = places.iter().map(client).collect();
        let subscriptions = subscriptions(map.as_deref(), &schedule, &places, &topics);
        let covered = map.as_deref().map(|map| {
            let name = |one: &Subscription| (TopicId(topics[one.topic].topic_id), one.consumer.clone());
            coverage::covered(map, &names, &subscriptions.iter().map(name).collect::<Vec<_>>())
        });
        let marks = Marks::new(process.random());
        let board = Board::new(&schedule, marks, places, names, metrics, Instant::now() + LEAD);
        Ok(Self {
            process: process.clone(),
            anywhere,
            clients,
            schedule,
            prefix,
            topics,
            ends,
            subscriptions,
            covered,
            marks,
            board,
        })
    }

    /// Returns the name of the topic for large transfers, which is deleted after each one.
    pub(crate) fn large_topic(&self) -> String {
        format!("{}large", self.prefix)
    }

    /// Returns a random trace number. Its top bit is set, so that it cannot collide with the number of a
    /// push.
    pub(crate) fn trace(&self) -> u64 {
        self.process.random() | 1 << 63
    }

    /// Returns a sampled traceparent. Its parent span stands for the probe and is not recorded anywhere.
    pub(crate) fn traceparent(&self, trace: u64) -> String {
        format!("00-{}-{:016x}-01", self.marks.trace(trace), u64::MAX)
    }

    /// Starts timing an operation of a client, measured from its scheduled start `since`.
    pub(crate) fn timed(
        &self,
        datacenter: usize,
        operation: Operation,
        since: Duration,
        trace: u64,
    ) -> Timed<'_> {
        Timed { world: self, datacenter, operation, since, trace }
    }
}

/// Returns the reason code of an error, or the name of its gRPC code if it has none.
pub(crate) fn reason(status: &Status) -> String {
    reason_of(status).unwrap_or_else(|| format!("{:?}", status.code()))
}

/// Creates a probe topic if necessary, and returns it with its watermark.
pub(crate) async fn create(client: &Client, name: &str) -> Result<(Topic, u64), Status> {
    let retention_age = RETENTION.try_into().ok();
    let options = TopicOptions { retention_age, ..TopicOptions::default() };
    let topic = match client.create_topic(name, options.clone()).await {
        // An earlier version may have used other options, or a push may have recreated the topic with the
        // defaults.
        Err(why) if why.code() == Code::AlreadyExists => {
            client.update_topic(name, options, &["retention_age"]).await
        }
        created => created,
    };
    Ok((topic?, client.topic(name).await?.watermark))
}

/// Returns one subscription per topic for each timed client.
fn subscriptions(
    map: Option<&ClusterMap>,
    schedule: &Schedule,
    places: &[String],
    topics: &[Topic],
) -> Vec<Subscription> {
    let all = (0..topics.len()).flat_map(|topic| schedule.timed.iter().map(move |&place| (topic, place)));
    let named = all.enumerate().map(|(number, (topic, datacenter))| {
        let id = TopicId(topics[topic].topic_id);
        let consumer = coverage::consumer(map, id, &places[datacenter], number);
        Subscription { topic, datacenter, consumer }
    });
    named.collect()
}
