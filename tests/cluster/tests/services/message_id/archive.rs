use trunkline_testkit::MapBuilder;
use trunkline_wire::internal::{
    ArchiveRequest, ArchiveResponse, ArchiveState, ArchiveUpload, ArchivedEvent, ArchivedObject,
    OrderFindTopicRequest, Trimmed,
};

use super::store::{ScriptedStore, log_report};
use super::*;

async fn archive(
    cluster: &Cluster,
    datacenter: &str,
    topic_id: u64,
    upload: Option<ArchiveUpload>,
) -> Result<ArchiveResponse, Status> {
    let request = ArchiveRequest { envelope: cluster.envelope(), topic_id, upload };
    cluster.call(datacenter, order_service::ARCHIVE, request).await
}

#[tokio::test(start_paused = true)]
async fn leader_commits_an_upload_once_and_sends_it_to_the_stores() {
    let cluster = Cluster::with_map(MapBuilder::three_datacenters().archive(), Options::default()).await;
    let topic_id = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let mut stores = Vec::new();
    for datacenter in DATACENTERS {
        stores.push(ScriptedStore::open(&cluster, datacenter, datacenter, 0).await);
    }
    let origin = stores[0].log(&cluster);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic_id, 10)])]).await;
    }
    for store in &mut stores {
        store.ordered(10).await;
        store.report_readable(topic_id, 9).await;
    }
    let (leader, (follower, _)) = (cluster.leader(), cluster.followers());
    let deadline = Instant::now() + Duration::from_secs(5);
    while archive(&cluster, &leader, topic_id, None).await.unwrap().below_max != 9 {
        assert!(Instant::now() < deadline, "the leader has not received the progress of the stores");
        sleep(Duration::from_millis(10)).await;
    }

    let object = ArchivedObject { first: 1, end: 7, digest: vec![5; 16].into(), ..ArchivedObject::default() };
    let upload = |object: &ArchivedObject| {
        let (map_version, objects) = (cluster.map.version, vec![object.clone()]);
        Some(ArchiveUpload { map_version, objects, ..ArchiveUpload::default() })
    };
    let empty = ArchivedObject { end: 1, ..object.clone() };
    let error = archive(&cluster, &leader, topic_id, upload(&empty)).await.unwrap_err();
    assert_eq!(error.message(), "upload.objects has an invalid object.first");
    let redirected = archive(&cluster, &follower, topic_id, upload(&object)).await.unwrap();
    assert_eq!(
        (redirected.committed, redirected.below_max, redirected.leader),
        (false, 0, cluster.id(&leader).0)
    );
    let state = Some(ArchiveState { next_serial: 1, earliest: 1, below: 7 });
    for committed in [true, false] {
        let expected = ArchiveResponse { committed, state, from: 7, below_max: 9, leader: redirected.leader };
        assert_eq!(archive(&cluster, &leader, topic_id, upload(&object)).await.unwrap(), expected);
    }

    let envelope = cluster.envelope();
    let find = OrderFindTopicRequest { envelope, topic_id, with_partitions: true, ..Default::default() };
    let found = cluster.call(&leader, order_service::FIND_TOPIC, find).await.unwrap();
    assert_eq!(
        (found.earliest_id, found.partitions[0].earliest_id, found.partitions[0].archived_below),
        (1, 1, 7)
    );
    stores[0].wait_applied(found.index).await;
    let events = Vec::from_iter(stores[0].events.iter().filter_map(|(_, event)| event.kind.clone()));
    let expected = [
        order_event::Kind::Archived(ArchivedEvent { topic_id, state, objects: vec![object] }),
        order_event::Kind::Trimmed(Trimmed { topic_id, below: 7 }),
    ];
    assert!(events.windows(2).any(|pair| pair == expected), "{events:?}");
}
