//! Conditional pushes (I13).

use trunkline_api::v1::CleanupPolicy;
use trunkline_wire::internal::Conflict;

use super::cluster::Stored;
use super::*;

/// Waits for the final results of `count` records.
async fn outcomes(pusher: &mut Pusher, count: usize) -> Vec<Kind> {
    let mut kinds = Vec::new();
    while kinds.len() < count {
        let results = pusher.results(1).await.into_iter();
        kinds.extend(results.map(|(_, kind)| kind).filter(|kind| !matches!(kind, Kind::Stored(_))));
    }
    kinds
}

#[tokio::test(start_paused = true)]
async fn conflict_lets_no_later_batch_of_its_stream_pass() {
    let (cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let (mut sea, mut nyc) = (cluster.pusher(SEA).await, cluster.pusher(NYC).await);
    cluster.groups.set_paused(true);
    sea.send_conditional(topic, "sea-1", 1).await;
    nyc.send_conditional(topic, "nyc-1", 1).await;
    let mut receipts = Vec::new();
    for pusher in [&mut sea, &mut nyc] {
        let Kind::Stored(stored) = pusher.results(1).await.remove(0).1 else { panic!("not stored") };
        receipts
            .push(Stored { log: LogId::try_from(stored.log.unwrap()).unwrap(), sequence: stored.sequence });
    }
    cluster.groups.set_paused(false);

    let results = [outcomes(&mut sea, 1).await.remove(0), outcomes(&mut nyc, 1).await.remove(0)];
    let sea_won = results[0] == Kind::Ordered(Ordered { message_id: 1 });
    let (winner, loser, mut pusher, lost) = if sea_won { (SEA, NYC, nyc, 1) } else { (NYC, SEA, sea, 0) };
    assert_eq!(results[lost], Kind::Conflict(Conflict { writer: cluster.id(winner).0 }));
    let resolved = cluster.resolve(loser, topic, &receipts[lost], &format!("{}-1", &loser[..3])).await;
    assert!(resolved.beyond_end && !resolved.sequenced && !resolved.on_disk, "{resolved:?}");

    pusher.send_conditional(topic, "overtaking", 1).await;
    assert!(matches!(outcomes(&mut pusher, 1).await[..], [Kind::Rejected(_)]));
    pusher.send_conditional(topic, "retry", 2).await;
    assert_eq!(outcomes(&mut pusher, 1).await, [Kind::Ordered(Ordered { message_id: 2 })]);
}

#[tokio::test(start_paused = true)]
async fn batch_in_transit_does_not_follow_a_write_of_another_store() {
    let cluster = Cluster::new(one_store_each()).await;
    let options = TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..TopicOptions::default() };
    let topic = cluster.groups.create_with("t", &options);
    let (mut sea, mut nyc) = (cluster.pusher(SEA).await, cluster.pusher(NYC).await);
    nyc.send_conditional(topic, "later", 1).await;
    assert_eq!(outcomes(&mut nyc, 1).await, [Kind::Ordered(Ordered { message_id: 1 })]);
    cluster.read_all(SEA, topic, 1).await;

    // This push server has read nothing from its store since that write, as if it had sent the batch before it.
    sea.send_conditional(topic, "stale", 1).await;
    assert_eq!(outcomes(&mut sea, 1).await, [Kind::Conflict(Conflict { writer: cluster.id(NYC).0 })]);
    sea.send_conditional(topic, "overtaking", 1).await;
    assert!(matches!(outcomes(&mut sea, 1).await[..], [Kind::Rejected(_)]));
    sea.send_conditional(topic, "retry", 2).await;
    assert_eq!(outcomes(&mut sea, 1).await, [Kind::Ordered(Ordered { message_id: 2 })]);
}
