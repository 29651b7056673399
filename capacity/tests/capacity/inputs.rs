//! Checks that invalid inputs produce a one-line error.

use trunkline_capacity::{DEFAULT_INPUTS, Inputs, PlanError};
use trunkline_types::limits;

const TEXT: &str = DEFAULT_INPUTS.1;

#[track_caller]
fn assert_rejected(text: &str, changes: &[&str], expected: &str) {
    let changes: Vec<_> = changes.iter().map(|change| (*change).to_owned()).collect();
    let failure = Inputs::read("ours.toml", text, &changes).expect_err(expected);
    assert!(matches!(failure, PlanError::Input(_)), "{failure}");
    assert_eq!(failure.to_string(), expected);
}

#[test]
fn file_error_names_key_and_expectation() {
    let time = "expected a time with its unit, such as \"100 days\" or \"33 ms\"";
    for (old, new, expected) in [
        ("retention = \"100 days\"\n", "", format!("load.retention is missing, {time}")),
        ("\"100 days\"", "\"-100 days\"", format!("load.retention is \"-100 days\", {time}")),
        ("\"100 days\"", "\"100 kB\"", format!("load.retention is \"100 kB\", {time}")),
        ("\"100 days\"", "100", format!("load.retention is 100, {time}")),
        ("topics = 5000", "topics = -1", "load.topics is -1, expected a whole number above 0, such as 3".into()),
        ("topics = 5000", "topics = nan", "load.topics is nan, expected a whole number above 0, such as 3".into()),
        ("peak = 1.25", "peak = 0", "load.peak is 0, expected a number above 0, such as 1.25".into()),
        (
            "\"95 %\"",
            "\"950 %\"",
            "load.recent-reads is \"950 %\", expected a share of up to 100 %, such as \"95 %\"".into(),
        ),
        (
            "latency = ",
            "latenzy = ",
            "objectives.latenzy is unknown, expected one of percentile, latency, freshness, loss".into(),
        ),
        (
            "[objectives]",
            "[aims]",
            "aims.freshness is unknown, expected one of the sections archive, datacenters, failures, load, machines.hdd, \
             machines.ssd, objectives, reference, round-trips.exercise, round-trips.measured, trunkline"
                .into(),
        ),
        (
            "[\"nyc\", \"mci\", \"sea\"]",
            "[\"nyc\", \"nyc\"]",
            "datacenters.names is [\"nyc\", \"nyc\"], expected 1 to 9 different names, such as [\"nyc\", \"mci\"]"
                .into(),
        ),
    ] {
        assert!(TEXT.contains(old), "{old}");
        assert_rejected(&TEXT.replacen(old, new, 1), &[], &format!("ours.toml: {expected}"));
    }
}

#[test]
fn syntax_error_names_line() {
    let failure = Inputs::read("ours.toml", "[load]\ntopics = = 3", &[]).expect_err("no TOML");
    assert!(failure.to_string().starts_with("ours.toml, line 2: this is not TOML: "), "{failure}");
    assert_eq!(failure.to_string().lines().count(), 1);
}

#[test]
fn invalid_override_is_rejected() {
    for (change, expected) in [
        ("retention", "\"retention\" is not an override, expected KEY=VALUE such as retention=365d"),
        (
            "disk=8TB",
            "\"disk\" is ambiguous, expected one of failures.disk, machines.hdd.disk, machines.ssd.disk",
        ),
        ("size=5kb", "load.message-size is \"5kb\", expected a size with its unit, such as \"5 kB\""),
        (
            "partitions-of-largest-topic=1025",
            "load.partitions-of-largest-topic is \"1025\", expected a whole number from 1 to 1024",
        ),
        ("buckets=1000", "trunkline.buckets is \"1000\", expected a power of two of at most 65536"),
        ("copies=0", "datacenters.copies is \"0\", expected a whole number above 0, such as 3"),
    ] {
        assert_rejected(TEXT, &[change], &format!("--what-if: {expected}"));
    }
}

#[test]
fn unknown_override_lists_keys() {
    let error = Inputs::read("ours.toml", TEXT, &["sizes=5kB".to_owned()]).expect_err("unknown").to_string();
    assert!(error.starts_with("--what-if: \"sizes\" is not a key, expected one of "), "{error}");
    assert!(error.contains(", load.message-size, "), "{error}");
}

#[test]
fn override_accepts_key_suffix() {
    for change in [
        "retention=365d",
        "size=20kB",
        "load.message-size=20 kB",
        "hdd.disk=8TB",
        "topics=1_000",
        "partition=0/year",
    ] {
        Inputs::read("ours.toml", TEXT, &[change.to_owned()]).expect(change);
    }
}

#[test]
fn group_inputs_match_service_limits() {
    let inputs: toml::Table = TEXT.parse().expect("TOML");
    for (key, limit) in [
        ("topics-per-group-max", limits::TOPICS_PER_GROUP_MAX),
        ("subscriptions-per-group-max", limits::SUBSCRIPTIONS_PER_GROUP_MAX),
        ("event-history", limits::EVENT_RUNS_KEPT),
    ] {
        assert_eq!(inputs["trunkline"][key].to_string(), limit.to_string(), "{key}");
    }
}

#[test]
fn chunk_inputs_match_service_limits() {
    let inputs: toml::Table = TEXT.parse().expect("TOML");
    let of = |key: &str| inputs["trunkline"][key].to_string();
    assert_eq!(of("chunk"), format!("\"{} KiB\"", limits::PAYLOAD_CHUNK_BYTES / 1_024));
    assert_eq!(of("chunks-uploaded"), limits::UPLOAD_CHUNKS_AHEAD.to_string());
    // One payload may use half of a store's chunks in flight.
    assert_eq!(of("chunks-fetched"), (limits::PAYLOAD_CHUNKS_IN_FLIGHT_MAX / 2).to_string());
}
