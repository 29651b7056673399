//! Tests of Push and GetReceipt.

use trunkline_types::limits::TOPIC_CREATIONS_MAX;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn concurrent_pushes_create_topic_once() {
    let cluster = Cluster::start().await;
    let pushes = (0..100).map(|_| cluster.push("orders", AckLevel::Local, TIMEOUT));
    for response in join_all(pushes).await {
        let response = response.expect("pushed");
        let (result, error) = single_result(&response);
        assert!(error.is_none() && Receipt::from_text(&result.receipt).is_ok());
        assert_eq!(result.reached(), AckLevel::Local);
    }
    assert_eq!(cluster.topics.created(), 1);
    let [first, second] = cluster.ranked("orders");
    assert_eq!(
        (first.received_count(), second.received_count()),
        (100, 0),
        "the first-ranked store is the primary"
    );
}

#[tokio::test(start_paused = true)]
async fn missing_topic_fails_without_auto_create() {
    let cluster = Cluster::with(Options { auto_create_topics: false, ..Options::default() }).await;
    let error = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("no topic");
    assert!(error.code() == Code::NotFound && is_not_stored(&error), "{error:?}");
    assert_eq!(cluster.topics.created(), 0);
    cluster.topics.create("orders");
    let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    assert_eq!((code(&response), cluster.ranked("orders")[0].received_count()), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn unspecified_level_uses_topic_default() {
    let cluster = Cluster::start().await;
    let options = TopicOptions { default_ack_level: AckLevel::Ordered.into(), ..TopicOptions::default() };
    cluster.topics.set_options("orders", options);
    for (requested, reached) in
        [(AckLevel::Unspecified, AckLevel::Ordered), (AckLevel::Local, AckLevel::Local)]
    {
        let response = cluster.push("orders", requested, TIMEOUT).await.expect("pushed");
        assert_eq!((code(&response), single_result(&response).0.reached()), (None, reached), "{requested:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_store_means_not_stored() {
    let cluster = Cluster::start().await;
    cluster.topics.create("orders");
    for store in cluster.ranked("orders") {
        store.process.crash();
    }
    let error = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("no store");
    assert_reason(&error, Code::Unavailable, reason::UNREACHABLE);
    assert!(is_not_stored(&error));
}

#[tokio::test(start_paused = true)]
async fn sent_record_is_not_retried() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Silent);
    let pushing = cluster.push("orders", AckLevel::Local, TIMEOUT);
    let crashing = async {
        until("the store has received the push", || first.received_count() > 0).await;
        first.process.crash();
    };
    let (response, ()) = futures::join!(pushing, crashing);
    let response = response.expect("the call itself does not fail");
    let error = single_result(&response).1.expect("unknown");
    assert_eq!(error.code(), Code::Unavailable);
    assert!(!is_not_stored(&error), "it may have been stored");
    assert_eq!(second.received_count(), 0);
    let again =
        cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("the sibling is the primary now");
    assert_eq!((code(&again), second.received_count()), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn failover_requires_missed_heartbeats() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Silent);
    let slow = cluster.push("orders", AckLevel::Local, Duration::from_secs(5)).await.expect("answered");
    let error = single_result(&slow).1.expect("late");
    assert_eq!(reason_of(&error).as_deref(), Some(reason::LEVEL_NOT_REACHED), "a live store is waited for");
    first.process.pause();
    let started = Instant::now();
    let lost = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("answered");
    assert_eq!(reason_of(&single_result(&lost).1.expect("lost")).as_deref(), Some(reason::UNREACHABLE));
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    let next = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    assert_eq!((code(&next), second.received_count()), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn unreached_level_returns_receipt_in_time() {
    let cluster = Cluster::start().await;
    // A message without an ID can still be discarded, so it has no receipt.
    for (reached, reported) in
        [(AckLevel::Local, AckLevel::Unspecified), (AckLevel::Ordered, AckLevel::Ordered)]
    {
        cluster.ranked("orders")[0].set_behavior(AppendBehavior::Reach(reached));
        let started = Instant::now();
        let response = cluster.push("orders", AckLevel::Everywhere, TIMEOUT).await.expect("answered in time");
        assert_eq!(started.elapsed().as_millis(), 9_900);
        let (result, error) = single_result(&response);
        let error = error.expect("not reached");
        assert_reason(&error, Code::Unavailable, reason::LEVEL_NOT_REACHED);
        assert!(!is_not_stored(&error));
        assert_eq!(result.reached(), reported);
        assert_eq!(Receipt::from_text(&result.receipt).is_ok(), reached == AckLevel::Ordered);
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_complete_push_after_primary_crash() {
    let cluster = Cluster::start().await;
    let first = cluster.ranked("orders")[0];
    cluster.topics.push("orders", 76).await;
    cluster.groups.set_paused(true);
    let pushing = cluster.push("orders", AckLevel::Ordered, TIMEOUT);
    let crashing = async {
        sleep(SECOND).await;
        first.process.crash();
        sleep(SECOND).await;
        cluster.groups.set_paused(false);
    };
    let (response, ()) = futures::join!(pushing, crashing);
    let response = response.expect("answered");
    let (result, error) = single_result(&response);
    assert!(error.is_none(), "{error:?}");
    assert_eq!((result.message_id, result.reached()), (77, AckLevel::Ordered));
}

#[tokio::test(start_paused = true)]
async fn cut_off_datacenter_accepts_local_pushes() {
    let cluster = Cluster::start().await;
    cluster.create_at_stores("orders").await;
    let nyc = Side::Datacenter("nyc".into());
    for other in ["mci", "sea"] {
        cluster.network.cut(&nyc, &Side::Datacenter(other.into()));
    }
    // The local voter is down too.
    cluster.nodes["nyc-message-id-1"].process.crash();
    let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("stored");
    assert_eq!(code(&response), None);
    let missing = cluster.push("another", AckLevel::Local, TIMEOUT).await.expect_err("no quorum, no topic");
    assert_eq!(missing.code(), Code::Unavailable);
    assert!(is_not_stored(&missing), "nothing was stored: {missing:?}");
}

#[tokio::test(start_paused = true)]
async fn lookup_falls_back_to_replicas() {
    let cluster = Cluster::start().await;
    let names = ["hanging", "cut"];
    for name in names {
        cluster.create_at_stores(name).await;
    }
    let push = async |cluster: &Cluster, name: &str| {
        let started = Instant::now();
        let response = cluster.push(name, AckLevel::Local, TIMEOUT).await.expect("stored");
        assert_eq!(code(&response), None);
        assert!(started.elapsed() < Duration::from_millis(60), "{name}: {:?}", started.elapsed());
    };
    cluster.voters().for_each(|voter| voter.process.pause());
    push(&cluster, names[0]).await;
    let server = Side::node(cluster.server.ctx.identity.name.clone());
    for voter in cluster.voters() {
        cluster.network.cut(&server, &Side::node(voter.ctx.identity.name.clone()));
        voter.process.resume();
    }
    push(&cluster, names[1]).await;
}

#[tokio::test(start_paused = true)]
async fn unresponsive_replica_does_not_delay_lookup() {
    let cluster = Cluster::start().await;
    cluster.create_at_stores("orders").await;
    cluster.create_at_stores("other").await;
    cluster.ranked("orders")[0].process.pause();
    cluster.voters().for_each(|voter| voter.process.pause());
    sleep(3 * SECOND).await;
    // The first append after a sibling's failure waits for the other datacenters' log ends.
    cluster.push("other", AckLevel::None, TIMEOUT).await.expect("stored");
    sleep(3 * SECOND).await;
    let started = Instant::now();
    // A higher level would also wait for the paused store, or for the voters.
    let response = cluster.push("orders", AckLevel::None, TIMEOUT).await.expect("stored");
    assert_eq!(code(&response), None);
    assert!(started.elapsed() < Duration::from_millis(60), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn stale_topic_is_used_if_it_cannot_be_refreshed() {
    let cluster = Cluster::start().await;
    cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("stored");
    cluster.groups.install_snapshots();
    sleep(Duration::from_millis(5)).await;
    cluster.voters().for_each(|voter| voter.process.pause());
    cluster
        .stores()
        .for_each(|store| store.edit_results(store_service::FIND_TOPIC, |_, _| Ok(Default::default())));
    let started = Instant::now();
    let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("stored");
    assert_eq!(code(&response), None);
    let waited = started.elapsed();
    assert!((Duration::from_millis(300)..Duration::from_millis(350)).contains(&waited), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn stalled_creations_do_not_block_lookups() {
    let cluster = Cluster::start().await;
    cluster.create_at_stores("orders").await;
    cluster.voters().for_each(|voter| voter.process.pause());
    let names: Vec<_> = (0..TOPIC_CREATIONS_MAX + 2_000).map(|n| format!("missing-{n}")).collect();
    let failing = join_all(names.iter().map(|name| cluster.push(name, AckLevel::Local, TIMEOUT)));
    let existing = async {
        sleep(SECOND).await;
        let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("stored");
        assert_eq!(code(&response), None);
    };
    let (failing, ()) = futures::join!(failing, existing);
    assert!(failing.iter().all(|response| response.as_ref().is_err_and(is_not_stored)));
}

#[tokio::test(start_paused = true)]
async fn deleted_topic_is_resolved_again() {
    let cluster = Cluster::start().await;
    cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    let old = cluster.topics.create("orders");
    cluster.topics.hide_changes();
    cluster.topics.delete("orders");
    sleep(SECOND).await; // The stores learn of the deletion.
    let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed to the new topic");
    let receipt = Receipt::from_text(&single_result(&response).0.receipt).expect("a receipt");
    assert_ne!(receipt.topic, old);
}

#[tokio::test(start_paused = true)]
async fn full_disk_fails_over_to_sibling() {
    let cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders");
    first.set_behavior(AppendBehavior::Reject(disk_full("the disk is full")));
    let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    assert_eq!((code(&response), second.received_count()), (None, 1));
    second.set_behavior(AppendBehavior::Reject(disk_full("the disk is full")));
    let error = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("both are full");
    assert!(is_not_stored(&error));
}

#[tokio::test(start_paused = true)]
async fn full_disk_without_sibling_fails_fast() {
    let cluster = Cluster::start().await;
    cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    let [first, second] = cluster.ranked("orders");
    second.process.crash();
    sleep(SECOND).await;
    first.set_behavior(AppendBehavior::Reject(disk_full("the disk is full")));
    let started = Instant::now();
    let error = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("full");
    assert_reason(&error, Code::ResourceExhausted, reason::DISK_FULL);
    assert!(is_not_stored(&error) && retry_after(&error).is_some(), "{error:?}");
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn full_disks_reject_every_level() {
    for earlier in [0, 1] {
        let cluster = Cluster::start().await;
        for _ in 0..earlier {
            cluster.push("before", AckLevel::Ordered, TIMEOUT).await.expect("pushed");
        }

        cluster.stores().for_each(|store| cluster.machines.disk(store.name()).set_has_room(false));
        for level in [AckLevel::Local, AckLevel::Ordered, AckLevel::Everywhere] {
            let started = Instant::now();
            let topic = format!("new-{}", level.as_str_name());
            let error = cluster.push(&topic, level, TIMEOUT).await.expect_err("full");
            assert_eq!(
                (error.code(), reason_of(&error).as_deref()),
                (Code::ResourceExhausted, Some(reason::DISK_FULL)),
                "{level:?} after {earlier} pushes"
            );
            assert!(is_not_stored(&error) && retry_after(&error).is_some(), "{error:?}");
            assert!(started.elapsed() < SECOND, "{:?}", started.elapsed());
        }
        sleep(SECOND).await;
        assert_eq!(cluster.groups.logs().len(), earlier, "no rejected record was ordered");
    }
}

#[tokio::test(start_paused = true)]
async fn primary_choice_is_sticky() {
    let mut cluster = Cluster::start().await;
    let [first, second] = cluster.ranked("orders").map(TestNode::clone);
    first.process.crash();
    cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    cluster.harness.start(first.name()).await;
    sleep(Duration::from_secs(5)).await;
    cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
    assert_eq!((second.received_count(), cluster.nodes[first.name()].received_count()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn draining_finishes_only_admitted_pushes() {
    let cluster = Cluster::start().await;
    cluster.ranked("orders")[0].set_behavior(AppendBehavior::Reach(AckLevel::Local));
    let drained = cluster.server.drained();
    let in_flight = cluster.push("orders", AckLevel::Ordered, Duration::from_secs(3));
    let draining = async {
        sleep(SECOND).await;
        cluster.server.drain();
        let error = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("refused");
        assert_eq!(reason_of(&error).as_deref(), Some(reason::DRAINING));
        assert!(is_not_stored(&error));
        let started = Instant::now();
        drained.await;
        assert!(started.elapsed() > SECOND, "draining waits for the push in flight");
    };
    let (response, ()) = futures::join!(in_flight, draining);
    let error = single_result(&response.expect("answered")).1.expect("it has no ID");
    assert_reason(&error, Code::Unavailable, reason::LEVEL_NOT_REACHED);
}

#[tokio::test(start_paused = true)]
async fn next_primary_learns_what_the_previous_one_has_acknowledged() {
    let cluster = Cluster::start().await;
    cluster.create_at_stores("orders").await;
    let [first, second] = cluster.ranked("orders");
    let push =
        async || cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed").results.remove(0);
    let receipt = Receipt::from_text(&push().await.receipt).expect("a receipt");
    first.process.crash();
    sleep(Duration::from_secs(3)).await;
    push().await;
    push().await;
    let expected = trunkline_types::LogPrefix { log: receipt.log, end: receipt.sequence + 1 };
    let acknowledged = Vec::from_iter(second.appends().into_iter().map(|append| append.acknowledged));
    assert_eq!(acknowledged, [vec![expected.into()], vec![]]);
}

#[tokio::test(start_paused = true)]
async fn resend_reaches_only_the_topic_of_its_receipt() {
    let cluster = Cluster::start().await;
    let resend = async |resend_of: String| {
        let (topic, messages) = ("orders".to_owned(), vec![message(1)]);
        cluster
            .call(push_service::PUSH, &PushRequest { topic, messages, resend_of, ..Default::default() })
            .await
    };
    let push = async || {
        let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("pushed");
        Receipt::from_text(&single_result(&response).0.receipt).expect("a receipt")
    };
    let old = push().await;
    assert_eq!(code(&resend(old.to_text() + ".3").await.expect("the same topic")), None);
    cluster.topics.delete("orders");
    sleep(2 * SECOND).await;
    assert_eq!(resend(old.to_text()).await.expect_err("it creates no topic").code(), Code::NotFound);
    cluster.topics.create("orders");
    sleep(2 * SECOND).await;
    let new = push().await;
    let newer = Receipt { topic: TopicId::new(new.topic.counter() + 1, new.topic.bucket()), ..new };
    for (resend_of, expected) in [
        (old.to_text(), Code::NotFound),
        (newer.to_text(), Code::Unavailable),
        ("x".to_owned(), Code::InvalidArgument),
    ] {
        let error = resend(resend_of).await.expect_err("another topic");
        assert!(error.code() == expected && is_not_stored(&error), "{error:?}");
    }
}
