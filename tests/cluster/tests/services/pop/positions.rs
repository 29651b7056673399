//! Seek, UpdateSubscription, DeleteSubscription, time-based positions and lag.

use trunkline_wire::internal::position_service::FIND_SUBSCRIPTION;

use super::modes::ack;
use super::*;

const EXPIRED: (Code, &str) = (Code::FailedPrecondition, reason::DELIVERY_EXPIRED);

/// A time after all commit times.
const FUTURE_MS: u64 = EPOCH_MS + 3_600_000;

fn at_ms(ms: u64) -> At {
    At::Time(timestamp::from_ms(ms))
}

fn assert_error(error: &Status, expected: (Code, &str)) {
    assert_eq!(reason_of(error), (expected.0, expected.1.to_owned()), "{error}");
}

/// Pushes 20 messages. A client in nyc acknowledges 1 to 8 and leaves 9 to 12 outstanding. Returns the tokens
/// of the latter.
async fn set_up_position_eight(cluster: &TestCluster) -> Vec<Bytes> {
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 20).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 8, 0).await.unwrap();
    ack(cluster, "nyc", &tokens(&first)).await.unwrap();
    let outstanding = cluster.pop("nyc", "a", Vec::new(), 4, 0).await.unwrap();
    assert_eq!(ids(&outstanding), [9, 10, 11, 12]);
    tokens(&outstanding)
}

#[tokio::test(start_paused = true)]
async fn seek_wakes_waiting_pop() {
    let cluster = TestCluster::with_backlog(2).await;
    let two = cluster.pop("nyc", "a", Vec::new(), 2, 0).await.unwrap();
    for waits_at in ["nyc", "mci"] {
        let waiting = cluster.pop(waits_at, "a", tokens(&two), 1, 9_000);
        let seek = async {
            sleep(Duration::from_secs(1)).await;
            cluster.seek("sea", At::MessageId(2), "").await.unwrap();
            Instant::now()
        };
        let (result, seek_time) = futures::join!(waiting.map(|popped| (popped, Instant::now())), seek);
        assert_eq!(ids(&result.0.unwrap()), [2], "{waits_at}");
        assert!(result.1 < seek_time + Duration::from_secs(1), "{waits_at}");
    }
}

#[tokio::test(start_paused = true)]
async fn seek_fences_unreachable_dispatcher() {
    let cluster = TestCluster::new().await;
    let outstanding = set_up_position_eight(&cluster).await;
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    cluster.network.cut(&pop("nyc"), &pop("sea"));
    let began = Instant::now();
    assert_eq!(cluster.seek("sea", At::MessageId(3), "").await.unwrap().position, 2);
    assert!(
        began.elapsed() < Duration::from_secs(1),
        "the seek does not wait long for the dispatcher: {:?}",
        began.elapsed()
    );
    // The change feed reports the seek to the dispatcher, so the old tokens acknowledge nothing.
    let again = cluster.pop("nyc", "a", outstanding, 20, 0).await.unwrap();
    assert_eq!(cluster.describe("mci").await.unwrap().0.position, 2);
    assert_eq!(ids(&again), (3..=20).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn commits_replace_ownership_checks() {
    let cluster = TestCluster::with_backlog(20).await;
    let lookups = || cluster.request_count(FIND_SUBSCRIPTION.path());
    let mut popped = Vec::new();
    let mut before: u64 = 0;
    for minute in 0..5 {
        popped = cluster.pop("nyc", "a", tokens(&popped), 3, 0).await.unwrap();
        assert_eq!(popped.len(), 3);
        // The second pop acknowledges the first one's messages. There is nothing to commit before that.
        if minute == 1 {
            before = lookups();
        }
        sleep(Duration::from_secs(60)).await;
    }
    assert!(before > 0, "the first pop finds the subscription");
    assert_eq!(lookups(), before, "the commits confirm ownership");
}

#[tokio::test(start_paused = true)]
async fn dispatcher_detects_seek_without_commits() {
    let cluster = TestCluster::with_backlog(2).await;
    let got = cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap();
    ack(&cluster, "nyc", &tokens(&got)).await.unwrap();
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    cluster.network.cut(&pop("nyc"), &pop("sea"));
    cluster.seek("sea", EARLIEST, "").await.unwrap();
    let began = Instant::now();
    let again = loop {
        let popped = cluster.pop("nyc", "a", Vec::new(), 9, 9_000).await.unwrap();
        if !popped.is_empty() {
            break popped;
        }
    };
    assert_eq!(ids(&again), [1, 2]);
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn start_times_use_commit_time() {
    let cluster = TestCluster::new().await;
    let mut times_ms = Vec::new();
    for _ in 0..2 {
        times_ms.push(cluster.now_ms());
        // The push times are far earlier than the commit times.
        cluster.topics.push_dated("t", &[""; 5], 1_000).await;
        sleep(Duration::from_secs(1)).await;
    }
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let [one, two] = [times_ms[0], times_ms[1]];
    for (ms, first) in [(0, 1), (one, 1), (one + 500, 6), (two, 6), (two + 500, 11), (FUTURE_MS, 11)] {
        assert_eq!(cluster.seek("sea", at_ms(ms), "").await.unwrap().position + 1, first, "{ms}");
        let request = v1::ReadRequest { from_time: Some(timestamp::from_ms(ms)), ..read_request() };
        let read = cluster.call("mci", pop_service::READ, &request, Duration::from_secs(5)).await.unwrap();
        assert_eq!((read.messages.len() as u64, read.next), (11 - first, 11), "{ms}");
        assert!(read.expired.is_empty());
        let consumer = format!("c{ms}");
        let subscribed = cluster.subscribe("sea", "t", &consumer, at_ms(ms)).await.unwrap();
        assert_eq!(subscribed.position + 1, first, "{ms}");
        let again = cluster.subscribe("nyc", "t", &consumer, at_ms(ms)).await.unwrap();
        assert_eq!(again, subscribed, "the same time is the same option");
    }
    let both = v1::ReadRequest { from: 3, from_time: Some(timestamp::from_ms(1)), ..read_request() };
    let error = cluster.call("mci", pop_service::READ, &both, Duration::from_secs(5)).await.unwrap_err();
    assert_eq!(error.message(), "from_time cannot be set together with from");
}

#[tokio::test(start_paused = true)]
async fn seek_falls_back_to_push_times() {
    let cluster = TestCluster::new().await;
    // Message 6 has overtaken message 7.
    for push_time_ms in [10_000, 20_000, 30_000, 40_000, 50_000, 60_050, 59_950, 70_000, 80_000] {
        cluster.topics.push_dated("t", &[""], FUTURE_MS + push_time_ms).await;
    }
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let first = async |ms: u64| cluster.seek("nyc", at_ms(FUTURE_MS + ms), "").await.unwrap().position + 1;
    for (ms, expected) in [(5_000, 1), (20_000, 2), (45_000, 5), (60_000, 6), (80_000, 9), (80_001, 10)] {
        assert_eq!(first(ms).await, expected, "{ms}");
    }
    cluster.topics.trim("t", 4).await;
    assert_eq!(first(5_000).await, 4, "the search stops at expired messages");
}

#[tokio::test(start_paused = true)]
async fn seek_by_push_time_passes_no_message_before_a_delayed_one() {
    let cluster = TestCluster::new().await;
    // All commit times are too early. Message 3 was pushed first, and got its ID when it was due.
    for (push_time_ms, due_ms) in [(10_000, 0), (50_000, 0), (5_000, FUTURE_MS + 60_000)] {
        let properties =
            RecordProperties { push_time_ms: FUTURE_MS + push_time_ms, due_ms, ..Default::default() };
        cluster.topics.push_bodies("t", &StoredMessage { properties, ..Default::default() }, 1).await;
    }
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    assert_eq!(cluster.seek("nyc", at_ms(FUTURE_MS + 40_000), "").await.unwrap().position, 1);
}

#[tokio::test(start_paused = true)]
async fn seek_to_the_end_passes_messages_that_the_local_stores_lack() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 2).await;
    cluster.hold_back_nyc();
    cluster.topics.push("t", 3).await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();

    assert_eq!(cluster.seek("nyc", LATEST, "").await.unwrap().position, 5);
}

#[tokio::test(start_paused = true)]
async fn seek_to_the_present_uses_the_furthest_store_that_responds() {
    let cluster = TestCluster::with_backlog(5).await;
    for (datacenter, end) in [("nyc", 3), ("mci", 5)] {
        cluster.stores(datacenter, "t").iter().for_each(|store| store.limit_time_index(end));
    }
    assert_eq!(cluster.seek("nyc", at_ms(FUTURE_MS), "").await.unwrap().position, 5);
    cluster.stores("sea", "t").iter().for_each(|store| store.process.pause());
    assert_eq!(cluster.seek("nyc", at_ms(FUTURE_MS), "").await.unwrap().position, 4);
}

#[tokio::test(start_paused = true)]
async fn expired_messages_are_not_lag() {
    let cluster = TestCluster::with_backlog(10).await;
    for (earliest, lag, oldest) in [(1, 10, 1), (8, 3, 8), (11, 0, 0)] {
        cluster.topics.trim("t", earliest).await;
        let (subscription, status) = cluster.describe("nyc").await.unwrap();
        assert_eq!(
            (subscription.position, status.lag_messages, status.oldest_unacknowledged),
            (0, lag, oldest)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lag_time_tracks_oldest_unacknowledged_message() {
    let cluster = TestCluster::subscribed().await;
    let lag = async || {
        let status = cluster.describe("sea").await.unwrap().1;
        // The calls between the pauses take a few seconds in all.
        let tens = |lag: prost_types::Duration| (lag.seconds + 1) / 10 * 10;
        (status.oldest_unacknowledged, status.lag_messages, status.lag_time.map(tens))
    };
    assert_eq!(lag().await, (0, 0, Some(0)));
    sleep(Duration::from_secs(10)).await;
    cluster.topics.push("t", 2).await;
    sleep(Duration::from_secs(20)).await;
    cluster.topics.push("t", 1).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(lag().await, (1, 3, Some(30)));
    let two = cluster.pop("nyc", "a", Vec::new(), 2, 0).await.unwrap();
    assert_eq!(lag().await, (1, 3, Some(30)), "outstanding messages count as lag");
    ack(&cluster, "nyc", &tokens(&two)).await.unwrap();
    assert_eq!(lag().await, (3, 1, Some(10)));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(lag().await, (3, 1, Some(30)), "the lag grows while the topic is idle");
}

#[tokio::test(start_paused = true)]
async fn invalid_seeks_return_specific_errors() {
    let cluster = TestCluster::new().await;
    assert_eq!(cluster.seek("nyc", LATEST, "").await.unwrap_err().code(), Code::NotFound);
    cluster.topics.push("t", 4).await;
    assert_eq!(cluster.seek("nyc", LATEST, "").await.unwrap_err().code(), Code::NotFound);
    assert_eq!(cluster.update("nyc", 5).await.unwrap_err().code(), Code::NotFound);
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let beyond = cluster.seek("nyc", At::MessageId(6), "").await.unwrap_err();
    assert_eq!(beyond.code(), Code::OutOfRange);
    assert!(beyond.message().starts_with("to.message_id is 6"), "{beyond}");
    assert_eq!(cluster.seek("nyc", At::MessageId(5), "").await.unwrap().position, 4);
    cluster.set_quorum(false);
    assert_error(
        &cluster.seek("nyc", EARLIEST, "").await.unwrap_err(),
        (Code::Unavailable, reason::NO_QUORUM),
    );
}

#[tokio::test(start_paused = true)]
async fn update_keeps_outstanding_deliveries() {
    let cluster = TestCluster::new().await;
    let outstanding = set_up_position_eight(&cluster).await;
    let updated = cluster.update("sea", 5).await.unwrap();
    assert_eq!(updated.options.unwrap().ack_deadline.unwrap().seconds, 5);
    let committed = cluster.committed();
    assert_eq!(cluster.update("mci", 5).await.unwrap().generation, 0);
    let more = cluster.pop("nyc", "b", Vec::new(), 2, 0).await.unwrap();
    assert_eq!(ids(&more), [13, 14], "the other client keeps its deliveries");
    assert_eq!(cluster.committed(), committed + 1, "there was no takeover");
    sleep(Duration::from_secs(6)).await;
    let again = cluster.pop("nyc", "x", Vec::new(), 9, 0).await.unwrap();
    assert_eq!(ids(&again)[..2], [13, 14], "the new ack deadline applies");
    ack(&cluster, "nyc", &outstanding).await.unwrap();
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 12);
}

#[tokio::test(start_paused = true)]
async fn dispatcher_detects_missed_update() {
    let cluster = TestCluster::new().await;
    let outstanding = set_up_position_eight(&cluster).await;
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    cluster.network.cut(&pop("nyc"), &pop("sea"));
    cluster.update("sea", 5).await.unwrap();
    ack(&cluster, "nyc", &outstanding[1..]).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let next = cluster.pop("nyc", "b", Vec::new(), 2, 0).await.unwrap();
    assert_eq!(ids(&next), [13, 14], "9 is still with the other client");
    sleep(Duration::from_secs(6)).await;
    assert_eq!(
        ids(&cluster.pop("nyc", "c", Vec::new(), 2, 0).await.unwrap()),
        [13, 14],
        "the new ack deadline applies"
    );
}

#[tokio::test(start_paused = true)]
async fn recreated_subscription_starts_fresh() {
    let cluster = TestCluster::new().await;
    let outstanding = set_up_position_eight(&cluster).await;
    let waiting = cluster.pop("mci", "b", Vec::new(), 1, 9_000);
    // This Pop gets message 13 immediately. Seek to the end, so that the next one has to wait.
    let first = waiting.await.unwrap();
    assert_eq!(ids(&first), [13]);
    cluster.seek("nyc", LATEST, "").await.unwrap();
    let waiting = cluster.pop("mci", "b", Vec::new(), 1, 9_000);
    let delete = async {
        sleep(Duration::from_secs(1)).await;
        assert!(cluster.unsubscribe("sea").await.unwrap());
    };
    let (ended, ()) = futures::join!(waiting, delete);
    let not_subscribed = (Code::FailedPrecondition, reason::NOT_SUBSCRIBED);
    assert_error(&ended.unwrap_err(), not_subscribed);
    for datacenter in ["nyc", "mci", "sea"] {
        assert!(!cluster.unsubscribe(datacenter).await.unwrap());
        assert_error(&cluster.pop(datacenter, "a", Vec::new(), 1, 0).await.unwrap_err(), not_subscribed);
        assert_error(&ack(&cluster, datacenter, &outstanding).await.unwrap_err(), not_subscribed);
        assert_eq!(cluster.describe(datacenter).await.unwrap_err().code(), Code::NotFound);
    }
    let created = cluster.subscribe("sea", "t", "c", At::MessageId(2)).await.unwrap();
    assert_eq!((created.position, created.generation), (1, 0));
    assert_error(&ack(&cluster, "nyc", &outstanding).await.unwrap_err(), EXPIRED);
    let again = cluster.pop("nyc", "a", outstanding, 20, 0).await.unwrap();
    assert_eq!(ids(&again), (2..=20).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn stale_dispatcher_cannot_advance_recreated_subscription() {
    let cluster = TestCluster::new().await;
    let outstanding = set_up_position_eight(&cluster).await;
    let pop = |datacenter: &str| Side::node(format!("{datacenter}-pop-1"));
    cluster.network.cut(&pop("nyc"), &Side::Others);
    cluster.unsubscribe("sea").await.unwrap();
    cluster.subscribe("sea", "t", "c", EARLIEST).await.unwrap();
    cluster.network.heal_all();
    assert_error(&ack(&cluster, "nyc", &outstanding).await.unwrap_err(), EXPIRED);
    assert_eq!(cluster.describe("mci").await.unwrap().0.position, 0);
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 3, 0).await.unwrap()), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn list_reports_status_on_request() {
    let cluster = TestCluster::new().await;
    set_up_position_eight(&cluster).await;
    cluster.subscribe("nyc", "u", "c", EARLIEST).await.unwrap();
    let list = async |with_status| {
        let request = v1::ListSubscriptionsRequest { with_status, ..Default::default() };
        cluster.call("sea", pop_service::LIST_SUBSCRIPTIONS, &request, Duration::from_secs(10)).await.unwrap()
    };
    assert!(list(false).await.statuses.is_empty());
    let listed = list(true).await;
    assert_eq!((listed.subscriptions.len(), listed.statuses.len()), (2, 2));
    let (subscription, status) = (&listed.subscriptions[0], &listed.statuses[0]);
    assert_eq!(
        (subscription.topic.as_str(), subscription.position, status.outstanding, status.lag_messages),
        ("t", 8, 4, 12)
    );
    assert_eq!((status.oldest_unacknowledged, status.dispatching_datacenter.as_str()), (9, "nyc"));
    for datacenter in ["nyc", "mci", "sea"] {
        cluster.stores(datacenter, "u").iter().for_each(|store| store.process.crash());
    }
    let listed = list(true).await;
    let has_error = listed.statuses.iter().map(|status| status.error.is_some()).collect::<Vec<_>>();
    assert!(has_error[1], "the status has an error without stores: {has_error:?}");
}
