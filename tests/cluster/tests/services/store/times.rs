//! Lookups between message IDs and commit times.

use super::*;

/// Returns the commit time of each message at `store`, after checking the reverse lookup around each of these
/// times.
async fn times(cluster: &Cluster, store: &str, topic: TopicId, count: u64) -> Vec<u64> {
    let mut times = Vec::new();
    for id in 1..=count {
        times.push(cluster.find_time(store, topic, 0, id).await.1);
    }
    assert!(times.is_sorted() && times[0] > 0, "{store}: {times:?}");
    for (&at, id) in times.iter().zip(1..) {
        let first = 1 + times.iter().take_while(|time| **time < at).count() as u64;
        let after = 1 + times.iter().take_while(|time| **time <= at).count() as u64;
        assert_eq!(cluster.find_time(store, topic, at, 0).await.0, first, "{store}: at message {id}");
        assert_eq!(cluster.find_time(store, topic, at - 1, 0).await.0, first, "{store}: before message {id}");
        assert_eq!(cluster.find_time(store, topic, at + 1, 0).await.0, after, "{store}: after message {id}");
    }
    times
}

/// Pushes messages to the first topic one at a time, so that each gets its own commit time, and then to the
/// second topic in one batch.
async fn push(cluster: &Cluster, store: &str, topics: [TopicId; 2], from: u64, upto: u64) {
    let mut pusher = cluster.pusher(store).await;
    for n in from..upto {
        pusher.push(topics[0], &bodies("a", n..n + 1)).await;
        cluster.read_all(store, topics[0], n + 1).await;
    }
    pusher.push(topics[1], &bodies("b", from..upto)).await;
    cluster.read_all(store, topics[1], upto).await;
}

#[tokio::test(start_paused = true)]
async fn commit_times_survive_restart_and_copy() {
    let mut cluster = Cluster::new(one_store_each()).await;
    let topics = [cluster.groups.create_topic("one"), cluster.groups.create_topic("some")];
    push(&cluster, NYC, topics, 0, 12).await;
    cluster.read_all(SEA, topics[1], 12).await;
    let expected = times(&cluster, NYC, topics[0], 12).await;
    assert!(expected.windows(2).all(|pair| pair[0] < pair[1]), "{expected:?}");
    assert_eq!(times(&cluster, SEA, topics[0], 12).await, expected);
    cluster.crash(SEA);
    push(&cluster, NYC, topics, 12, 20).await;
    let expected = [times(&cluster, NYC, topics[0], 20).await, times(&cluster, NYC, topics[1], 20).await];
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    cluster.restart(&[NYC]).await;
    for (topic, expected) in topics.into_iter().zip(&expected) {
        for store in [NYC, SEA] {
            cluster.read_all(store, topic, 20).await;
            assert_eq!(&times(&cluster, store, topic, 20).await, expected, "{store}");
        }
    }
    push(&cluster, NYC, topics, 20, 24).await;
    cluster.read_all(SEA, topics[0], 24).await;
    let later = times(&cluster, SEA, topics[0], 24).await;
    assert_eq!((&later[..20], times(&cluster, NYC, topics[0], 24).await), (&expected[0][..], later.clone()));
}
