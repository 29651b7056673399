//! Tests that a backlog of one ack level, principal or topic leaves capacity for the others.

use trunkline_types::limits::TOPIC_CREATIONS_MAX;

use super::*;

#[tokio::test(start_paused = true)]
async fn stalled_pushes_do_not_starve_others() {
    let cluster = Cluster::with(Options { inflight_messages_max: 1_024, ..Options::default() }).await;
    for topic in ["audit", "orders"] {
        cluster.push(topic, AckLevel::Local, TIMEOUT).await.expect("pushed");
    }
    cluster.stores().for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Ordered)));
    let backlog = join_all((0..1_100).map(|_| cluster.push("audit", AckLevel::Everywhere, TIMEOUT)));
    let others = async {
        sleep(Duration::from_secs(1)).await;
        for (topic, level) in
            [("audit", AckLevel::Local), ("audit", AckLevel::Ordered), ("orders", AckLevel::Local)]
        {
            assert_eq!(
                code(&cluster.push(topic, level, TIMEOUT).await.expect("admitted")),
                None,
                "{level:?}"
            );
        }
        cluster.stores().for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Everywhere)));
        assert_eq!(
            code(&cluster.push("orders", AckLevel::Everywhere, TIMEOUT).await.expect("admitted")),
            None
        );
    };
    let (backlog, ()) = tokio::join!(backlog, others);
    let rejected: Vec<Status> = backlog.into_iter().filter_map(Result::err).collect();
    // The topic's share is 768 messages, and each waiting call counts as 8.
    assert_eq!(rejected.len(), 1_100 - 96);
    assert!(rejected.iter().all(|error| is_not_stored(error) && retry_after(error).is_some()));
}

/// Lets Alice and Bob push to every topic, and returns their clients.
fn alice_and_bob(cluster: &Cluster) -> [Session; 2] {
    cluster.set_policy(&policy(&[("alice", Permission::Push, ""), ("bob", Permission::Push, "")]));
    ["alice", "bob"].map(|name| cluster.login(name))
}

/// Pushes at EVERYWHERE after `seconds`, and returns whether the server had room for the push.
async fn has_room(session: &Session, topic: String, seconds: u64) -> bool {
    sleep(Duration::from_secs(seconds)).await;
    let (messages, ack_level) = (vec![Message::default()], AckLevel::Everywhere.into());
    let result = session
        .call(push_service::PUSH, PushRequest { topic, messages, ack_level, ..Default::default() })
        .await;
    !result.is_err_and(|error| reason_of(&error).as_deref() == Some(reason::OVERLOADED))
}

#[tokio::test(start_paused = true)]
async fn principal_has_one_share_for_all_its_topics() {
    // A principal may have 768 messages in flight, and 576 of them on one topic. Each waiting call counts as 8.
    for (topics, admitted) in [(1, 72..=72), (10, 88..=96)] {
        let cluster = Cluster::with(Options { inflight_messages_max: 1_024, ..Options::default() }).await;
        for topic in 0..=topics {
            cluster.topics.create(&format!("t{topic}"));
        }
        cluster.stores().for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Ordered)));
        let [alice, bob] = alice_and_bob(&cluster);
        let (backlog, own, other) = futures::join!(
            join_all((0..200).map(|number| has_room(&alice, format!("t{}", number % topics), 0))),
            has_room(&alice, format!("t{topics}"), 1),
            has_room(&bob, "t0".to_owned(), 2),
        );
        let backlog = backlog.into_iter().filter(|&is_admitted| is_admitted).count();
        assert!(admitted.contains(&backlog) && other, "{topics} topics: {backlog}, {other}");
        assert!(own || topics > 1, "one topic leaves room for the principal's others");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_lookups_of_one_principal_leave_room_for_others() {
    let cluster = Cluster::start().await;
    let [alice, bob] = alice_and_bob(&cluster);
    cluster.voters().for_each(|voter| voter.process.pause());
    let backlog = (0..2 * TOPIC_CREATIONS_MAX).map(|number| has_room(&alice, format!("missing-{number}"), 0));
    let (backlog, other) = futures::join!(join_all(backlog), has_room(&bob, "missing".to_owned(), 1));
    assert!(backlog.contains(&false) && other);
}

#[tokio::test(start_paused = true)]
async fn stalled_pushes_count_their_attributes() {
    let cluster = Cluster::with(Options::default()).await;
    cluster.stores().for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Ordered)));
    let attributes = (10..74).map(|name: u32| (name.to_string(), String::new())).collect();
    let messages = vec![Message { attributes, ..Message::default() }; 1_000];
    let pushes = (0..7).map(|_| cluster.push_all("audit", messages.clone(), AckLevel::Everywhere, TIMEOUT));
    // Each push has 128 kB of content but counts as 8.3 MB, so six fit in the topic's 48 MiB.
    let rejected = join_all(pushes).await.into_iter().filter_map(Result::err);
    assert_eq!(rejected.map(|error| error.code()).collect::<Vec<_>>(), [Code::ResourceExhausted]);
}
