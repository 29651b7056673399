//! Pushes lines of text in three datacenters at once, and cuts one off halfway. All consumers must see the same
//! sequence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_api::v1::{AckLevel, Message, PushStreamRequest};
use trunkline_integration::{Client, DATACENTERS, TestCluster, eventually};

const TOPIC: &str = "lines";
const LINES_PER_DATACENTER: usize = 66_000;
const MESSAGES_PER_REQUEST: usize = 50;
/// Maximum number of messages in flight per publisher.
const IN_FLIGHT_MAX: usize = 2_000;
/// Long enough to count as an outage, after which a primary starts new logs.
const CUT: Duration = Duration::from_secs(8);
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The lines that one publisher pushed, in order.
type Pushed = Vec<Line>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    file: String,
    number: usize,
    text: String,
}

/// A message as it was popped.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Popped {
    id: u64,
    line: Line,
}

/// Pushes `lines` in order on one PushStream, up to the count in `gate`. Publishes the acknowledged count to
/// `acked`.
async fn push(
    client: Client,
    lines: Vec<Line>,
    mut gate: watch::Receiver<usize>,
    acked: watch::Sender<usize>,
) -> Pushed {
    let (sender, mut receiver) = client.push_stream().await.expect("the stream opens");
    let window = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let send = async {
        let mut sent = 0;
        while sent < lines.len() {
            let open = *gate.wait_for(|open| *open > sent).await.expect("the gate is held");
            let batch = &lines[sent..lines.len().min(open).min(sent + MESSAGES_PER_REQUEST)];
            let permits = window.acquire_many(u32::try_from(batch.len()).expect("small")).await;
            permits.expect("never closed").forget();
            let request = PushStreamRequest {
                topic: TOPIC.to_owned(),
                messages: batch.iter().map(message).collect(),
                ack_level: AckLevel::Local.into(),
                ..PushStreamRequest::default()
            };
            sender.send(&request).await.expect("the stream stays open");
            sent += batch.len();
        }
    };
    let receive = async {
        let mut indexes = BTreeSet::new();
        while indexes.len() < lines.len() {
            let response = receiver.next().await.expect("no error").expect("the stream stays open");
            window.add_permits(response.results.len());
            for stored in response.results {
                let result = stored.result.expect("a result");
                assert_eq!(result.error, None, "message {}", stored.index);
                assert!(indexes.insert(stored.index), "one result each");
            }
            acked.send_replace(indexes.len());
        }
        indexes
    };
    let ((), indexes) = tokio::join!(send, receive);
    assert!(indexes.into_iter().eq(0..lines.len() as u64));
    lines
}

fn message(line: &Line) -> Message {
    let attributes = [("file", line.file.clone()), ("line", line.number.to_string())];
    Message {
        payload: line.text.clone().into(),
        attributes: attributes.map(|(name, value)| (name.to_owned(), value)).into(),
        ..Message::default()
    }
}

/// Pops until there are `count` messages.
async fn pop(client: Client, count: usize) -> Vec<Popped> {
    let mut popped: Vec<Popped> = Vec::with_capacity(count);
    let mut previous = Vec::new();
    let deadline = Instant::now() + STEP_TIMEOUT;
    while popped.len() < count {
        assert!(Instant::now() < deadline, "{} of {count} popped at {}", popped.len(), client.name());
        let response =
            client.pop(TOPIC, client.name(), std::mem::take(&mut previous)).await.expect("pop succeeds");
        assert!(response.expired.is_empty());
        for delivery in response.deliveries {
            assert_eq!(delivery.attempt, 1, "nothing comes twice");
            previous.push(delivery.token);
            let received = delivery.message.expect("a message");
            let message = received.message.expect("a message");
            let line = Line {
                file: message.attributes["file"].clone(),
                number: message.attributes["line"].parse().expect("a number"),
                text: String::from_utf8(message.payload.to_vec()).expect("text"),
            };
            popped.push(Popped { id: received.message_id, line });
        }
    }
    popped
}

/// Returns lines of different lengths, of which some are empty.
fn lines_of(file: &str) -> Vec<Line> {
    let line =
        |number: usize| Line { file: file.to_owned(), number, text: number.to_string().repeat(number % 20) };
    (0..LINES_PER_DATACENTER).map(line).collect()
}

async fn push_everywhere(dev: &TestCluster, shares: &[Vec<Line>]) -> Vec<Pushed> {
    let halves: Vec<usize> = shares.iter().map(|share| share.len() / 2).collect();
    let gates: Vec<watch::Sender<usize>> = halves.iter().map(|half| watch::Sender::new(*half)).collect();
    let acked: Vec<watch::Sender<usize>> = shares.iter().map(|_| watch::Sender::new(0)).collect();
    let publishers = shares.iter().enumerate().map(|(index, share)| {
        push(dev.clients()[index].clone(), share.clone(), gates[index].subscribe(), acked[index].clone())
    });
    let scenario = async {
        let reach = async |index: usize, count: usize| {
            let mut acked = acked[index].subscribe();
            let reached = tokio::time::timeout(STEP_TIMEOUT, acked.wait_for(|acked| *acked >= count)).await;
            reached.expect("in time").expect("the publisher lives");
        };
        for (index, half) in halves.iter().enumerate() {
            reach(index, *half).await;
        }
        dev.cli(&["cut", "sea"]);
        let cut = Instant::now();
        let error = dev.at("sea").create_topic("without-quorum").await.expect_err("sea is cut off");
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        // The other datacenters push everything. Sea keeps its last tenth until the network cut heals.
        let tenth = shares[2].len() / 10;
        let open = [shares[0].len(), shares[1].len(), shares[2].len() - tenth];
        for (gate, open) in gates.iter().zip(open) {
            gate.send_replace(open);
        }
        for (index, open) in open.into_iter().enumerate() {
            reach(index, open).await;
        }
        tokio::time::sleep_until(cut + CUT).await;
        dev.cli(&["heal", "sea"]);
        gates[2].send_replace(shares[2].len());
    };
    let (pushed, ()) = tokio::join!(join_all(publishers), scenario);
    pushed
}

/// Returns the indexes in `pushed` of a publisher's lines, in the order in which they were popped.
fn push_indexes(pushed: &Pushed, popped: &[Popped]) -> Vec<usize> {
    let index_of: BTreeMap<&Line, usize> =
        pushed.iter().enumerate().map(|(index, line)| (line, index)).collect();
    popped.iter().filter_map(|popped| index_of.get(&popped.line).copied()).collect()
}

fn check(pushed: &[Pushed], sequences: &[Vec<Popped>]) {
    let total: usize = pushed.iter().map(Vec::len).sum();
    for (sequence, datacenter) in sequences.iter().zip(DATACENTERS) {
        assert_eq!(sequence.len(), total, "nothing is missing and nothing comes twice at {datacenter}");
        assert!(sequence.iter().map(|popped| popped.id).eq(1..=total as u64), "dense IDs at {datacenter}");
        assert!(sequence == &sequences[0], "{datacenter} has another sequence");
    }
    let lines: BTreeSet<&Line> = sequences[0].iter().map(|popped| &popped.line).collect();
    assert_eq!(lines.len(), total, "each line once");
    for (pushed, datacenter) in pushed.iter().zip(DATACENTERS) {
        assert!(
            push_indexes(pushed, &sequences[0]).into_iter().eq(0..pushed.len()),
            "{datacenter}'s lines in their order"
        );
    }
}

#[tokio::test]
async fn consumers_agree_despite_datacenter_cut() {
    let mut dev = TestCluster::dev("real").await;
    dev.at("nyc").create_topic(TOPIC).await.expect("created");
    for client in dev.clients() {
        client.subscribe(TOPIC, client.name()).await.expect("subscribed");
        eventually(STEP_TIMEOUT, "the topic to be known everywhere", async || {
            client
                .list_topics()
                .await
                .is_ok_and(|topics| topics.iter().any(|name| name == TOPIC))
                .then_some(())
        })
        .await;
    }
    let shares = DATACENTERS.map(lines_of);
    let total = shares.iter().map(Vec::len).sum();
    let start = Instant::now();
    let pushed = push_everywhere(&dev, &shares).await;
    eprintln!("{total} lines pushed after {:.1} s", start.elapsed().as_secs_f64());
    let sequences = join_all(dev.clients().iter().map(|client| pop(client.clone(), total))).await;
    eprintln!("popped everywhere after {:.1} s", start.elapsed().as_secs_f64());
    check(&pushed, &sequences);
    dev.stop().await;
}
