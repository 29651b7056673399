//! Destructive commands describe what will be lost, and change nothing without confirmation.

use std::sync::atomic::{AtomicUsize, Ordering};

use trunkline_api::admin_v1::{ChangeClusterResponse, ChangeOutcome, NodeReport, NodeStatus, StatusResponse};
use trunkline_api::v1::{
    DeadLetterPolicy, DeleteTopicResponse, ReadResponse, Subscription, SubscriptionOptions,
    SubscriptionStatus, TopicStats, UpdateTopicResponse,
};

use super::*;

/// Returns a server whose topics hold the messages 11 to 110, and its number of changes so far.
fn start_server() -> (Fixture, Arc<AtomicUsize>) {
    let changes = Arc::new(AtomicUsize::new(0));
    let [deletions, updates] = [changes.clone(), changes.clone()];
    let billing = || {
        let dead_letter =
            Some(DeadLetterPolicy { topic: "dead".to_owned(), attempts: 5, ..Default::default() });
        let options = Some(SubscriptionOptions { dead_letter, ..Default::default() });
        Subscription {
            topic: "t".to_owned(),
            consumer: "billing".to_owned(),
            options,
            position: 40,
            ..Default::default()
        }
    };
    let status = || SubscriptionStatus { lag_messages: 70, ..Default::default() };
    let router = Router::new()
        .unary(topic_service::GET_TOPIC, |_, _| async {
            let stats = Some(TopicStats { retained_bytes: 3 << 20, ..Default::default() });
            Ok(GetTopicResponse { earliest: 11, watermark: 110, stats, ..Default::default() })
        })
        .unary(pop_service::GET_SUBSCRIPTION, move |_, _| async move {
            Ok(GetSubscriptionResponse { subscription: Some(billing()), status: Some(status()) })
        })
        .unary(pop_service::LIST_SUBSCRIPTIONS, move |_, _| async move {
            let (subscriptions, statuses) = (vec![billing()], vec![status()]);
            Ok(ListSubscriptionsResponse { subscriptions, statuses, ..Default::default() })
        })
        .unary(pop_service::READ, |_, _| async { Ok(ReadResponse { next: 31, ..Default::default() }) })
        .unary(topic_service::DELETE_TOPIC, move |_, _| {
            deletions.fetch_add(1, Ordering::Relaxed);
            async { Ok(DeleteTopicResponse { deleted: true }) }
        })
        .unary(topic_service::UPDATE_TOPIC, move |_, _| {
            updates.fetch_add(1, Ordering::Relaxed);
            async { Ok(UpdateTopicResponse { topic: Some(Topic::default()) }) }
        });
    let admin = Router::new().unary(admin_service::STATUS, |_, _| async {
        let store = |name: &str, error: &str| {
            let (role, datacenter) = ("message-store".to_owned(), name[..3].to_owned());
            let status = Some(NodeReport { role, datacenter, ..Default::default() });
            NodeStatus { name: name.to_owned(), error: error.to_owned(), status, ..Default::default() }
        };
        let nodes = vec![store("nyc-1", ""), store("sea-1", "timed out"), store("sea-2", "")];
        Ok(StatusResponse { nodes, ..Default::default() })
    });
    let admin = admin.unary(admin_service::CHANGE_CLUSTER, |_, request| async move {
        assert!(request.dry_run);
        Ok(ChangeClusterResponse { outcome: ChangeOutcome::Planned.into(), ..Default::default() })
    });
    let fixture = Fixture::new();
    fixture.server.add_routes(&fixture.network, router);
    fixture.network.listen(&fixture.server.process, "127.0.0.1:7120", admin);
    (fixture, changes)
}

#[tokio::test(start_paused = true)]
async fn losses_are_described_and_need_a_terminal() {
    let (fixture, changes) = start_server();
    for (args, expected) in [
        ("topics delete t", "100 messages (3.0 MiB)"),
        ("topics delete t", "billing, with 70 unacknowledged messages"),
        ("topics delete dead", "dead-letter topic of 1 subscription, including:\n  billing of topic t"),
        ("topics update t --retention-age 7d", "from 100days to 7days. Older than that: 20 of 100 messages"),
        ("topics update t --retention-bytes 1MiB", "Above that: 2.0 MiB of 3.0 MiB"),
        ("topics update t --declare-lost-below 16", "(5 of 100 messages)"),
        ("topics update t --partitions 2", "from 1 to 2."),
        ("topics update t --partitions 2", "Subscriptions that have some: billing of t."),
        ("subscriptions delete t billing", "position 40 and has 70 unacknowledged messages"),
        ("seek t billing --to latest", "skip 70 messages (IDs 41 to 110)"),
        ("seek t billing --to 111", "skip 70 messages"),
        ("seek t billing --to 1", "receive 30 messages (IDs 11 to 40) again"),
        ("seek t billing --to 1h", "receive 10 messages (IDs 31 to 40) again"),
        ("archive set see=s3://a", "no datacenter see. Its datacenters are: nyc, sea."),
        ("archive set mnt/archive", "will create mnt/archive relative to their data directories"),
        ("datacenters declare-lost sea", "sea that respond: 1 of 2"),
        ("nodes replace nyc-1 nyc-1", "still responds.\nOther message-store nodes that respond: 1 of 2"),
    ] {
        let piped_yes = |context: &mut Context| context.stdin = Some(Box::new(&b"y\n"[..]));
        let (exit, out, err) = fixture.run_with(args, piped_yes).await;
        assert_eq!((exit, out.as_str()), (Exit::Usage, ""), "{args}: {err}");
        assert!(err.contains(expected) && err.contains("--yes"), "{args}: {err}");
    }
    assert_eq!(changes.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn seek_beyond_the_end_fails_before_the_question() {
    let (exit, _, err) = start_server().0.run("seek t billing --to 112").await;
    assert_eq!(exit, Exit::Usage);
    assert!(err.contains("at most 111 is allowed (OUT_OF_RANGE)") && !err.contains("--yes"), "{err}");
}

#[tokio::test(start_paused = true)]
async fn only_yes_confirms() {
    for (answer, is_confirmed) in
        [("y\n", true), (" YES\n", true), ("\n", false), ("yn\n", false), ("", false)]
    {
        let (fixture, changes) = start_server();
        let terminal = |context: &mut Context| {
            (context.interactive, context.stdin_is_terminal) = (true, true);
            context.stdin = Some(Box::new(answer.as_bytes()));
        };
        let (exit, _, err) = fixture.run_with("topics delete t", terminal).await;
        assert!(err.contains("Continue? [y/N]"), "{err}");
        let expected = if is_confirmed { (Exit::Done, 1) } else { (Exit::Failed, 0) };
        assert_eq!((exit, changes.load(Ordering::Relaxed)), expected, "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn question_names_the_profile() {
    let (name, setting) = ("prod".to_owned(), "--endpoints".to_owned());
    for (target, expected) in [
        (
            Target::Profile { name: name.clone(), ca: None, address_flags: Vec::new() },
            "This command uses profile prod.",
        ),
        (
            Target::IgnoredProfile { name, setting, is_explicit: false },
            "This command ignores profile prod, because --endpoints is set.",
        ),
    ] {
        let terminal = |context: &mut Context| {
            (context.interactive, context.stdin_is_terminal) = (true, true);
            context.stdin = Some(Box::new(&b"n\n"[..]));
            context.out.set_target(target);
        };
        let (_, _, err) = start_server().0.run_with("topics delete t", terminal).await;
        assert!(err.contains(&format!("\n{expected}\nContinue? [y/N]")), "{err}");
    }
}

#[tokio::test(start_paused = true)]
async fn harmless_and_confirmed_updates_do_not_ask() {
    let (fixture, changes) = start_server();
    for flags in [
        "--retention-age 200d",
        "--retention-bytes 0",
        "--ack ordered",
        "--partitions 1",
        "--retention-age 1d --yes",
    ] {
        let (exit, _, err) = fixture.run(&format!("topics update t {flags}")).await;
        assert_eq!((exit, err.as_str()), (Exit::Done, ""), "{flags}");
    }
    assert_eq!(changes.load(Ordering::Relaxed), 5);
}

pub(super) fn answer_yes(context: &mut Context) {
    (context.interactive, context.stdin_is_terminal) = (true, true);
    context.stdin = Some(Box::new(&b"y\n"[..]));
}

#[tokio::test(start_paused = true)]
async fn answer_does_not_cover_a_topic_that_was_created_again() {
    let (fixture, lookups) = (Fixture::new(), Arc::new(std::sync::atomic::AtomicU64::new(0)));
    let router = Router::new().unary(topic_service::GET_TOPIC, move |_, _| {
        let topic = Some(Topic { topic_id: lookups.fetch_add(1, Ordering::Relaxed), ..Topic::default() });
        async { Ok(GetTopicResponse { topic, ..Default::default() }) }
    });
    fixture.server.add_routes(&fixture.network, router);
    for args in ["topics delete t", "topics update t --retention-bytes 1MiB", "delayed cancel t --all"] {
        let (exit, _, err) = fixture.run_with(args, answer_yes).await;
        assert!(exit == Exit::Failed && err.contains("out of date"), "{args}: {err}");
    }
}

#[tokio::test(start_paused = true)]
async fn confirmed_seek_to_the_end_skips_only_the_messages_that_were_shown() {
    let (fixture, seeks) = (Fixture::new(), Arc::new(Mutex::new(Vec::new())));
    let sink = seeks.clone();
    let router = Router::new()
        .unary(topic_service::GET_TOPIC, |_, _| async {
            Ok(GetTopicResponse { earliest: 1, watermark: 110, ..Default::default() })
        })
        .unary(pop_service::GET_SUBSCRIPTION, |_, _| async {
            Ok(GetSubscriptionResponse { subscription: Some(Subscription::default()), status: None })
        })
        .unary(pop_service::SEEK, move |_, request| {
            sink.lock().unwrap().push((request.to, Vec::from_iter(request.message_ids)));
            async {
                Ok(trunkline_api::v1::SeekResponse {
                    subscription: Some(Subscription::default()),
                    delayed_messages: 0,
                })
            }
        });
    fixture.server.add_routes(&fixture.network, router);
    let (exit, _, err) = fixture.run_with("seek t billing --to latest", answer_yes).await;
    assert!(exit == Exit::Done && err.contains("skip 110 messages"), "{err}");
    assert_eq!(*seeks.lock().unwrap(), [(None, vec![(0, 111)])]);
}
