//! Tests that a backlog of one ack level or topic leaves capacity for the others.

use futures::future::join_all;
use trunkline_api::status::{is_not_stored, retry_after};
use trunkline_testkit::fakes::AppendBehavior;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn stalled_pushes_do_not_starve_others() {
    let cluster = Cluster::with(Options { inflight_messages_max: 1_024, ..Options::default() }).await;
    for topic in ["audit", "orders"] {
        cluster.push(topic, AckLevel::Local, TIMEOUT).await.expect("pushed");
    }
    cluster.stores.iter().for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Ordered)));
    let backlog = join_all((0..1_100).map(|_| cluster.push("audit", AckLevel::Everywhere, TIMEOUT)));
    let others = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        for (topic, level) in
            [("audit", AckLevel::Local), ("audit", AckLevel::Ordered), ("orders", AckLevel::Local)]
        {
            assert_eq!(
                code(&cluster.push(topic, level, TIMEOUT).await.expect("admitted")),
                None,
                "{level:?}"
            );
        }
        cluster
            .stores
            .iter()
            .for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Everywhere)));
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

#[tokio::test(start_paused = true)]
async fn stalled_pushes_count_their_attributes() {
    let cluster = Cluster::with(Options::default()).await;
    cluster.stores.iter().for_each(|store| store.set_behavior(AppendBehavior::Reach(AckLevel::Ordered)));
    let attributes = (10..74).map(|name: u32| (name.to_string(), String::new())).collect();
    let messages = vec![Message { attributes, ..Message::default() }; 1_000];
    let pushes = (0..7).map(|_| cluster.push_all("audit", messages.clone(), AckLevel::Everywhere, TIMEOUT));
    // Each push has 128 kB of content but counts as 8.3 MB, so six fit in the topic's 48 MiB.
    let rejected = join_all(pushes).await.into_iter().filter_map(Result::err);
    assert_eq!(rejected.map(|error| error.code()).collect::<Vec<_>>(), [Code::ResourceExhausted]);
}
