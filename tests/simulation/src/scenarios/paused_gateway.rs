//! Checks I12 with a script: a commit waits in a paused gateway while its client commits through another one. The first
//! connection stays open, as it does if its close is lost. Afterward, the client rewinds on purpose.

use std::io;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use trunkline_kafka_wire::messages::{
    GroupProtocol, JoinGroupRequest, OffsetCommitPartition, OffsetCommitRequest, OffsetFetchGroup,
    OffsetFetchRequest, SyncGroupRequest,
};
use trunkline_kafka_wire::{Client, ErrorCode, Topic};
use trunkline_testkit::fixture;
use trunkline_transport::Socket;
use trunkline_types::Role;
use trunkline_types::limits::SERVER_PAUSE_MIN;

use super::setup::{Setup, small_map};
use crate::cluster::Cluster;

const TOPIC: &str = "payments";
const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
/// The time after a start or a pause within which each gateway serves its own clients.
const RECOVERY: Duration = Duration::from_secs(30);

type Connection = Client<Box<dyn Socket>>;

/// Panics if a gateway that is not paused fails a request.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let (cluster, clients) = setup.start(&small_map().round_trips(20).build()).await;
    clients[0].create_topic(TOPIC).await.expect("there are no faults");
    let long = SERVER_PAUSE_MIN + Duration::from_millis(setup.world.random.below(60_000));
    let script = async {
        let mut violations = Vec::new();
        // The first pause is too short to be detected, so only the commit epoch protects the member.
        for (home, is_member, pause) in [(0, true, Duration::ZERO), (1, true, long), (2, false, long)] {
            sleep(RECOVERY).await;
            let offsets = strand_commit(&cluster, home, is_member, pause).await.expect("the gateways serve");
            if offsets != [30, 1] {
                violations.push(format!(
                    "the commits of 30 and 1 were confirmed, and the reads returned {offsets:?}"
                ));
            }
        }
        violations
    };
    tokio::select! {
        biased;
        () = cluster.gateways().run(&DATACENTERS) => unreachable!("the gateways keep running"),
        violations = Box::pin(script) => violations,
    }
}

/// Pauses the gateway of `home` for one commit elsewhere, and `pause` longer. Returns the offsets before and after the rewind.
async fn strand_commit(
    cluster: &Cluster,
    home: u16,
    is_member: bool,
    pause: Duration,
) -> io::Result<[i64; 2]> {
    let connect = |broker: u16| cluster.gateways().connect(DATACENTERS[usize::from(broker)], broker, broker);
    let (mut old, mut new) = (connect(home).await?, connect((home + 1) % 3).await?);
    let datacenter = DATACENTERS[usize::from(home)];
    let mut sender = OffsetCommitRequest { group_id: datacenter.to_owned(), ..Default::default() };
    if is_member {
        (sender.member_id, sender.generation_id) = join(&mut old, datacenter).await?;
    }
    let commit = |offset: i64| {
        let partitions = vec![OffsetCommitPartition { offset, ..Default::default() }];
        OffsetCommitRequest { topics: vec![Topic::new(TOPIC, partitions)], ..sender.clone() }
    };
    confirm(&mut old, &commit(10)).await?;

    let process =
        cluster.process(&fixture::node(Role::Pop, &datacenter.into(), 1).name).expect("it is running");
    process.pause();
    let stranded = [old.send(&commit(20)).await?, old.send(&commit(21)).await?];
    confirm(&mut new, &commit(30)).await?;
    sleep(pause).await;
    process.resume();
    for correlation_id in stranded {
        let _ = timeout(RECOVERY, old.receive::<OffsetCommitRequest>(correlation_id)).await;
    }

    let groups = vec![OffsetFetchGroup { group_id: datacenter.to_owned(), ..Default::default() }];
    let fetch = OffsetFetchRequest { groups, ..Default::default() };
    let before = new.call(&fetch).await?;
    confirm(&mut new, &commit(1)).await?;
    Ok([before, new.call(&fetch).await?].map(|found| found.groups[0].topics[0].partitions[0].offset))
}

/// Becomes the only member of a consumer group. Returns the member ID and the generation.
async fn join(connection: &mut Connection, group: &str) -> io::Result<(String, i32)> {
    let request = JoinGroupRequest {
        group_id: group.to_owned(),
        session_timeout_ms: 600_000,
        group_instance_id: Some("static".to_owned()),
        protocol_type: "simulation".to_owned(),
        protocols: vec![GroupProtocol { name: "any".to_owned(), ..Default::default() }],
        ..Default::default()
    };
    let joined = connection.call(&request).await?;
    let (group_id, member_id, generation_id) = (request.group_id, joined.member_id, joined.generation_id);
    let sync = SyncGroupRequest { group_id, member_id, generation_id, ..Default::default() };
    assert_eq!(connection.call(&sync).await?.error_code, ErrorCode::NONE);
    Ok((sync.member_id, generation_id))
}

async fn confirm(connection: &mut Connection, commit: &OffsetCommitRequest) -> io::Result<()> {
    assert_eq!(connection.call(commit).await?.topics[0].partitions[0].error_code, ErrorCode::NONE);
    Ok(())
}
