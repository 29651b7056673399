//! Tests subscription positions on a real cluster: seeking by ID and by time, and deleting subscriptions and
//! topics.

use std::time::Duration;

use serde_json::Value;
use trunkline_client::Options;
use trunkline_integration::connect::rust_client;
use trunkline_integration::{DATACENTERS, Dev, eventually};
use trunkline_runtime::OsProcess;
use trunkline_wire::status::{reason, reason_of};
use trunkline_wire::v1::{AckLevel, Earliest, Message, StartPosition, SubscriptionOptions, start_position};

const TOPIC: &str = "orders";

fn rows(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect()
}

fn ids(text: &str) -> Vec<u64> {
    rows(text).iter().map(|row| row["message_id"].as_u64().expect("an ID")).collect()
}

/// Pushes a message, waits until it is readable in every datacenter, and returns its ID.
async fn push(dev: &Dev, datacenter: &str, text: &str) -> u64 {
    let pushed = dev.cli(&["push", TOPIC, text, "--dc", datacenter, "--ack", "ordered", "--json"]);
    let id = rows(&pushed)[0]["message_id"].as_u64().expect("it is ordered");
    for datacenter in DATACENTERS {
        eventually(Duration::from_secs(20), "the message to be readable", async || {
            let topic =
                rows(&dev.cli(&["topics", "describe", TOPIC, "--dc", datacenter, "--json"])).remove(0);
            (topic["watermark"].as_u64() >= Some(id)).then_some(())
        })
        .await;
    }
    id
}

/// Pops and acknowledges the consumer's remaining messages. Returns their IDs.
fn pop(dev: &Dev, consumer: &str, datacenter: &str) -> Vec<u64> {
    ids(&dev.cli(&["pop", TOPIC, consumer, "--max", "1000", "--wait", "2s", "--dc", datacenter, "--json"]))
}

fn describe(dev: &Dev, consumer: &str) -> Value {
    rows(&dev.cli(&["subscriptions", "describe", TOPIC, consumer, "--json"])).remove(0)
}

#[tokio::test]
async fn seek_affects_only_one_subscription() {
    let mut dev = Dev::start("none").await;
    for consumer in ["audit", "billing"] {
        dev.cli(&["subscribe", TOPIC, consumer, "--from", "earliest"]);
    }
    let mut numbers = Vec::new();
    for (number, datacenter) in DATACENTERS.into_iter().cycle().take(6).enumerate() {
        numbers.push(push(&dev, datacenter, &number.to_string()).await);
    }
    assert_eq!(numbers, [1, 2, 3, 4, 5, 6]);
    assert_eq!(pop(&dev, "audit", "nyc"), numbers);
    assert_eq!(pop(&dev, "billing", "sea"), numbers);
    assert_eq!(
        rows(&dev.cli(&["seek", "--yes", TOPIC, "audit", "--to", "3", "--dc", "mci", "--json"]))[0]["position"],
        2
    );
    let detail = describe(&dev, "audit");
    assert_eq!(
        (&detail["position"], &detail["lag_messages"], &detail["generation"]),
        (&2.into(), &4.into(), &1.into())
    );
    assert_eq!(ids(&dev.cli(&["oldest", TOPIC, "audit", "--json"])), [3]);
    assert!(detail["lag_seconds"].as_f64().is_some_and(|lag| lag > 0.0 && lag < 300.0), "{detail}");
    assert_eq!(pop(&dev, "audit", "sea"), [3, 4, 5, 6]);
    assert_eq!(pop(&dev, "billing", "nyc"), Vec::<u64>::new(), "the other has not noticed");
    seek_by_time(&dev).await;
    dev.cli(&["subscriptions", "update", TOPIC, "billing", "--ack-deadline", "1s"]);
    // Leave only one message. With more, the second pop would start with those that the first did not
    // receive.
    pop(&dev, "billing", "nyc");
    let id = push(&dev, "nyc", "comes again").await;
    let left = ids(&dev.cli(&["pop", TOPIC, "billing", "--no-ack", "--wait", "5s", "--json"]));
    let again = ids(&dev.cli(&["pop", TOPIC, "billing", "--wait", "9s", "--json"]));
    assert_eq!(left, [id]);
    assert_eq!(left, again, "after the new ack deadline, not after 30 s");
    dev.cli(&["subscriptions", "delete", "--yes", TOPIC, "billing"]);
    assert_eq!(dev.run(&["subscriptions", "delete", "--yes", TOPIC, "billing"]).status.code(), Some(1));
    let error = dev.run(&["pop", TOPIC, "billing"]);
    assert!(
        !error.status.success() && String::from_utf8_lossy(&error.stderr).contains("is not subscribed"),
        "{error:?}"
    );
    dev.cli(&["subscribe", TOPIC, "billing", "--from", "7"]);
    assert_eq!(pop(&dev, "billing", "mci"), readable_ids_from(&dev, 7));
    dev.stop().await;
}

/// Returns the IDs from `first` to the watermark, inclusive.
fn readable_ids_from(dev: &Dev, first: u64) -> Vec<u64> {
    let topic = rows(&dev.cli(&["topics", "describe", TOPIC, "--json"])).remove(0);
    (first..=topic["watermark"].as_u64().expect("a watermark")).collect()
}

/// Checks seeking by time. All voters use this machine's clock, so commit times are comparable with the
/// test's clock.
async fn seek_by_time(dev: &Dev) {
    let process = OsProcess::new(|reason| panic!("{reason}")).process();
    let before = push(dev, "sea", "before").await;
    let moment = process.wall_clock_ms();
    // Commit time advances in steps, so leave a gap around the target time.
    eventually(Duration::from_secs(30), "time to pass", async || {
        (process.wall_clock_ms() > moment + 1_500).then_some(())
    })
    .await;
    let after = push(dev, "mci", "after").await;
    assert_eq!(after, before + 1);
    let at = std::time::UNIX_EPOCH + Duration::from_millis(moment + 750);
    let time = humantime::format_rfc3339_millis(at).to_string();
    let first = |datacenter: &str| {
        ids(&dev.cli(&["tail", TOPIC, "--from", &time, "--max", "1", "--dc", datacenter, "--json"]))
    };
    assert_eq!([first("nyc"), first("sea")], [[after], [after]]);
    for (to, position) in [(time.as_str(), before), ("2000-01-01", 0), ("2999-01-01", after)] {
        dev.cli(&["seek", "--yes", TOPIC, "audit", "--to", to]);
        assert_eq!(describe(dev, "audit")["position"], position, "{to}");
    }
}

#[tokio::test]
async fn subscriber_resumes_on_recreated_topic() {
    let mut dev = Dev::start("none").await;
    let client = rust_client(dev.clients(), Options::default());
    let message = |text: &str| Message { payload: text.to_owned().into(), ..Message::default() };
    let earliest = || {
        let start = Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) });
        SubscriptionOptions { start, ..SubscriptionOptions::default() }
    };
    client.subscribe(TOPIC, "reader", earliest()).await.expect("subscribed");
    client.push_one(TOPIC, message("old"), AckLevel::Ordered).await.expect("pushed");
    let mut subscriber = client.subscriber(TOPIC, "reader");
    let old = subscriber.pop(1, Duration::from_secs(10)).await.expect("popped");
    assert_eq!(old.deliveries.len(), 1);
    client.delete_topic(TOPIC).await.expect("deleted");
    client.create_topic(TOPIC, Default::default()).await.expect("created");
    let error = eventually(Duration::from_secs(20), "the subscription to be gone", async || {
        subscriber.pop(1, Duration::ZERO).await.err()
    })
    .await;
    assert_eq!(reason_of(&error).as_deref(), Some(reason::NOT_SUBSCRIBED), "{error}");
    client.subscribe(TOPIC, "reader", earliest()).await.expect("subscribed to the new one");
    client.push_one(TOPIC, message("new"), AckLevel::Ordered).await.expect("pushed");
    let new = eventually(Duration::from_secs(20), "the new topic's message", async || {
        let popped = subscriber.pop(1, Duration::from_secs(1)).await.ok()?;
        popped.deliveries.into_iter().next()
    })
    .await;
    let received = new.message.unwrap_or_default();
    assert_eq!((received.message_id, &received.message.unwrap_or_default().payload[..]), (1, &b"new"[..]));
    subscriber.ack().await.expect("acknowledged");
    dev.stop().await;
}
