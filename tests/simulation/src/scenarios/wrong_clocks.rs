//! Checks G15: wrong clocks in one datacenter make nothing early, and a seek to a time is exact.
//!
//! The run first purges a subscription while all clocks are correct. Then all nodes of one datacenter get a wrong clock,
//! and the cluster goes through the faults that leave a node with the least information about the time. Unlike the
//! checks of [`crate::features`], these make no allowance for any fault.

use std::cell::RefCell;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{self, AckLevel, pop_service, push_service};
use trunkline_rpc::Process;
use trunkline_testkit::{Client, Random, eventually};
use trunkline_types::Role;
use trunkline_wire::convert::timestamp;

use super::setup::{Setup, small_map};
use crate::calls::Subscription;
use crate::cluster::Cluster;
use crate::plan::index;

const TOPIC: &str = "timers";
const PURGED: &str = "purged";
const CONSUMER: &str = "purger";
const ERRORS_MS: [i64; 6] = [-3_600_000, -1_500, -400, 400, 1_500, 3_600_000];
const DELAY_MS: u64 = 3_000;
const TTL_MS: u64 = 7_200_000;
const PUSH_INTERVAL: Duration = Duration::from_millis(150);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const SECOND: Duration = Duration::from_secs(1);

/// A message that was read. Its key is the datacenter of its publisher, and its payload the time of its push.
struct Seen {
    received: v1::ReceivedMessage,
    datacenter: String,
    sent_ms: u64,
    read_ms: u64,
}

/// Panics if a call fails while there is no fault.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let (mut cluster, clients) = setup.start(&small_map().round_trips(70).build()).await;
    let clock = cluster.clients().process();
    clients[0].create_topic(TOPIC).await.expect("there are no faults");
    clients[0].subscribe(PURGED, CONSUMER).await.expect("there are no faults");
    sleep(2 * SECOND).await;
    let mut findings = check_purges(&clients, &clock).await;

    let random = setup.world.random.fork("faults");
    let wrong = index(&random, clients.len());
    let (wrong, correct) = (clients[wrong].name(), &clients[(wrong + 1) % clients.len()]);
    let error_ms = ERRORS_MS[index(&random, ERRORS_MS.len())];
    setup.world.log(format_args!("the clocks of {wrong} are off by {error_ms} ms"));
    for name in nodes(&cluster, wrong, |_| true) {
        cluster.set_clock_offset_ms(&name, error_ms);
    }
    let seen = RefCell::default();
    tokio::select! {
        biased;
        () = inject_faults(&mut cluster, &random, wrong, correct.name()) => {}
        _ = join_all(clients.iter().map(|client| publish(client, &clock))) => {}
        () = read(correct, &clock, &seen) => {}
    }
    cluster.assert_alive();
    let seen = seen.into_inner();
    findings.extend(check_times(&seen, wrong));
    for (one, client) in seen.iter().step_by(7).zip(clients.iter().cycle()) {
        let start = async || start_of_read(client, TOPIC, one.sent_ms).await;
        let (first, id) = (eventually(CALL_TIMEOUT, "a read by time", start).await, one.received.message_id);
        findings
            .extend((first > id).then(|| format!("a read from the push of ID {id} started at ID {first}")));
    }
    findings
}

/// Pushes a message in each datacenter, and at once skips it in each datacenter: by time, and by a seek to the end.
async fn check_purges(clients: &[Client], clock: &Process) -> Vec<String> {
    let mut findings = Vec::new();
    for (publisher, seeker) in clients.iter().flat_map(|one| clients.iter().map(move |other| (one, other))) {
        for by_time in [true, false] {
            let before_ms = clock.wall_clock_ms();
            let pushed = publisher.push(PURGED, "old", AckLevel::Ordered, CALL_TIMEOUT).await;
            let id = pushed.expect("there are no faults").message_id;
            let now = timestamp::from_ms(clock.wall_clock_ms());
            let at = if by_time { At::Time(now) } else { At::Latest(v1::Latest {}) };
            let moved = Subscription { topic: PURGED, consumer: CONSUMER }.seek(seeker, None, at).await;
            let position = moved.expect("there are no faults").position;
            if position != id {
                findings.push(format!("a seek to {at:?} right after ID {id} moved to position {position}"));
            }
            let first = start_of_read(seeker, PURGED, before_ms).await;
            if first != Some(id) {
                findings.push(format!("a read from the push of ID {id} started at {first:?}"));
            }
        }
    }
    findings
}

/// Returns the ID at which a read from `at_ms` starts, or `None` if the call fails.
async fn start_of_read(client: &Client, topic: &str, at_ms: u64) -> Option<u64> {
    let from_time = Some(timestamp::from_ms(at_ms));
    let request =
        v1::ReadRequest { topic: topic.to_owned(), from_time, max_messages: 1, ..Default::default() };
    let page = client.call(pop_service::READ, &request).await.ok()?;
    Some(page.messages.first().map_or(page.next, |first| first.message_id))
}

fn nodes(cluster: &Cluster, datacenter: &str, has_role: impl Fn(Role) -> bool) -> Vec<String> {
    cluster.names_where(|node| node.datacenter.0 == datacenter && has_role(node.role))
}

async fn restart(cluster: &mut Cluster, random: &Random, names: &[String]) {
    names.iter().for_each(|name| cluster.crash(name));
    sleep(Duration::from_millis(random.below(3_000))).await;
    names.iter().for_each(|name| cluster.start_node(name));
    sleep(4 * SECOND).await;
}

/// Injects one fault after another. `wrong` is the datacenter with the wrong clocks, and `other` another one.
async fn inject_faults(cluster: &mut Cluster, random: &Random, wrong: &str, other: &str) {
    let (all, other_voter) =
        (nodes(cluster, wrong, |_| true), nodes(cluster, other, |role| role == Role::MessageId));
    let dates_messages = |role| matches!(role, Role::Push | Role::MessageId);
    for name in [wrong, other].into_iter().flat_map(|datacenter| nodes(cluster, datacenter, dates_messages)) {
        sleep(SECOND).await;
        let process = cluster.process(&name).expect("the node is running");
        process.pause();
        sleep(Duration::from_millis(300 + random.below(1_500))).await;
        process.resume();
    }
    restart(cluster, random, &all).await;

    // The restarted voter learns only one other clock.
    other_voter.iter().for_each(|name| cluster.crash(name));
    restart(cluster, random, &all).await;
    other_voter.iter().for_each(|name| cluster.start_node(name));
    sleep(3 * SECOND).await;

    // The restarted nodes learn no other clock.
    cluster.cut_off(wrong);
    restart(cluster, random, &all).await;
    cluster.heal();
    sleep(10 * SECOND).await;
}

/// Pushes an ordinary and a delayed message at a time. A failed push is not repeated.
async fn publish(client: &Client, clock: &Process) {
    loop {
        let message = v1::Message {
            payload: clock.wall_clock_ms().to_string().into(),
            key: client.name().to_owned(),
            ttl: Duration::from_millis(TTL_MS).try_into().ok(),
            ..v1::Message::default()
        };
        let messages = vec![message.clone(), message.delayed_by(Duration::from_millis(DELAY_MS))];
        let request = v1::PushRequest { topic: TOPIC.to_owned(), messages, ..Default::default() };
        let _ = client.call_with_timeout(CALL_TIMEOUT, push_service::PUSH, &request).await;
        sleep(PUSH_INTERVAL).await;
    }
}

async fn read(client: &Client, clock: &Process, seen: &RefCell<Vec<Seen>>) {
    loop {
        let (from, wait) = (seen.borrow().len() as u64 + 1, SECOND.try_into().ok());
        let request = v1::ReadRequest { topic: TOPIC.to_owned(), from, wait, ..Default::default() };
        let Ok(page) = client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await else {
            sleep(PUSH_INTERVAL).await;
            continue;
        };
        seen.borrow_mut().extend(page.messages.into_iter().map(|received| {
            let message = received.message.clone().unwrap_or_default();
            let sent_ms = String::from_utf8_lossy(&message.payload).parse().expect("the payload is a time");
            Seen { received, datacenter: message.key, sent_ms, read_ms: clock.wall_clock_ms() }
        }));
    }
}

fn check_times(seen: &[Seen], wrong: &str) -> Vec<String> {
    let (mut findings, mut due_times) = (Vec::new(), Vec::new());
    for Seen { received, datacenter, sent_ms, read_ms } in seen {
        let mut check = |event: &str, at_ms: u64, after_ms: u64| {
            let (id, early_ms) = (received.message_id, (sent_ms + after_ms).saturating_sub(at_ms));
            findings.extend(
                (early_ms > 0).then(|| format!("ID {id} from {datacenter} {event} {early_ms} ms early")),
            );
        };
        check("expires", received.expire_time.as_ref().and_then(timestamp::to_ms).unwrap_or(0), TTL_MS);
        if let Some(due_ms) = received.due_time.as_ref().and_then(timestamp::to_ms) {
            check("was due", due_ms, DELAY_MS);
            check("was readable", *read_ms, DELAY_MS);
            due_times.push((datacenter.as_str(), *sent_ms, due_ms));
        }
    }
    due_times.sort_unstable();
    // The push server of the wrong datacenter has had outages.
    for pair in due_times.windows(2).filter(|pair| pair[0].0 == pair[1].0 && pair[0].0 != wrong) {
        let back_ms = pair[0].2.saturating_sub(pair[1].2);
        findings
            .extend((back_ms > 0).then(|| format!("a due time in {} went back by {back_ms} ms", pair[0].0)));
    }
    if !due_times.iter().any(|(datacenter, ..)| *datacenter == wrong) {
        findings.push(format!("no delayed message from {wrong} was released"));
    }
    findings
}
