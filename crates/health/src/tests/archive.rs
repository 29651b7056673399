use trunkline_api::admin_v1::{ArchiveReport, LocationReport};

use super::*;

/// Returns a cluster in which each store has all 10 objects, and the given backlog.
fn archiving(edit_map: impl FnOnce(ClusterMap) -> ClusterMap, backlog_bytes: u64, days_left: u64) -> Fixture {
    let map = MapBuilder::three_datacenters().groups(1, 1).archive().build();
    let mut fixture = Fixture::new(edit_map(map), "nyc");
    let disk_full_in_seconds = days_left * 86_400;
    let report =
        ArchiveReport { objects: 10, backlog_bytes, disk_full_in_seconds, ..ArchiveReport::default() };
    fixture.edit("", |status| status.archive = (status.role == "message-store").then(|| report.clone()));
    fixture
}

fn fail_sea(fixture: &mut Fixture, failing_for_seconds: u64) -> &mut Fixture {
    let (datacenter, url, error) = ("sea".to_owned(), "s3://sea".to_owned(), "403 Forbidden".to_owned());
    let location = LocationReport { datacenter, url, error, failing_for_seconds };
    fixture.edit("nyc-message-store-1", |status| {
        status.archive.as_mut().unwrap().locations = vec![location.clone()]
    })
}

fn reasons(fixture: &Fixture) -> Vec<String> {
    fixture.assessed().problems.into_iter().map(|problem| problem.reason).collect()
}

#[test]
fn summary_counts_each_object_once() {
    let mut fixture = archiving(|map| map, 500, 3);
    fixture.assert_problems(&[]);
    let summary = fixture.down("sea-message-store-1").assessed().archive.unwrap();
    assert_eq!((summary.objects, summary.backlog_bytes, summary.locations.len()), (10, 500, 3));
    assert_eq!(Fixture::seen_from("nyc").assessed().archive, None);
}

#[test]
fn failing_location_is_reported_with_its_cause_and_the_time_left() {
    let mut fixture = archiving(|map| map, 500, 4);
    fail_sea(&mut fixture, 5).assert_problems(&[]);
    fail_sea(&mut fixture, 60).assert_problems(&[
        "Warning: nyc-message-store-1 cannot use s3://sea, the archive location of sea: 403 Forbidden",
        &format!(
            "Warning: archiving has a backlog of {}, and the first store's disk will be full in 4 days",
            trunkline_types::ByteSize(500)
        ),
    ]);
}

#[test]
fn large_backlog_is_a_problem_only_if_the_disks_fill_soon() {
    assert!(reasons(&archiving(|map| map, 1 << 40, 100)).is_empty());
    assert_eq!(reasons(&archiving(|map| map, 1 << 40, 3)), ["archive_backlog"]);
}

#[test]
fn datacenter_that_is_down_pauses_archiving_until_it_is_declared_lost() {
    let mut fixture = archiving(|map| map, 500, 4);
    fail_sea(&mut fixture, 60).down("sea");
    assert_eq!(reasons(&fixture), ["datacenter_unreachable", "archive_paused", "archive_backlog"]);
    assert!(fixture.advice().contains("`trunkline datacenters declare-lost sea`"));
    let mut fixture = archiving(|map| map.set_lost(&"sea".into(), true).unwrap().unwrap(), 500, 4);
    assert_eq!(reasons(fail_sea(&mut fixture, 60).down("sea")), ["datacenter_lost"]);
}

#[test]
fn damage_is_critical_and_filling_is_a_notice() {
    let moved = |map: ClusterMap| {
        map.set_locations(&[("sea".into(), "s3://new".into())].into(), &[]).unwrap().unwrap()
    };
    let mut fixture = archiving(moved, 0, 0);
    fixture
        .edit("mci-message-store-1", |status| status.archive.as_mut().unwrap().damaged_objects = 1)
        .assert_problems(&[
            "Critical: at least 1 archived object is missing or damaged in every location",
            "Notice: the stores of sea are copying the objects that its archive location s3://new lacks",
        ]);
    assert!(fixture.advice().contains("Keep s3://sea until"));
}
