//! Tests of the conversion between settings and options.

use trunkline_types::limits::RETENTION_AGE_DEFAULT;

use super::*;

fn settings(pairs: &[(&str, &str)]) -> Settings {
    let mut settings = Settings::default();
    for (name, value) in pairs {
        settings.change(name, Change::Set(value)).unwrap();
    }
    settings
}

#[test]
fn defaults_are_valid_and_are_those_of_the_options() {
    let all = settings(&SETTINGS.map(|(name, _, default)| (name, default)));
    assert!(SETTINGS.iter().all(|(name, _, default)| all.own(name) == Some(*default)));
    assert_eq!(all.check(), Ok(()));
    assert_eq!(all.options().expiry_age(), Some(RETENTION_AGE_DEFAULT));
    assert_eq!(all.options().message_bytes_max, PAYLOAD_BYTES_MAX);
    let local = |options: TopicOptions| {
        (options.local_retention_age_or_default(), options.local_retention_bytes, options.keep_local)
    };
    assert_eq!(local(all.options()), local(TopicOptions::default()));
    assert_eq!(Settings::default().options(), TopicOptions::default());
    assert_eq!(all.rules(), BatchRules { timestamp_after_ms_max: Some(3_600_000), ..BatchRules::default() });
}

#[test]
fn values_are_normalized_or_rejected() {
    for (name, value, expected) in [
        ("min.cleanable.dirty.ratio", "0.010", Some("0.01")),
        ("min.cleanable.dirty.ratio", "NaN", None),
        ("preallocate", " TRUE", Some("true")),
        ("segment.ms", "+007", Some("7")),
        ("segment.bytes", "1000", None),
        ("compression.gzip.level", "0", None),
        (CLEANUP_POLICY, "compact, delete", Some("compact,delete")),
        (CLEANUP_POLICY, "", Some("")),
        (CLEANUP_POLICY, "keep", None),
        ("leader.replication.throttled.replicas", "0:1, 1:2", Some("0:1,1:2")),
        ("no.such.setting", "1", None),
        ("min.insync.replicas", "2", Some("2")),
        ("min.insync.replicas", "3", None),
        (REMOTE_STORAGE_ENABLE, "True", Some("true")),
        (LOCAL_RETENTION_MS, "-3", None),
        (BATCH_BYTES_MAX, "17825792", Some("17825792")),
        (BATCH_BYTES_MAX, "17825793", None),
    ] {
        let mut settings = Settings::default();
        let result = settings.change(name, Change::Set(value));
        assert_eq!((result.is_ok(), settings.own(name)), (expected.is_some(), expected), "{name}={value}");
    }
}

#[test]
fn stored_value_is_reported_only_as_far_as_it_applies() {
    let stored = [("min.insync.replicas", "3"), (BATCH_BYTES_MAX, "50000000")];
    let kafka_settings = stored.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let reported = Settings::of(&TopicOptions { kafka_settings, ..TopicOptions::default() });
    assert_eq!(reported, settings(&[(BATCH_BYTES_MAX, "17825792")]));
}

#[test]
fn lists_can_be_edited() {
    let mut edited = Settings::default();
    edited.change(CLEANUP_POLICY, Change::Append("compact,delete")).unwrap();
    assert_eq!(edited.own(CLEANUP_POLICY), Some("delete,compact"));
    edited.change(CLEANUP_POLICY, Change::Subtract("delete")).unwrap();
    assert!(edited.is_only_compacted() && edited.rules().requires_key);
    assert!(edited.change(RETENTION_MS, Change::Append("1")).is_err());
}

#[test]
fn retention_is_applied_and_reported_as_it_was_set() {
    for (policy, ms, bytes, expected) in [
        ("delete", "-1", "-1", (None, 0)),
        ("compact,delete", "5", "5", (Some(RETENTION_AGE_MIN), RETENTION_BYTES_MIN)),
        ("delete", "9223372036854775807", "-1", (None, 0)),
        ("compact", "5000", "5000000", (None, 0)),
        ("", "5000", "5000000", (None, 0)),
    ] {
        let set = settings(&[(CLEANUP_POLICY, policy), (RETENTION_MS, ms), (RETENTION_BYTES, bytes)]);
        let options = set.options();
        assert_eq!((options.expiry_age(), options.retention_bytes), expected, "{set:?}");
        assert_eq!(Settings::of(&options), set);
    }
}

#[test]
fn compaction_settings_are_clamped_and_reported_as_they_were_set() {
    let max = i64::MAX.to_string();
    let set = settings(&[
        (CLEANUP_POLICY, "delete,compact"),
        (TOMBSTONE_MS, max.as_str()),
        (LAG_MIN_MS, "5000"),
        (LAG_MAX_MS, max.as_str()),
    ]);
    let options = set.options();
    assert_eq!((set.check(), options.cleanup_policy()), (Ok(()), CleanupPolicy::CompactAndDelete));
    let times = [options.tombstone_retention, options.compaction_lag_min, options.compaction_lag_max];
    let expected = [Some(RETENTION_AGE_MAX), Some(Duration::from_secs(5)), None];
    assert_eq!(times.map(|time| time.and_then(to_std)), expected);
    assert_eq!(Settings::of(&options), set);
}

#[test]
fn native_compaction_is_reported() {
    let native = TopicOptions {
        cleanup_policy: CleanupPolicy::Compact.into(),
        retain_forever: true,
        compaction_lag_max: Duration::from_secs(2).try_into().ok(),
        ..TopicOptions::default()
    };
    assert_eq!(Settings::of(&native), settings(&[(CLEANUP_POLICY, "compact"), (LAG_MAX_MS, "2000")]));
    let stored = settings(&[(CLEANUP_POLICY, "compact")]).options();
    let reverted = TopicOptions { cleanup_policy: CleanupPolicy::Delete.into(), ..stored };
    assert_eq!(Settings::of(&reverted), settings(&[(CLEANUP_POLICY, "delete"), (RETENTION_MS, "-1")]));
}

#[test]
fn native_options_override_stored_settings() {
    let stored = settings(&[(CLEANUP_POLICY, "compact"), (COMPRESSION_TYPE, "gzip")]).options();
    let changed = TopicOptions {
        cleanup_policy: CleanupPolicy::CompactAndDelete.into(),
        retain_forever: false,
        retention_age: Duration::from_secs(2).try_into().ok(),
        compression: Compression::Unspecified.into(),
        kafka_local_acks: true,
        ..stored
    };
    let expected =
        settings(&[(CLEANUP_POLICY, "compact,delete"), (RETENTION_MS, "2000"), (LOCAL_ACKS, "true")]);
    assert_eq!(Settings::of(&changed), expected);
}

#[test]
fn mask_names_only_the_affected_options() {
    let old = settings(&[(RETENTION_MS, "5000")]);
    assert!(old.update_mask(&old).is_empty());
    let other = settings(&[(RETENTION_MS, "5000"), ("segment.ms", "1")]);
    assert_eq!(other.update_mask(&old), ["kafka_settings.segment.ms"]);
    let compacted = settings(&[(RETENTION_MS, "5000"), (CLEANUP_POLICY, "compact")]).update_mask(&old);
    assert_eq!(compacted[0], "cleanup_policy");
    assert_eq!(compacted[4..], ["retention_age", "retention_bytes"]);
}

#[test]
fn local_retention_is_applied_and_reported_as_it_was_set() {
    for (ms, bytes, expected) in [
        ("5000", "7000", (Duration::from_secs(5), 7_000)),
        ("0", "0", (Duration::ZERO, 1)),
        ("-1", "-1", (RETENTION_AGE_MAX, 0)),
        ("-2", "-2", (RETENTION_AGE_MAX, 0)),
        ("9223372036854775807", "9223372036854775807", (RETENTION_AGE_MAX, RETENTION_BYTES_MAX)),
    ] {
        let set = settings(&[(LOCAL_RETENTION_MS, ms), (LOCAL_RETENTION_BYTES, bytes)]);
        let options = set.options();
        assert_eq!((options.local_retention_age_or_default(), options.local_retention_bytes), expected);
        assert_eq!((set.check(), Settings::of(&options)), (Ok(()), set));
    }
}

#[test]
fn either_remote_setting_keeps_records_local() {
    for (enable, disable_copy, expected) in
        [("true", "false", false), ("true", "true", true), ("false", "false", true), ("false", "true", true)]
    {
        let set = settings(&[(REMOTE_STORAGE_ENABLE, enable), (REMOTE_COPY_DISABLE, disable_copy)]);
        assert_eq!((set.options().keep_local, Settings::of(&set.options())), (expected, set));
    }
}

#[test]
fn native_local_retention_is_reported() {
    let native = TopicOptions {
        local_retention_age: Duration::from_secs(2).try_into().ok(),
        local_retention_bytes: 9,
        keep_local: true,
        ..TopicOptions::default()
    };
    let expected =
        [(LOCAL_RETENTION_MS, "2000"), (LOCAL_RETENTION_BYTES, "9"), (REMOTE_STORAGE_ENABLE, "false")];
    assert_eq!(Settings::of(&native), settings(&expected));
}

#[test]
fn overridden_remote_setting_does_not_return() {
    let stored =
        TopicOptions { keep_local: false, ..settings(&[(REMOTE_STORAGE_ENABLE, "false")]).options() };
    let old = Settings::of(&stored);
    assert_eq!(old, Settings::default());
    let mask = settings(&[(REMOTE_COPY_DISABLE, "true")]).update_mask(&old);
    assert_eq!(
        mask,
        ["kafka_settings.remote.log.copy.disable", "kafka_settings.remote.storage.enable", "keep_local"]
    );
}
