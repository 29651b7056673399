//! The store's handling of unusual and invalid messages from peers.

use tokio::sync::{mpsc, oneshot};
use trunkline_rpc::{Responder, Router};
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, PEER_NUMBER_MAX};
use trunkline_wire::alias::AliasDecoder;
use trunkline_wire::internal::replication_service::REPLICATE;
use trunkline_wire::internal::{
    DatacenterEnd, DiskBehind, DurableAck, LogCursor, LogEnd, LogRecords, LogRequest, ReplicateRequest,
    ReplicateResponse, replicate_rejected,
};

use super::*;

const OUT_OF_RANGE: [u64; 2] = [PEER_NUMBER_MAX + 1, u64::MAX];

/// A scripted follower with a stream to `ONE`.
struct ScriptedFollower {
    sender: Sender<ReplicateRequest>,
    receiver: Receiver<ReplicateResponse>,
    aliases: AliasDecoder,
}

impl ScriptedFollower {
    async fn open(cluster: &Cluster, node: &SimulatedNode) -> Self {
        let peer = Peer::new(cluster.node(ONE).address.clone(), TrafficClass::Replication);
        let opening = node.ctx.network.open(&peer, REPLICATE, CallOptions::default());
        let (sender, receiver) = opening.await.unwrap();
        let mut follower = Self { sender, receiver, aliases: AliasDecoder::default() };
        let hello = Some(node.ctx.envelope());
        follower.send(ReplicateRequest { hello, ..ReplicateRequest::default() }).await;
        assert!(follower.receive().await.unwrap().hello.is_some());
        follower
    }

    async fn send(&self, request: ReplicateRequest) {
        self.sender.send(&request).await.unwrap();
    }

    /// Returns the next message, or `None` once the stream has ended.
    async fn receive(&mut self) -> Option<ReplicateResponse> {
        let next = tokio::time::timeout(LONG, self.receiver.next()).await.expect("a message");
        let mut next = next.unwrap_or_default()?;
        self.aliases.decode(&mut next).unwrap();
        Some(next)
    }

    /// Waits for records, and returns their first sequence and their count.
    async fn records(&mut self) -> (u64, usize) {
        loop {
            let next = self.receive().await.expect("records");
            if let Some(sent) = next.records.first() {
                return (sent.from, sent.batches.len());
            }
        }
    }
}

/// A scripted source that takes the place of `TWO`. `ONE` replicates from it.
struct ScriptedSource {
    node: SimulatedNode,
    streams: mpsc::Receiver<SourceStream>,
}

/// One stream of a [`ScriptedSource`]. Dropping it closes the stream.
struct SourceStream {
    requests: Receiver<ReplicateRequest>,
    responses: Responder<ReplicateResponse>,
    aliases: AliasDecoder,
    _open: oneshot::Sender<()>,
}

impl ScriptedSource {
    fn listen(cluster: &Cluster, starts: u32) -> Self {
        let node = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(TWO), starts);
        let (sender, streams) = mpsc::channel(16);
        node.listen(Router::new().streaming(REPLICATE, move |_, requests, responses| {
            let sender = sender.clone();
            async move {
                let (open, ended) = oneshot::channel();
                let _ = sender
                    .send(SourceStream { requests, responses, aliases: AliasDecoder::default(), _open: open })
                    .await;
                let _ = ended.await;
                Ok::<(), Status>(())
            }
        }));
        Self { node, streams }
    }

    /// Accepts the next stream and completes its handshake.
    async fn stream(&mut self) -> SourceStream {
        let mut stream = self.streams.recv().await.expect("it listens");
        assert!(stream.requests.next().await.unwrap().unwrap().hello.is_some());
        let hello = Some(self.node.ctx.envelope());
        send(&stream.responses, ReplicateResponse { hello, ..ReplicateResponse::default() }).await;
        stream
    }
}

impl SourceStream {
    /// Receives requests until one matches `predicate`.
    async fn receive_until(&mut self, predicate: impl Fn(&ReplicateRequest) -> bool) {
        let received = async {
            loop {
                let mut request = self.requests.next().await.unwrap().expect("a request");
                self.aliases.decode(&mut request).unwrap();
                if predicate(&request) {
                    return;
                }
            }
        };
        tokio::time::timeout(LONG, received).await.expect("a matching request");
    }
}

/// Returns a message with the first record of a log.
fn one_record(topic: TopicId, log: LogId) -> ReplicateResponse {
    let batches = vec![batch(topic, &["x"], None)];
    let sent = LogRecords { log: Some(log.into()), predecessor: None, from: 1, batches };
    ReplicateResponse { records: vec![sent], ..ReplicateResponse::default() }
}

async fn cluster_with_ten_messages() -> (Cluster, TopicId, LogId) {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let stored = cluster.pusher(ONE).await.push(topic, &bodies("a", 0..10)).await;
    cluster.read_all(ONE, topic, 10).await;
    cluster.crash(TWO);
    (cluster, topic, stored[0].log)
}

#[tokio::test(start_paused = true)]
async fn lower_end_is_rollback_unless_closed() {
    let (cluster, _, log) = cluster_with_ten_messages().await;
    let node = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(TWO), 2);
    for closed in [true, false] {
        let mut follower = ScriptedFollower::open(&cluster, &node).await;
        let on_disk = vec![DurableAck { log: Some(log.into()), end: 5, closed, ..DurableAck::default() }];
        let wants = vec![LogRequest { log: Some(log.into()), from: 5, ..LogRequest::default() }];
        follower
            .send(ReplicateRequest {
                on_disk,
                requests: wants,
                cursors_done: true,
                ..ReplicateRequest::default()
            })
            .await;
        if closed {
            assert_eq!(follower.records().await, (5, 6));
        } else {
            let rejected = follower.receive().await.unwrap().rejected.and_then(|rejected| rejected.reason);
            let behind = DiskBehind { log: Some(log.into()), acknowledged_end: 11, current_end: 5 };
            assert_eq!(rejected, Some(replicate_rejected::Reason::DiskBehind(behind)));
            assert!(follower.receive().await.is_none());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn closed_ack_is_not_durability() {
    let (cluster, topic, log) = cluster_with_ten_messages().await;
    let node = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(TWO), 2);
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send(topic, &bodies("b", 0..1), AckLevel::Local).await;
    let follower = ScriptedFollower::open(&cluster, &node).await;
    for closed in [true, false] {
        let on_disk = vec![DurableAck { log: Some(log.into()), end: 12, closed, ..DurableAck::default() }];
        follower.send(ReplicateRequest { on_disk, ..ReplicateRequest::default() }).await;
        let stored = tokio::time::timeout(DEFAULT_FAILURE_TIMEOUT / 4, pusher.results(1)).await;
        assert_eq!(stored.is_err(), closed, "{stored:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_incarnation_is_resent_old_records() {
    let (cluster, topic, log) = cluster_with_ten_messages().await;
    let mut source = ScriptedSource::listen(&cluster, 2);
    let mut stream = source.stream().await;
    let node = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(TWO), 3);
    let mut follower = ScriptedFollower::open(&cluster, &node).await;
    let log = LogId { node: cluster.id(TWO), incarnation: source.node.ctx.identity.incarnation, ..log };
    send(&stream.responses, one_record(topic, log)).await;
    stream.receive_until(|message| message.on_disk.iter().any(|on_disk| on_disk.end == 2)).await;
    follower.send(ReplicateRequest { cursors_done: true, ..ReplicateRequest::default() }).await;
    let sent = |next: &ReplicateResponse| next.records.iter().any(|sent| sent.log == Some(log.into()));
    while !sent(&follower.receive().await.expect("records")) {}
}

#[tokio::test(start_paused = true)]
async fn late_ack_uses_next_stream() {
    let slow = Duration::from_millis(900);
    let mut cluster = Cluster::with_options(one_datacenter(), Options::default(), slow).await;
    let topic = cluster.groups.create_topic("t");
    let stored = cluster.pusher(ONE).await.push(topic, &bodies("a", 0..10)).await;
    cluster.crash(TWO);
    let mut source = ScriptedSource::listen(&cluster, 2);
    let log =
        LogId { node: cluster.id(TWO), incarnation: source.node.ctx.identity.incarnation, ..stored[0].log };
    let mut stream = source.stream().await;
    send(&stream.responses, one_record(topic, log)).await;
    // The store acknowledges the first record before writing it.
    stream
        .receive_until(|message| message.on_disk.iter().any(|on_disk| on_disk.log == Some(log.into())))
        .await;
    drop(stream);
    let mut stream = source.stream().await;
    let cursor = LogCursor { log: Some(log.into()), next: 2, on_disk: 1, withheld: 0 };
    stream.receive_until(|message| message.cursors.contains(&cursor)).await;
    stream.receive_until(|message| message.on_disk.iter().any(|on_disk| on_disk.end == 2)).await;
}

#[tokio::test(start_paused = true)]
async fn stale_source_incarnation_is_ignored() {
    // Each case: the number of starts, whether only the order events record them, the incarnation that
    // connects, and whether it is accepted.
    for (starts, events_only, connecting, is_accepted) in
        [(1, false, 1, false), (1, false, 2, true), (3, true, 2, false), (3, true, 4, true)]
    {
        let (mut cluster, _, _) = cluster_with_ten_messages().await;
        for _ in 1..starts {
            cluster.start(TWO).await;
            sleep(Duration::from_secs(3)).await;
            cluster.crash(TWO);
        }
        if events_only {
            cluster.restart(&[ONE]).await;
        }
        let mut source = ScriptedSource::listen(&cluster, connecting);
        let stream = source.stream().await;
        let again = tokio::time::timeout(DEFAULT_FAILURE_TIMEOUT * 3 / 4, source.stream()).await;
        assert_eq!(again.is_err(), is_accepted, "incarnation {connecting} after {starts}");
        drop(stream);
        assert!(cluster.is_alive(ONE));
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_numbers_close_follower_stream() {
    let (cluster, topic, log) = cluster_with_ten_messages().await;
    let log = Some(log.into());
    let node = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(TWO), 2);
    let elsewhere = |end| vec![DatacenterEnd { datacenter: "nyc".to_owned(), end }];
    for invalid in OUT_OF_RANGE {
        for message in [
            ReplicateRequest {
                cursors: vec![LogCursor { log, next: invalid, on_disk: 11, withheld: 0 }],
                ..ReplicateRequest::default()
            },
            ReplicateRequest {
                cursors: vec![LogCursor { log, next: 11, on_disk: invalid, withheld: 0 }],
                ..ReplicateRequest::default()
            },
            ReplicateRequest {
                requests: vec![LogRequest { log, from: invalid, ..LogRequest::default() }],
                ..ReplicateRequest::default()
            },
            ReplicateRequest {
                on_disk: vec![DurableAck { log, end: invalid, ..DurableAck::default() }],
                ..ReplicateRequest::default()
            },
            ReplicateRequest {
                on_disk: vec![DurableAck {
                    log,
                    end: 11,
                    other_datacenters: elsewhere(invalid),
                    closed: false,
                }],
                ..ReplicateRequest::default()
            },
        ] {
            let mut follower = ScriptedFollower::open(&cluster, &node).await;
            let began = Instant::now();
            follower.send(ReplicateRequest { cursors_done: true, ..message }).await;
            while follower.receive().await.is_some() {}
            assert!(
                began.elapsed() < DEFAULT_FAILURE_TIMEOUT / 2,
                "the stream ended by timeout instead of rejection"
            );
        }
    }
    assert_eq!(cluster.read_all(ONE, topic, 10).await, bodies("a", 0..10));
    assert!(cluster.is_alive(ONE));
}

#[tokio::test(start_paused = true)]
async fn invalid_numbers_close_source_stream() {
    for invalid in [OUT_OF_RANGE[0], OUT_OF_RANGE[1], 0] {
        let (cluster, topic, log) = cluster_with_ten_messages().await;
        let incarnation = trunkline_types::Incarnation { counter: 7, random: 7 };
        let log = LogId { node: cluster.id(TWO), incarnation, ..log };
        let batches = vec![batch(topic, &["x"], None)];
        let records = vec![LogRecords { log: Some(log.into()), predecessor: None, from: invalid, batches }];
        let ends = vec![LogEnd { log: Some(log.into()), predecessor: None, end: invalid }];
        for message in [
            ReplicateResponse { records, ..ReplicateResponse::default() },
            ReplicateResponse { ends, ..ReplicateResponse::default() },
        ] {
            if message.records.is_empty() && invalid == 0 {
                continue; // Announcing an empty log is valid.
            }
            let source = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(TWO), 7);
            let (ctx, opened) = (source.ctx.clone(), tokio::sync::watch::channel(0).0);
            let counter = opened.clone();
            source.listen(Router::new().streaming(
                REPLICATE,
                move |_, mut requests: Receiver<_>, responses| {
                    let (message, counter, ctx) = (message.clone(), counter.clone(), ctx.clone());
                    async move {
                        counter.send_modify(|opened| *opened += 1);
                        let hello = Some(ctx.envelope());
                        send(&responses, ReplicateResponse { hello, ..ReplicateResponse::default() }).await;
                        send(&responses, message).await;
                        while let Ok(Some(_)) = requests.next().await {}
                        Ok::<(), Status>(())
                    }
                },
            ));
            eventually(DEFAULT_FAILURE_TIMEOUT * 3 / 4, "another stream", async || {
                (*opened.borrow() > 1).then_some(())
            })
            .await;
            source.process.crash();
        }
        assert_eq!(cluster.read_all(ONE, topic, 10).await, bodies("a", 0..10));
        assert!(cluster.is_alive(ONE));
    }
}

async fn send(responses: &Responder<ReplicateResponse>, response: ReplicateResponse) {
    responses.send(&response).await.unwrap();
}
