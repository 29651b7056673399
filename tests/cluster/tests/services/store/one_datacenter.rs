//! Pushes in a cluster with a single datacenter.

use std::collections::BTreeSet;

use super::*;

#[tokio::test(start_paused = true)]
async fn stored_requires_two_disks() {
    let sync = Duration::from_millis(40);
    let cluster = Cluster::with_options(one_datacenter(), Options::default(), sync).await;
    let topic = cluster.groups.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &bodies("warm", 0..1)).await;
    let before = Instant::now();
    let stored = pusher.push(topic, &bodies("a", 0..1)).await;
    assert!(before.elapsed() >= sync, "acknowledged before the fsync");
    assert!(before.elapsed() <= sync * 2 + Duration::from_millis(5), "both disks sync at the same time");
    assert_eq!(stored[0].sequence, 2);
    let resolved = cluster.resolve(TWO, topic, &stored[0], "a-0").await;
    assert!(resolved.on_disk);
}

#[tokio::test(start_paused = true)]
async fn stored_waits_for_the_sibling() {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    cluster.crash(TWO);
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Local).await;
    pusher.send(topic, &bodies("b", 0..1), AckLevel::None).await;
    assert!(matches!(pusher.results(1).await[..], [(2, Kind::Accepted(_))]));
    cluster.start(TWO).await;
    assert!(matches!(pusher.results(1).await[..], [(1, Kind::Stored(_))]), "its sibling is back");
}

#[tokio::test(start_paused = true)]
async fn single_store_acknowledges_alone() {
    let builder = one_datacenter().nodes(Role::MessageStore, 1);
    let (cluster, topic) = Cluster::with_topic(builder).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &bodies("a", 0..3)).await;
}

#[tokio::test(start_paused = true)]
async fn rejected_pushes_are_marked_not_stored() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    cluster.disk(ONE).set_has_room(false);
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Local).await;
    let rejected = pusher.results(1).await;
    cluster.disk(ONE).set_has_room(true);
    let foreign = TopicId(0);
    pusher.send(foreign, &bodies("a", 0..1), AckLevel::Local).await;
    for (_, kind) in rejected.into_iter().chain(pusher.results(1).await) {
        let Kind::Rejected(rejected) = kind else { panic!("not rejected: {kind:?}") };
        assert!(status::is_not_stored(&status::from_message(&rejected)));
    }
}

#[tokio::test(start_paused = true)]
async fn load_starves_no_group() {
    const GROUPS: u16 = 16;
    let builder = one_datacenter().buckets(64).groups(GROUPS, 1);
    let cluster = Cluster::new(builder).await;
    let mut topics = BTreeMap::new();
    for name in (0..).map(|n| format!("t-{n}")) {
        let topic = cluster.groups.create_topic(&name);
        topics.entry(cluster.map.ordering_group(topic.bucket()).number).or_insert(topic);
        if topics.len() == usize::from(GROUPS) {
            break;
        }
    }
    let mut pusher = cluster.pusher(ONE).await;
    let earlier = cluster.progress_reports("nyc").len();
    let began = Instant::now();
    let mut sent = 0;
    while began.elapsed() < Duration::from_secs(3) {
        for topic in topics.values() {
            pusher.send(*topic, &bodies("a", sent..sent + 1), AckLevel::None).await;
        }
        sent += 1;
        sleep(Duration::from_millis(2)).await;
    }
    let received =
        BTreeSet::from_iter(cluster.progress_reports("nyc")[earlier..].iter().map(|report| report.group));
    assert_eq!(received.len(), usize::from(GROUPS), "every group has received a progress report");
    for (group, topic) in topics {
        let watermark = cluster.read(TWO, topic, 1, Duration::ZERO).await.watermark;
        assert!(watermark + 100 > sent, "group {group} is ordered up to {watermark} of {sent}");
    }
}
