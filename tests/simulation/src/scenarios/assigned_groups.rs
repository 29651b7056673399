//! Checks G26 and G27 while each datacenter in turn is cut off: the members of a consumer group (KIP-848) never use the same
//! partition, and a share group loses no record. Both use Kafka's protocol, and have one client at home in each datacenter.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::batch::RecordBatch;
use trunkline_api::group_settings::{DEAD_LETTER_TOPIC, OFFSET_RESET};
use trunkline_api::v1::{self, AckLevel, consumer_group_service, topic_service};
use trunkline_kafka_wire::messages::{
    AcknowledgementBatch, ConsumerGroupHeartbeatRequest, PartitionAcknowledgements, ShareAcknowledgeRequest,
    ShareFetchRequest, ShareGroupHeartbeatRequest,
};
use trunkline_kafka_wire::{Client as KafkaClient, ErrorCode, Request};
use trunkline_testkit::{Client, Random};
use trunkline_transport::Socket;

use super::setup::{Setup, small_map};
use crate::cluster::Cluster;

const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
const TOPIC: &str = "jobs";
const DEAD: &str = "failed-jobs";
const PARTITIONS: u32 = 6;
const TIMEOUT: Duration = Duration::from_secs(7);
/// A member that has sent no successful heartbeat for this long may have expired. Sessions last 45 s, and a replaced group
/// coordinator can respond for 5 s.
const LEASE: Duration = Duration::from_secs(35);
/// The time after the last fault within which abandoned members expire, and the others reach their targets.
const SETTLE_TIME: Duration = Duration::from_secs(75);

type Connection = KafkaClient<Box<dyn Socket>>;

struct Stage {
    cluster: Cluster,
    clients: Vec<Client>,
    random: Random,
    has_faults: Cell<bool>,
    violations: RefCell<Vec<String>>,
}

impl Stage {
    async fn start(setup: &Setup) -> Self {
        let (cluster, clients) = setup.start(&small_map().round_trips(40).build()).await;
        let options = Some(v1::TopicOptions { partitions: PARTITIONS, ..Default::default() });
        let request = v1::CreateTopicRequest { topic: TOPIC.to_owned(), options };
        clients[0].call(topic_service::CREATE_TOPIC, &request).await.expect("there are no faults");
        let random = setup.world.random.fork("groups");
        Self { cluster, clients, random, has_faults: Cell::new(true), violations: RefCell::default() }
    }

    /// Runs `load`, which must not end, through the faults and the time after them.
    async fn run(&self, load: impl Future<Output = ()>) {
        let faults = async {
            for client in &self.clients {
                self.pause(20_000).await;
                self.cluster.cut_off(client.name());
                self.pause(60_000).await;
                self.cluster.heal();
            }
            self.has_faults.set(false);
            sleep(SETTLE_TIME).await;
        };
        tokio::select! {
            biased;
            _ = Box::pin(join(self.cluster.gateways().run(&DATACENTERS), load)) => unreachable!("both keep running"),
            () = faults => {}
        }
    }

    async fn pause(&self, ms_max: u64) {
        sleep(Duration::from_millis(self.random.below(ms_max))).await;
    }

    /// Returns true with the odds `1 / n`, and never after the faults.
    fn happens(&self, n: u64) -> bool {
        self.has_faults.get() && self.random.one_in(n)
    }

    /// Connects to the leader of `home`, again whenever `serve` has failed.
    async fn reconnect(&self, home: u16, mut serve: impl AsyncFnMut(Connection) -> io::Result<()>) {
        for broker in (0..3).cycle() {
            let connecting = self.cluster.gateways().connect(DATACENTERS[usize::from(broker)], broker, home);
            if let Ok(Ok(connection)) = timeout(TIMEOUT, connecting).await {
                let _ = serve(connection).await;
            }
            self.pause(1_000).await;
        }
    }
}

async fn call<Q: Request>(connection: &mut Connection, request: &Q) -> io::Result<Q::Response> {
    timeout(TIMEOUT, connection.call(request)).await?
}

fn check(code: ErrorCode) -> io::Result<()> {
    if code == ErrorCode::NONE { Ok(()) } else { Err(io::Error::other(format!("{code:?}"))) }
}

/// The partitions that one member uses, and the time until which it certainly is a member.
type Claim = RefCell<(BTreeSet<i32>, Instant)>;

/// Checks G26.
pub(super) async fn consume(setup: Setup) -> Vec<String> {
    let stage = Stage::start(&setup).await;
    let claims = [(); 3].map(|()| Claim::new((BTreeSet::new(), Instant::now())));
    stage.run(async { drop(join_all((0..3).map(|home| run_member(&stage, &claims, home))).await) }).await;
    let sizes = claims.map(|claim| claim.into_inner().0.len());
    let uneven =
        (sizes != [2; 3]).then(|| format!("after the faults, the members have {sizes:?} partitions"));
    stage.violations.take().into_iter().chain(uneven).collect()
}

/// Sends heartbeats. The member is slow to give up a partition, and sometimes leaves. Copies of its earlier heartbeats
/// arrive meanwhile.
async fn run_member(stage: &Stage, claims: &[Claim; 3], home: u16) {
    let (own, mut request) = (&claims[usize::from(home)], ConsumerGroupHeartbeatRequest::default());
    let mut earlier = Vec::new();
    let serve = async |mut connection: Connection| -> io::Result<()> {
        loop {
            // An ID is never reused, so that a delayed join does not concern the current member.
            if request.member_epoch <= 0 {
                own.borrow_mut().0.clear();
                earlier.clear();
                request = ConsumerGroupHeartbeatRequest {
                    group_id: "readers".to_owned(),
                    member_id: format!("{home}-{}", stage.random.bits()),
                    rebalance_timeout_ms: 60_000,
                    subscribed_topic_names: Some(vec![TOPIC.to_owned()]),
                    ..Default::default()
                };
            } else if stage.happens(15) {
                own.borrow_mut().0.clear();
                request.member_epoch = -1;
            }
            let (sent, response) = (Instant::now(), call(&mut connection, &request).await?);
            if matches!(response.error_code, ErrorCode::UNKNOWN_MEMBER_ID | ErrorCode::FENCED_MEMBER_EPOCH) {
                request.member_epoch = 0;
            }
            check(response.error_code)?;
            let Some(assignment) = response.assignment else { continue };
            let assigned =
                BTreeSet::from_iter(assignment.topics.iter().flat_map(|topic| topic.partitions.clone()));
            for other in claims.iter().filter(|other| !std::ptr::eq(*other, own)).map(RefCell::borrow) {
                if let Some(shared) =
                    other.0.intersection(&assigned).next().filter(|_| Instant::now() < other.1)
                {
                    stage.violations.borrow_mut().push(format!("partition {shared} has two owners"));
                }
            }
            own.borrow_mut().0.extend(&assigned);
            own.borrow_mut().1 = sent + LEASE;
            if request.member_epoch > 0 && !earlier.contains(&request) {
                earlier.push(request.clone());
            }
            if let Some(late) = stage.random.pick(&earlier).filter(|_| stage.happens(2)) {
                call(&mut connection, late).await?;
            }
            stage.pause(4_000).await;
            own.borrow_mut().0 = assigned;
            (request.member_epoch, request.topic_partitions) =
                (response.member_epoch, Some(assignment.topics));
        }
    };
    stage.reconnect(home, serve).await;
}

/// Checks G27. The workers reject every tenth job, release some others, and sometimes crash.
pub(super) async fn share(setup: Setup) -> Vec<String> {
    let stage = Stage::start(&setup).await;
    let settings = [(OFFSET_RESET, "earliest"), (DEAD_LETTER_TOPIC, DEAD)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let request = v1::UpdateConsumerGroupRequest {
        consumer_group: "workers".to_owned(),
        settings: settings.into(),
        as_share_group: true,
    };
    stage.clients[0]
        .call(consumer_group_service::UPDATE_CONSUMER_GROUP, &request)
        .await
        .expect("there are no faults");
    let (pushed, done) = (RefCell::new(BTreeSet::new()), RefCell::new(BTreeSet::new()));
    let push = async {
        for job in (0_u32..).take_while(|_| stage.has_faults.get()) {
            let client = stage.random.pick(&stage.clients).expect("there are clients");
            if client.push(TOPIC, &job.to_string(), AckLevel::Local, TIMEOUT).await.is_ok() {
                pushed.borrow_mut().insert(job);
            }
            stage.pause(1_000).await;
        }
    };
    let workers =
        (0..3).map(|home| stage.reconnect(home, async |connection| work(&stage, connection, &done).await));
    stage.run(async { drop(join(push, join_all(workers)).await) }).await;
    let dead = stage.clients[0].read(DEAD, 0).await.map(|read| read.messages).unwrap_or_default();
    done.borrow_mut().extend(dead.iter().map(|letter| job_of(&letter.message.clone().unwrap_or_default())));
    assert!(pushed.borrow().len() > 20, "too few jobs were pushed");
    Vec::from_iter(
        pushed
            .take()
            .difference(&done.take())
            .map(|job| format!("job {job} is neither done nor a dead letter")),
    )
}

fn job_of(message: &v1::Message) -> u32 {
    String::from_utf8_lossy(&message.payload).parse().expect("a job is a number")
}

/// Joins the share group, and works in one share session. Adds the jobs that it accepts to `done`.
async fn work(stage: &Stage, mut connection: Connection, done: &RefCell<BTreeSet<u32>>) -> io::Result<()> {
    let (group_id, member_id) = ("workers".to_owned(), stage.random.bits().to_string());
    let subscribed_topic_names = Some(vec![TOPIC.to_owned()]);
    let join =
        ShareGroupHeartbeatRequest { group_id, member_id, subscribed_topic_names, ..Default::default() };
    let mut assigned = Vec::new();
    while assigned.is_empty() {
        stage.pause(500).await;
        let response = call(&mut connection, &join).await?;
        check(response.error_code)?;
        assigned = response.assignment.unwrap_or_default().topics;
    }
    let ShareGroupHeartbeatRequest { group_id, member_id, .. } = join;
    let topics = assigned
        .into_iter()
        .map(|topic| topic.map(|_, index| PartitionAcknowledgements { index, batches: Vec::new() }));
    let mut fetch = ShareFetchRequest {
        group_id,
        member_id,
        max_wait_ms: 2_000,
        max_records: 3,
        topics: topics.collect(),
        ..Default::default()
    };
    loop {
        let response = call(&mut connection, &fetch).await?;
        check(response.error_code)?;
        let results = || response.topics.iter().flat_map(|topic| &topic.partitions);
        results().try_for_each(|result| check(result.error_code))?;
        if stage.happens(20) {
            return Ok(());
        }
        let decide = |job: u32| match job % 10 {
            0 => 3,
            _ if stage.happens(4) => 2,
            _ => {
                done.borrow_mut().insert(job);
                1
            }
        };
        let topics = response.topics.into_iter().map(|topic| {
            topic.map(|_, result| PartitionAcknowledgements {
                index: result.index,
                batches: acknowledge(&result.records.0.concat(), &decide),
            })
        });
        let (group_id, member_id, session_epoch) =
            (fetch.group_id.clone(), fetch.member_id.clone(), fetch.session_epoch + 1);
        let request = ShareAcknowledgeRequest {
            group_id,
            member_id,
            session_epoch,
            topics: topics.collect(),
            ..Default::default()
        };
        check(call(&mut connection, &request).await?.error_code)?;
        fetch.session_epoch += 2;
    }
}

/// Returns the acknowledgements that `decide` chooses for the jobs in `batches`.
fn acknowledge(mut batches: &[u8], decide: &impl Fn(u32) -> i8) -> Vec<AcknowledgementBatch> {
    let mut all = Vec::new();
    while let Some((head, _)) = batches.split_first_chunk::<12>() {
        let mut head = &head[..];
        let (first_offset, length) = (bytes::Buf::get_i64(&mut head), bytes::Buf::get_u32(&mut head));
        let (batch, rest) = batches.split_at(12 + length as usize);
        let records = RecordBatch::parse(batch.to_vec().into())
            .and_then(|batch| batch.open())
            .expect("the batch is valid");
        let types = (0..records.count()).map(|position| decide(job_of(&records.message(position)))).collect();
        all.push(AcknowledgementBatch {
            first_offset,
            last_offset: first_offset + i64::from(records.count()) - 1,
            types,
        });
        batches = rest;
    }
    all
}
