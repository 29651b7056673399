//! Checks the layout with an object store.

use trunkline_capacity::{DEFAULT_INPUTS, Inputs, Plan, Worksheet};

use crate::command::plan as command;
use crate::models::{plan_with_years, shown};

fn plan(changes: &[&str]) -> Plan {
    plan_with_years(&changes.iter().map(|change| (*change).to_owned()).collect::<Vec<_>>(), 0)
}

fn value(sheet: &Worksheet, name: &str) -> f64 {
    sheet.get(name).expect(name).value
}

#[test]
fn exercise_needs_15_machines_and_a_third_of_the_money() {
    let plan = plan(&[]);
    for (name, expected) in [
        // A day of local retention, a day until the upload, and three days of an outage.
        ("time on disk", "5 days"),
        // 50,000,000 /day × 5 days × 6,215 B
        ("fullest store", "1.55 TB ≤ 1.7 TB"),
        ("machines", "15"),
        // 50,000,000 /day × 5,070 B × 98.5 days × 1.031
        ("objects per datacenter", "25.8 TB"),
        ("price of objects", "1,777 USD/month"),
        // Mostly 25,000,000 old reads a day, with two GETs each.
        ("price of requests", "604 USD/month"),
        // 254 GB/day to two other locations.
        ("price of upload traffic", "304 USD/month"),
    ] {
        assert_eq!(shown(&plan.archive, name), expected, "{name}");
    }
    let items = ["price of WAN traffic", "price of objects", "price of requests", "price of upload traffic"];
    let sum = 15.0 * 320.0 + items.map(|name| value(&plan.archive, name)).iter().sum::<f64>();
    assert!((value(&plan.archive, "price") - sum).abs() < 1e-6);
    assert!(sum < 0.36 * value(&plan.trunkline, "price"), "{sum}");
    for line in plan.archive.lines().filter(|line| !line.name.starts_with("largest message")) {
        assert_ne!(line.holds, Some(false), "{}: {}", line.name, line.shown);
    }
}

#[test]
fn machines_follow_the_time_on_disk_and_not_the_retention() {
    let machines = |change| value(&plan(&[change]).archive, "machines");
    assert_eq!(machines("retention=10years"), machines("retention=100d"));
    assert!(machines("outage=7d") > machines("outage=3d"));
    assert!(machines("local-retention=7d") > machines("local-retention=1d"));
}

#[test]
fn upload_waits_for_a_full_object_or_for_a_small_one() {
    for (change, expected) in [
        // 64 MiB ÷ 507 MB/day
        ("messages-per-topic=100000/day", "3.18 h"),
        ("local-retention=1h", "60 min"),
        ("local-retention=7d", "24 h"),
        // 1 MiB ÷ 50.7 kB/day
        ("messages-per-topic=10/day", "20.7 days"),
    ] {
        assert_eq!(
            shown(&plan(&[change]).archive, "wait for an upload of an average topic"),
            expected,
            "{change}"
        );
    }
}

#[test]
fn messages_that_expire_before_their_upload_stay_on_disk() {
    let plan = plan(&["retention=12h"]);
    for name in ["objects per datacenter", "price of objects", "price of upload traffic", "GET requests"] {
        assert_eq!(value(&plan.archive, name), 0.0, "{name}");
    }
    assert_eq!(value(&plan.archive, "fullest store"), value(&plan.trunkline, "fullest store"));
}

#[test]
fn each_price_changes_only_its_item() {
    let items = ["price of objects", "price of requests", "price of upload traffic"];
    let prices = |changes: &[&str]| {
        let sheet = plan(changes).archive;
        items.map(|name| value(&sheet, name))
    };
    let free: [&[&str]; 3] = [
        &["storage-price=0USD/GB"],
        &["put-price=0USD/million", "get-price=0USD/thousand"],
        &["upload-price=0USD/GB"],
    ];
    for (item, changes) in free.into_iter().enumerate() {
        let mut expected = prices(&[]);
        expected[item] = 0.0;
        assert_eq!(prices(changes), expected, "{changes:?}");
    }
}

#[test]
fn partition_can_outgrow_a_disk() {
    let on_disks = command("--largest-topic 100/s").expect("a plan");
    assert!(on_disks.contains("DOES NOT FIT") && on_disks.contains("(--archive)"), "{on_disks}");
    let archived = command("--largest-topic 100/s --archive").expect("a plan");
    assert!(!archived.contains("DOES NOT FIT") && !archived.contains("(--archive)"), "{archived}");
}

#[test]
fn object_store_is_not_suggested_if_it_saves_nothing() {
    let text = command("--rate 10/s --retention 7d").expect("a plan");
    assert!(!text.contains("--archive"), "{text}");
}

#[test]
fn inputs_need_no_table_for_the_archive() {
    let (before, rest) = DEFAULT_INPUTS.1.split_once("[archive]").expect("the table");
    let (_, after) = rest.split_once("\n\n").expect("its end");
    Inputs::read("ours.toml", &format!("{before}{after}"), &["outage=7d".to_owned()]).expect("inputs");
}

#[test]
fn files_have_a_location_per_datacenter_only_on_request() {
    for kind in ["cluster", "cluster --platform kubernetes", "kubernetes"] {
        let locations =
            |flag| command(&format!("--emit {kind} {flag}")).expect("a file").matches("s3://").count();
        assert_eq!(["", "--archive"].map(locations), [0, 3], "{kind}");
    }
}
