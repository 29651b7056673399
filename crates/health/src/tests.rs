//! Each test injects a fault into the reports of a healthy cluster, and checks all the problems that result.

mod archive;

use trunkline_api::admin_v1::{
    ChangeWait, FeatureVersions, GetChangeResponse, GroupStatus, NodeReport, NodeStatus, OpenTransaction,
    ReplicationStatus, StoreStatus,
};
use trunkline_testkit::{MapBuilder, fixture};
use trunkline_types::{Bucket, FeatureState, FeatureVersion, GroupId, Node, NodeId, Role};
use trunkline_wire::internal::BucketSize;

use super::*;

const DAY: f64 = 86_400.0;

/// Three datacenters, each with two push nodes and one pop node. The nodes of nyc lead all groups.
struct Fixture {
    map: ClusterMap,
    response: StatusResponse,
    polls: Vec<PollStoreResponse>,
}

fn healthy_report(node: &Node, map: &ClusterMap) -> NodeReport {
    let groups = match node.role {
        Role::MessageId => vec![GroupId::MAP, GroupId::ordering(0)],
        Role::SubscriptionPosition => vec![GroupId::position(0)],
        _ => Vec::new(),
    };
    let leader = fixture::node(node.role, &"nyc".into(), 1).id.0;
    let group = |id: GroupId| GroupStatus { group: id.to_u32(), leader, term: 1, applied: 5, voters: 3 };
    let is_peer = |other: &&Node| node.role == Role::MessageStore && other.id != node.id;
    let stream = |peer: &Node| ReplicationStatus {
        from: peer.id.0,
        from_datacenter: peer.datacenter.0.clone(),
        connected: true,
        records_behind: 1,
        behind_ms: 0,
    };
    NodeReport {
        groups: groups.into_iter().map(group).collect(),
        replication: map.nodes_of(Role::MessageStore).filter(is_peer).map(stream).collect(),
        ready: true,
        version: "1".to_owned(),
        name: node.name.clone(),
        role: node.role.to_string(),
        datacenter: node.datacenter.0.clone(),
        node: node.id.0,
        ..NodeReport::default()
    }
}

impl Fixture {
    fn seen_from(datacenter: &str) -> Self {
        Self::new(MapBuilder::three_datacenters().groups(1, 1).build(), datacenter)
    }

    fn new(map: ClusterMap, datacenter: &str) -> Self {
        let mut nodes: Vec<_> = map.members().cloned().collect();
        for Node { datacenter, .. } in map.nodes_of(Role::MessageId) {
            let stateless = [(Role::Push, 1), (Role::Push, 2), (Role::Pop, 1)];
            nodes.extend(stateless.map(|(role, number)| fixture::node(role, datacenter, number)));
        }
        let status = |node: &Node| NodeStatus {
            name: node.name.clone(),
            address: "host:1".to_owned(),
            status: Some(healthy_report(node, &map)),
            ..NodeStatus::default()
        };
        let nodes = nodes.iter().map(status).collect();
        let response =
            StatusResponse { nodes, datacenter: datacenter.to_owned(), ..StatusResponse::default() };
        Self { map, response, polls: Vec::new() }
    }

    /// Changes the reports of the nodes whose names start with `prefix`.
    fn edit(&mut self, prefix: &str, change: impl Fn(&mut NodeReport)) -> &mut Self {
        let nodes = self.response.nodes.iter_mut().filter(|node| node.name.starts_with(prefix));
        nodes.filter_map(|node| node.status.as_mut()).for_each(change);
        self
    }

    /// Makes the nodes whose names start with `prefix` unreachable.
    fn down(&mut self, prefix: &str) -> &mut Self {
        for node in self.response.nodes.iter_mut().filter(|node| node.name.starts_with(prefix)) {
            node.error = "timeout".to_owned();
        }
        self.edit(prefix, |status| (status.groups, status.replication) = (Vec::new(), Vec::new()))
    }

    /// Delays the streams from the datacenter `from` to the stores whose names start with `to` by a minute.
    fn lag(&mut self, from: &str, to: &str, connected: bool) -> &mut Self {
        self.edit(to, |status| {
            for stream in status.replication.iter_mut().filter(|stream| stream.from_datacenter == from) {
                (stream.connected, stream.behind_ms) = (connected, 60_000);
            }
        })
    }

    /// Gives the nodes whose names start with `prefix` a disk of 100 bytes with a reserve of 5.
    fn disk(&mut self, prefix: &str, used: f64, days_left: Option<f64>) -> &mut Self {
        self.edit(prefix, |status| {
            let gauges = [("used", used), ("free", 100.0 - used), ("usable", 95.0 - used)];
            status.stats.extend(gauges.map(|(name, bytes)| (format!("storage_{name}_bytes"), bytes)));
            status.stats.extend(days_left.map(|days| ("storage_time_left_seconds".to_owned(), days * DAY)));
        })
    }

    fn assessed(&self) -> StatusResponse {
        let mut response = self.response.clone();
        assess(&mut response, &self.map, &self.polls);
        response
    }

    /// Returns the next steps of all problems.
    fn advice(&self) -> String {
        Vec::from_iter(self.assessed().problems.into_iter().map(|problem| problem.next_step)).join("\n")
    }

    #[track_caller]
    fn assert_problems(&self, expected: &[&str]) {
        let problems = self.assessed().problems.into_iter();
        let found: Vec<String> =
            problems.map(|problem| format!("{:?}: {}", problem.severity(), problem.summary)).collect();
        assert_eq!(found, expected);
    }
}

#[test]
fn healthy_cluster_has_no_problem() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.disk("", 85.0, Some(16.0)).assert_problems(&[]);
    let response = fixture.assessed();
    let leaders: Vec<&str> = response.groups.iter().map(|group| group.leader.as_str()).collect();
    assert_eq!(leaders, ["nyc-message-id-1", "nyc-message-id-1", "nyc-subscription-position-1"]);
    let pair = response.replication.iter().find(|pair| pair.from == "nyc" && pair.to == "sea").unwrap();
    assert_eq!((pair.streams, pair.streams_up, pair.records_behind), (4, 4, Some(4)));
}

#[test]
fn waiting_store_is_a_notice_with_its_command() {
    let mut fixture = Fixture::seen_from("nyc");
    let (role, datacenter) = (Role::MessageStore.to_string(), "nyc".to_owned());
    let status = Some(NodeReport { role, datacenter, ..NodeReport::default() });
    let (name, address) = ("new".to_owned(), "host:9".to_owned());
    fixture.response.waiting_nodes.push(NodeStatus { name, address, status, ..NodeStatus::default() });
    fixture.assert_problems(&["Notice: new waits to be added to the cluster"]);
    assert!(fixture.assessed().problems[0].next_step.starts_with("Run `trunkline stores add host:9`."));
}

#[test]
fn uninitialized_cluster_is_not_healthy() {
    let mut response = StatusResponse::default();
    assess(&mut response, &ClusterMap::default(), &[]);
    assert_eq!((is_healthy(&response), response.problems[0].reason.as_str()), (false, "not_initialized"));
}

#[test]
fn unreachable_datacenter_is_one_problem() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.down("sea").lag("sea", "nyc", false);
    fixture.assert_problems(&["Critical: datacenter sea is unreachable from nyc"]);
    fixture.lag("sea", "mci", false);
    fixture.assert_problems(&["Critical: datacenter sea is unreachable from nyc and mci"]);
    let lag = |from: &str, to: &str| {
        let pair = fixture.assessed().replication.into_iter().find(|pair| pair.from == from && pair.to == to);
        pair.map(|pair| (pair.streams_up, pair.records_behind, pair.behind_ms))
    };
    assert_eq!(lag("nyc", "sea"), Some((0, None, None)));
    assert_eq!(lag("sea", "nyc"), Some((0, None, Some(60_000))));
    fixture.map.datacenters[2].lost = true;
    fixture.assert_problems(&["Warning: datacenter sea is declared lost"]);
}

#[test]
fn store_that_is_catching_up_shows_its_progress() {
    let store = StoreStatus {
        catching_up: true,
        index_entries_copied: 70,
        index_entries_missing: 30,
        records_copied: 5,
        records_missing: 95,
        ..Default::default()
    };
    for (indexes_copying, expected) in [
        (1, "Warning: sea-message-store-1 is catching up: 70 index entries copied, at least 30 left"),
        (0, "Warning: sea-message-store-1 is catching up: 5 records copied, 95 left"),
    ] {
        let store = Some(StoreStatus { indexes_copying, ..store });
        Fixture::seen_from("nyc")
            .edit("sea-message-store-1", |status| (status.ready, status.store) = (false, store))
            .assert_problems(&[expected]);
    }
}

#[test]
fn isolated_datacenter_names_itself() {
    let mut fixture = Fixture::seen_from("sea");
    fixture
        .down("nyc")
        .down("mci")
        .lag("nyc", "sea", false)
        .edit("sea-message-id", |status| status.ready = false);
    fixture.assert_problems(&["Critical: datacenter sea is cut off from nyc and mci, or they are down"]);
    assert!(fixture.assessed().groups.iter().all(|group| group.leader.is_empty()), "the leaders are stale");
}

#[test]
fn remote_link_is_diagnosed_from_its_streams() {
    Fixture::seen_from("nyc").lag("mci", "sea", false).lag("nyc", "mci", true).assert_problems(&[
        "Warning: replication from mci to sea has been disconnected for 60 s",
        "Warning: replication from nyc to mci is 60 s behind",
    ]);
}

#[test]
fn stopped_stores_hide_their_streams() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.down("sea-message-store-1");
    fixture.assert_problems(&["Warning: sea-message-store-1 does not respond at host:1"]);
    fixture.down("sea-message-store-2").lag("sea", "", false).assert_problems(&[
        "Critical: datacenter sea has no store for 16 of 16 buckets",
        "Warning: sea-message-store-1 does not respond at host:1",
        "Warning: sea-message-store-2 does not respond at host:1",
    ]);
}

#[test]
fn only_the_last_push_node_affects_health() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.down("mci-push-1").assert_problems(&["Notice: mci-push-1 does not respond at host:1"]);
    assert!(is_healthy(&fixture.assessed()));
    fixture.response.nodes.retain(|node| !node.name.starts_with("mci-push"));
    fixture.assert_problems(&["Critical: datacenter mci has no running push node"]);
    fixture.edit("mci", |status| status.version.clear());
    fixture.assert_problems(&["Notice: the nodes run 2 different versions"]);
}

#[test]
fn newest_term_determines_the_leader() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.edit("sea-subscription", |status| {
        (status.groups[0].term, status.groups[0].leader, status.ready) = (2, 0, false);
    });
    fixture.assert_problems(&["Critical: Raft group position-0 has no leader"]);
    fixture.edit("mci-subscription", |status| {
        (status.groups[0].term, status.groups[0].leader) = (2, status.node)
    });
    assert_eq!(fixture.assessed().groups[2].leader, "mci-subscription-position-1");
    fixture.assert_problems(&["Warning: sea-subscription-position-1 is not ready"]);
}

#[test]
fn node_with_a_new_disk_is_no_voter() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.down("mci-message-id").down("sea-message-id").edit("sea-message-id", |status| status.node = 7);
    fixture.assert_problems(&[
        "Critical: Raft groups map and ordering-0 have no leader, because no majority of the voters is reachable",
        "Warning: mci-message-id-1 does not respond at host:1",
        "Warning: a node with a new data directory responds at the address of sea-message-id-1",
    ]);
}

#[test]
fn only_commands_that_work_are_recommended_without_a_quorum() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.down("sea").edit("sea", |status| status.node = 7);
    let advice = fixture.advice();
    assert!(advice.contains("nodes replace") && !advice.contains("cluster recover"), "{advice}");
    fixture.down("mci");
    for has_new_disks in [false, true] {
        if has_new_disks {
            fixture.edit("mci", |status| status.node = 8);
        }
        let advice = fixture.advice();
        assert_eq!(advice.matches("`trunkline cluster recover nyc`").count(), 1, "{advice}");
        assert!(advice.contains("Mount the original disk.") && !advice.contains("nodes replace"), "{advice}");
    }
}

#[test]
fn voters_that_are_down_need_no_recovery() {
    let mut fixture = Fixture::seen_from("nyc");
    let advice = fixture.down("mci-message-id").down("sea-message-id").advice();
    assert!(advice.contains("Start the voters") && !advice.contains("cluster recover"), "{advice}");
}

#[test]
fn interrupted_recovery_must_be_repeated() {
    let map = MapBuilder::three_datacenters().groups(1, 1).build().recover(&["nyc".into()]).unwrap();
    let mut fixture = Fixture::new(map, "nyc");
    let term = fixture.map.version;
    fixture.edit("nyc-message-id", |status| status.groups[0].term = term);
    let response = fixture.assessed();
    assert_eq!(
        response.problems[0].summary,
        "the recovery of the cluster has not restarted ordering-0 and position-0"
    );
    assert_eq!(response.problems[0].next_step, "If it has stopped, repeat `trunkline cluster recover nyc`.");
}

#[test]
fn congested_link_is_one_problem() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.down("sea-message");
    let store = fixture.response.nodes.iter_mut().find(|node| node.name == "sea-message-store-1").unwrap();
    RESPONDS_LATE.clone_into(&mut store.error);
    let problems = fixture.assessed().problems;
    assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.reason.as_str())), ["link_slow"]);
    assert!(problems[0].summary.starts_with("the link between nyc and sea is congested"));
}

#[test]
fn slow_disk_is_named_instead_of_its_effects() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture
        .edit("nyc-message-store-1", |status| {
            (status.disk_slow, status.bottleneck) = (true, "disk".to_owned())
        })
        .edit("nyc-push", |status| status.throttled_by = "disk".to_owned())
        .assert_problems(&[
            "Warning: the disk of nyc-message-store-1 is much slower than those of its peers",
        ]);
    Fixture::seen_from("nyc")
        .edit("sea-message-id", |status| (status.disk_slow, status.ready) = (true, false))
        .assert_problems(&["Warning: the disk of sea-message-id-1 is much slower than those of its peers"]);
    Fixture::new(MapBuilder::three_datacenters().nodes(Role::MessageStore, 1).groups(1, 1).build(), "nyc")
        .edit("nyc-message-store-1", |status| status.disk_slow = true)
        .edit("nyc-push", |status| status.ready = false)
        .assert_problems(&[
            "Warning: the disk of nyc-message-store-1 is much slower than those of its peers",
        ]);
}

#[test]
fn unfinished_import_is_a_notice() {
    Fixture::seen_from("nyc")
        .edit("nyc-message-id", |status| status.restoring_topics = vec!["orders".to_owned()])
        .assert_problems(&["Notice: an unfinished restore or import blocks topic orders"]);
}

#[test]
fn bottleneck_that_throttles_most_is_reported() {
    Fixture::seen_from("nyc")
        .edit("nyc-push", |status| status.throttled_by = "wan".to_owned())
        .edit("sea-message-store-1", |status| status.bottleneck = "cpu".to_owned())
        .assert_problems(&["Warning: the cluster is overloaded: messages wait for another datacenter, which throttles nyc-push-1 and nyc-push-2"]);
}

#[test]
fn filling_disk_is_named() {
    for (used, days_left, severity, condition) in [
        (91.0, Some(2.2), "Warning", "91% full and will be full in 2 days"),
        (91.0, None, "Warning", "91% full"),
        (40.0, Some(0.25), "Critical", "40% full and will be full in 6 hours"),
        (95.0, Some(0.0), "Critical", "full"),
    ] {
        let expected = format!("{severity}: the disk of nyc-message-store-1 is {condition}");
        let mut fixture = Fixture::seen_from("sea");
        fixture.disk("nyc-message-store-1", used, days_left).assert_problems(&[&expected]);
    }
}

#[test]
fn growing_disk_without_a_forecast_is_not_steady() {
    for (growth, expected) in [(0.0, "steady"), (0.01, "-")] {
        let mut fixture = Fixture::seen_from("nyc");
        fixture.disk("", 40.0, None).edit("", |status| {
            status.stats.insert("storage_growth_bytes_per_second".to_owned(), growth);
        });
        fixture.assert_problems(&[]);
        assert_eq!(disk_left(&fixture.assessed().nodes[0].disk.unwrap()), expected);
    }
}

#[test]
fn shared_disk_is_one_problem() {
    let mut fixture = Fixture::seen_from("nyc");
    fixture.disk("nyc-message", 92.0, None).disk("nyc-subscription", 92.0, Some(5.0)).assert_problems(&[
        "Warning: the disks of nyc-message-store-1, nyc-message-store-2, nyc-message-id-1 and 1 more are 92% full \
         and will be full in 5 days",
    ]);
}

#[test]
fn unrepaired_damage_is_a_warning() {
    use trunkline_api::admin_v1::{ScrubPass, ScrubStatus};
    let last = Some(ScrubPass { corrupt: 5, repaired: 5, ..ScrubPass::default() });
    let repaired = ScrubStatus { last, age_seconds: 3 * 86_400, ..ScrubStatus::default() };
    let damaged = ScrubStatus { unrepaired: 2, ..repaired };
    let mut fixture = Fixture::seen_from("nyc");
    fixture.edit("mci-message-store", |status| status.scrub = Some(repaired)).assert_problems(&[]);
    fixture.edit("mci-message-store-1", |status| status.scrub = Some(damaged));
    fixture.edit("sea-message-store-2", |status| {
        status.scrub = Some(ScrubStatus { index_corrupt: true, ..repaired })
    });
    fixture.assert_problems(&[
        "Warning: mci-message-store-1 cannot repair 2 corrupt records or chunks",
        "Warning: the index of sea-message-store-2 is corrupt",
    ]);
    assert_eq!(scrub_state(&damaged), "2 unrepaired, verified 3 days ago");
}

#[test]
fn overdue_backup_is_judged_by_the_newest_report() {
    let report = |number: f64, age: f64| {
        move |status: &mut NodeReport| {
            let gauges =
                [("number", number), ("age_seconds", age), ("age_max_seconds", 2.0 * DAY), ("bytes", 1.0)];
            status.stats.extend(gauges.map(|(name, value)| (format!("message_id_backup_{name}"), value)));
        }
    };
    let mut cluster = Fixture::seen_from("nyc");
    cluster
        .edit("sea", report(0.0, 3.0 * DAY))
        .assert_problems(&["Warning: no backup has succeeded for 3 days"]);
    cluster.edit("sea", report(7.0, 3.0 * DAY)).assert_problems(&["Warning: the last backup is 3 days old"]);
    cluster.edit("nyc", report(8.0, DAY)).assert_problems(&[]);
    let unmonitored = |status: &mut NodeReport| {
        report(9.0, 2.5 * DAY)(status);
        status.stats.insert("message_id_backup_age_max_seconds".to_owned(), 0.0);
    };
    cluster.edit("nyc", unmonitored).assert_problems(&[]);
}

/// Returns a cluster that is copying buckets to a third store in nyc.
fn adding_store() -> Fixture {
    let map = Fixture::seen_from("nyc").map;
    let mut target = map.placement().to_placement();
    target.nodes.push(fixture::node(Role::MessageStore, &"nyc".into(), 3));
    Fixture::new(map.start(target, 200, 1).unwrap(), "nyc")
}

fn progress(waiting_for: &str) -> Option<GetChangeResponse> {
    Some(GetChangeResponse {
        change_id: 2,
        phase: "copy".to_owned(),
        total_bytes: 200,
        copied_bytes: 50,
        waiting_for: vec![ChangeWait { name: waiting_for.to_owned(), reason: String::new() }],
        ..GetChangeResponse::default()
    })
}

#[test]
fn healthy_change_is_only_a_notice() {
    let (mut fixture, new) = (adding_store(), "nyc-message-store-3");
    let store = Some(StoreStatus { indexes_copying: 1, ..StoreStatus::default() });
    fixture.edit("nyc-message-store", |status| status.store = store).edit(new, |status| status.ready = false);
    fixture.lag("nyc", new, true).assert_problems(&["Notice: change 2 is in phase copy"]);
    fixture.response.change = progress(new);
    fixture.assert_problems(&["Notice: change 2 is in phase copy and has copied 25%"]);
}

#[test]
fn change_names_the_node_that_it_waits_for() {
    let (mut fixture, new) = (adding_store(), "nyc-message-store-3");
    fixture.down(new).down("sea-subscription-position-1");
    for change in [None, progress(new)] {
        fixture.response.change = change;
        fixture.assert_problems(&[
            "Warning: sea-subscription-position-1 does not respond at host:1",
            "Warning: nyc-message-store-3 does not respond at host:1",
            "Warning: change 2 waits in phase copy for nyc-message-store-3, which is down",
        ]);
    }
}

#[test]
fn stalled_change_names_the_node_that_it_waits_for() {
    let (mut fixture, mut change) = (adding_store(), progress("nyc-message-store-3").unwrap());
    change.waiting_for[0].reason = "is copying, and lacks 32 records".to_owned();
    fixture.response.change = Some(change);
    let stalled = "Warning: change 2 has made no progress in phase copy for 60 s: nyc-message-store-3 is copying, and \
                   lacks 32 records";
    for (seconds, expected) in
        [(59.0, "Notice: change 2 is in phase copy and has copied 25%"), (60.0, stalled)]
    {
        fixture.edit("nyc-message-id-1", |status| {
            status.stats.insert("message_id_change_stalled_seconds".to_owned(), seconds);
        });
        fixture.assert_problems(&[expected]);
    }
}

#[test]
fn successor_that_is_down_needs_no_replacement() {
    let map = Fixture::seen_from("nyc").map;
    let old = fixture::node(Role::MessageId, &"sea".into(), 1);
    let map = map.replace(old.id, Node { id: NodeId(7), ..old.clone() }).unwrap().unwrap();
    let response = Fixture::new(map, "nyc").down(&old.name).assessed();
    assert!(response.problems.iter().all(|problem| problem.reason != "node_needs_replacement"));
}

#[test]
fn stranded_buckets_are_reported() {
    let store = Some(StoreStatus { buckets_stranded: 2, ..StoreStatus::default() });
    Fixture::seen_from("nyc").edit("sea-message-store-1", |status| status.store = store).assert_problems(&[
        "Warning: sea-message-store-1 keeps 2 buckets that it has lost without being drained",
    ]);
}

#[test]
fn missed_erasure_deadline_is_reported() {
    let stats = |age: f64| {
        [("unerased_age", age), ("erasure_deadline", 60.0)]
            .map(|(name, value)| (format!("storage_{name}_seconds"), value))
    };
    Fixture::seen_from("nyc")
        .edit("nyc-message-store-1", |status| status.stats.extend(stats(60.0)))
        .edit("sea-message-store-1", |status| status.stats.extend(stats(61.0)))
        .assert_problems(&["Warning: sea-message-store-1 has missed the deadline for erasing deleted data"]);
}

#[test]
fn outage_beyond_the_erasure_deadline_is_reported() {
    let deadline = ("storage_erasure_deadline_seconds".to_owned(), 59.0);
    Fixture::seen_from("nyc")
        .lag("mci", "sea", false)
        .edit("sea-message-store-1", |status| status.stats.extend([deadline.clone()]))
        .assert_problems(&[
            "Warning: stores in mci have been unreachable for longer than the deadline for erasing deleted data",
            "Warning: replication from mci to sea has been disconnected for 60 s",
        ]);
}

#[test]
fn first_bottleneck_is_reported() {
    Fixture::seen_from("nyc")
        .edit("nyc-push-1", |status| status.throttled_by = "disk".to_owned())
        .assert_problems(&[
            "Warning: the cluster is overloaded: writes wait for the disk, which throttles nyc-push-1",
        ]);
    Fixture::seen_from("nyc")
        .edit("nyc-message-store-1", |status| status.bottleneck = "wan".to_owned())
        .edit("sea-message-store-1", |status| status.bottleneck = "disk".to_owned())
        .assert_problems(&[
            "Warning: the cluster is overloaded: writes wait for the disk on sea-message-store-1",
        ]);
}

#[test]
fn full_producer_tables_and_quotas_are_reported() {
    let store = Some(StoreStatus { producers: 2_400_000, ..StoreStatus::default() });
    Fixture::seen_from("nyc")
        .edit("sea-message-store-1", |status| status.store = store)
        .edit("sea-message-store-1", |status| status.principals_at_producer_quota = vec!["shop".to_owned()])
        .edit("nyc-message-store-1", |status| status.principals_at_producer_quota = vec!["shop".to_owned()])
        .assert_problems(&[
            "Warning: the table of producers is full for generated producer IDs on sea-message-store-1",
            "Notice: the quota of producers is full for generated producer IDs of shop",
        ]);
}

#[test]
fn long_transactions_are_named_oldest_first() {
    let long = [("a", 6_000), ("b\n", 90_000)].map(|(id, age_ms)| OpenTransaction {
        transactional_id: id.to_owned(),
        topic: "t".to_owned(),
        age_ms,
        ..OpenTransaction::default()
    });
    Fixture::seen_from("nyc")
        .edit("sea-message-id-1", |status| status.long_transactions = long.to_vec())
        .assert_problems(&[
            r#"Notice: open transactions delay readers: "b\n" in t for 90 s and "a" in t for 6 s"#,
        ]);
}

#[test]
fn imbalance_is_reported_with_its_cause() {
    let map = (0..4).fold(adding_store().map, |map, _| map.advance().unwrap());
    assert_eq!(stores_to_poll(&map).count(), 3, "only nyc has more stores than replicas");
    let problems = |buckets: &[u16], bytes: u64| {
        let size = |&bucket: &u16| BucketSize {
            bucket: bucket.into(),
            bytes,
            largest_topic: "orders".to_owned(),
            largest_topic_bytes: bytes,
        };
        let poll = |store: &Node| PollStoreResponse {
            node: store.id.0,
            capacity_bytes: 10_000,
            buckets: buckets.iter().map(size).collect(),
            ..PollStoreResponse::default()
        };
        let polls = stores_to_poll(&map).map(poll).collect();
        Fixture { polls, ..Fixture::new(map.clone(), "nyc") }.assessed().problems
    };
    assert_eq!(problems(&[5], 90), [], "the excess is less than 1 % of a disk");
    let large = problems(&[5], 900);
    let cause = "is 50 % above the mean fill of its datacenter, because its largest bucket, number 5, has 900 B and \
                 cannot be split (topic orders has 900 B)";
    assert!(large.len() == 2 && large.iter().all(|problem| problem.summary.ends_with(cause)), "{large:?}");
    let store = fixture::node(Role::MessageStore, &"nyc".into(), 1).id;
    let held = (0..16).filter(|&bucket| trunkline_placement::is_replica(&map, store, Bucket(bucket)));
    let skewed = problems(&held.take(6).collect::<Vec<_>>(), 900);
    assert_eq!(skewed[0].next_step, "Run `trunkline stores rebalance`.");
}

#[test]
fn upgrade_is_reported_until_it_is_finalized() {
    let upgraded = |status: &mut NodeReport| {
        status.feature_versions = Some(FeatureVersions { supported_min: 1, supported_max: 2, required: 1 });
    };
    let obstacles = |fixture: &Fixture| fixture.assessed().upgrade.unwrap().obstacles;
    let mut fixture = Fixture::seen_from("nyc");
    fixture.map.features = FeatureState::default();
    fixture.edit("", upgraded).edit("sea-pop", |status| {
        status.feature_versions = Some(FeatureVersions { supported_min: 1, supported_max: 1, required: 1 })
    });
    fixture.assert_problems(&["Notice: the nodes run 2 different versions"]);
    assert_eq!(obstacles(&fixture), ["sea-pop-1 supports at most feature version 1"]);

    fixture.edit("sea-pop", upgraded);
    fixture.assert_problems(&["Notice: the nodes support feature version 2, but the cluster uses version 1"]);
    assert!(obstacles(&fixture).is_empty());
    fixture.down("mci-push-2");
    assert_eq!(obstacles(&fixture), ["mci-push-2 does not respond"]);

    fixture.map.features = FeatureState::finalized(FeatureVersion(2));
    assert!(obstacles(&fixture).is_empty());
    assert!(fixture.assessed().problems.iter().all(|problem| problem.reason != "upgrade_not_finalized"));
}

#[test]
fn finalization_that_has_begun_waits_only_for_stores_and_voters() {
    let supporting = |supported_max| Some(FeatureVersions { supported_min: 1, supported_max, required: 2 });
    let mut fixture = Fixture::seen_from("nyc");
    fixture.map.features = FeatureState { active: FeatureVersion(1), required: FeatureVersion(2) };
    fixture.edit("", |status| status.feature_versions = supporting(2));
    fixture.edit("nyc", |status| status.feature_versions = supporting(3));
    fixture.down("mci-push-2");
    fixture.down("sea-message-store-1");
    let upgrade = fixture.assessed().upgrade.unwrap();
    assert_eq!(upgrade.target, 2);
    assert_eq!(upgrade.obstacles, ["sea-message-store-1 does not respond"]);
}
