//! Applies an update mask to topic options.

use trunkline_api::v1::{CleanupPolicy, TopicOptions};

use crate::error::InvalidField;

/// Returns `current` with the fields in `mask` taken from `requested`. An empty mask replaces all fields except
/// those that only the server sets. If `requested.partitions` is 0, their number stays. If it rises, the result has
/// `partitions_added`.
///
/// # Errors
/// Fails if `mask` has a name that is not a topic option, or if the topic would have fewer partitions.
pub(super) fn merge(
    current: TopicOptions,
    requested: &TopicOptions,
    mask: &[String],
) -> Result<TopicOptions, InvalidField> {
    let before = current.partition_count().get();
    let mut merged = current;
    if mask.is_empty() {
        let TopicOptions { restore, restored_partitions, partitions, partitions_added, .. } = merged;
        merged =
            TopicOptions { restore, restored_partitions, partitions, partitions_added, ..requested.clone() };
    }
    if requested.partitions > 0 && (mask.is_empty() || mask.iter().any(|name| name == "partitions")) {
        if requested.partitions < before {
            let problem = format!(
                "is {}, but the topic has {before}, and partitions cannot be removed",
                requested.partitions
            );
            return Err(InvalidField::new("options.partitions", problem));
        }
        merged.partitions = requested.partitions;
        merged.partitions_added |= requested.partitions > before;
    }
    for name in mask {
        match name.as_str() {
            "default_ack_level" => merged.default_ack_level = requested.default_ack_level,
            "message_bytes_max" => merged.message_bytes_max = requested.message_bytes_max,
            "labels" => merged.labels.clone_from(&requested.labels),
            "retention_age" => {
                merged.retention_age = requested.retention_age;
                merged.retain_forever = requested.retain_forever;
            }
            "retain_forever" => {
                merged.retain_forever = requested.retain_forever;
                if requested.retain_forever {
                    merged.retention_age = requested.retention_age;
                }
            }
            "kafka_local_acks" => merged.kafka_local_acks = requested.kafka_local_acks,
            "kafka_settings" => merged.kafka_settings.clone_from(&requested.kafka_settings),
            "retention_bytes" => merged.retention_bytes = requested.retention_bytes,
            "retain_until_acknowledged" => {
                merged.retain_until_acknowledged = requested.retain_until_acknowledged;
                merged.retain_within_limits = requested.retain_within_limits;
            }
            "declared_lost_below" => {
                merged.declared_lost_below = requested.declared_lost_below;
                merged.partitions_lost_below.clone_from(&requested.partitions_lost_below);
            }
            "default_ttl" => merged.default_ttl = requested.default_ttl,
            "compression" => merged.compression = requested.compression,
            "cleanup_policy" => merged.cleanup_policy = requested.cleanup_policy,
            "tombstone_retention" => merged.tombstone_retention = requested.tombstone_retention,
            "compaction_lag_min" => merged.compaction_lag_min = requested.compaction_lag_min,
            "compaction_lag_max" => merged.compaction_lag_max = requested.compaction_lag_max,
            "partitions" => {}
            other => {
                let Some(setting) = other.strip_prefix("kafka_settings.") else {
                    return Err(InvalidField::new(
                        "update_mask",
                        format!("names {other:?}, which is not an option"),
                    ));
                };
                match requested.kafka_settings.get(setting) {
                    Some(value) => merged.kafka_settings.insert(setting.to_owned(), value.clone()),
                    None => merged.kafka_settings.remove(setting),
                };
            }
        }
    }
    Ok(with_implied_retention(merged, mask))
}

/// Makes a topic with the policy `COMPACT` retain its messages forever. Keeps the limits that the request with this mask
/// sets, so that validation rejects them.
pub(super) fn with_implied_retention(options: TopicOptions, mask: &[String]) -> TopicOptions {
    if options.cleanup_policy() != CleanupPolicy::Compact {
        return options;
    }
    let sets = |option: &str| mask.is_empty() || mask.iter().any(|name| name == option);
    TopicOptions {
        retain_forever: true,
        retention_age: options.retention_age.filter(|_| sets("retention_age")),
        retention_bytes: if sets("retention_bytes") { options.retention_bytes } else { 0 },
        retain_until_acknowledged: options
            .retain_until_acknowledged
            .filter(|_| sets("retain_until_acknowledged")),
        retain_within_limits: false,
        ..options
    }
}

/// Returns whether an update with this mask sets the age at which messages expire.
pub(super) fn sets_age(mask: &[String]) -> bool {
    mask.is_empty()
        || mask.iter().any(|name| {
            matches!(name.as_str(), "retention_age" | "retain_forever" | "retain_until_acknowledged")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compacted(partitions: u32) -> TopicOptions {
        TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), partitions, ..TopicOptions::default() }
    }

    fn updated(current: TopicOptions, requested: &TopicOptions, mask: &[&str]) -> TopicOptions {
        let mask: Vec<String> = mask.iter().map(|&name| name.to_owned()).collect();
        merge(current, requested, &mask).unwrap()
    }

    #[test]
    fn no_update_clears_partitions_added() {
        let grown = updated(compacted(1), &compacted(2), &["partitions"]);
        assert!(updated(grown.clone(), &compacted(2), &[]).partitions_added);
        assert!(merge(grown, &compacted(2), &["partitions_added".to_owned()]).is_err());
    }

    #[test]
    fn only_masked_fields_change() {
        let current = TopicOptions { message_bytes_max: 5, retention_bytes: 6, ..TopicOptions::default() };
        let requested =
            TopicOptions { message_bytes_max: 7, default_ack_level: 2, ..TopicOptions::default() };
        let mask = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        let merged = |names| merge(current.clone(), &requested, &mask(names));
        assert_eq!(merged(&[]).unwrap(), requested);
        let one_field = TopicOptions { message_bytes_max: 7, ..current.clone() };
        assert_eq!(merged(&["message_bytes_max"]).unwrap(), one_field);
        let two_fields = TopicOptions { retention_bytes: 0, default_ack_level: 2, ..current.clone() };
        assert_eq!(merged(&["retention_bytes", "default_ack_level"]).unwrap(), two_fields);
        let lost = TopicOptions { declared_lost_below: 9, ..current.clone() };
        assert_eq!(merge(current.clone(), &lost, &mask(&["declared_lost_below"])).unwrap(), lost);
        let compressed = TopicOptions { compression: 2, ..current.clone() };
        assert_eq!(merge(current.clone(), &compressed, &mask(&["compression"])).unwrap(), compressed);
        let error = merged(&["retention"]).expect_err("no such option");
        assert_eq!(error.to_string(), "update_mask names \"retention\", which is not an option");
    }

    #[test]
    fn mask_changes_single_kafka_settings() {
        let with = |settings: &[(&str, &str)]| TopicOptions {
            kafka_settings: settings
                .iter()
                .map(|&(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            ..TopicOptions::default()
        };
        let mask = ["kafka_settings.a.ms", "kafka_settings.b"].map(String::from);
        let merged = merge(with(&[("b", "1"), ("c", "1")]), &with(&[("a.ms", "2"), ("c", "2")]), &mask);
        assert_eq!(merged.unwrap(), with(&[("a.ms", "2"), ("c", "1")]));
    }

    #[test]
    fn age_and_forever_replace_each_other() {
        let none = TopicOptions::default();
        let aged = TopicOptions {
            retention_age: Some(prost_types::Duration { seconds: 9, nanos: 0 }),
            ..none.clone()
        };
        let forever = TopicOptions { retain_forever: true, ..none.clone() };
        for (current, requested, path, expected) in [
            (&aged, &forever, "retain_forever", &forever),
            (&aged, &forever, "retention_age", &forever),
            (&forever, &aged, "retention_age", &aged),
            (&aged, &none, "retain_forever", &aged),
        ] {
            assert_eq!(&merge(current.clone(), requested, &[path.to_owned()]).unwrap(), expected, "{path}");
        }
    }

    #[test]
    fn compact_clears_only_the_retention_that_the_request_does_not_set() {
        let current = TopicOptions { retention_bytes: 1 << 30, ..TopicOptions::default() };
        let requested = TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..current.clone() };
        let merged = |mask: &[String]| merge(current.clone(), &requested, mask).unwrap();
        let expected = TopicOptions { retain_forever: true, retention_bytes: 0, ..requested.clone() };
        assert_eq!(merged(&["cleanup_policy".to_owned()]), expected);
        let error = trunkline_api::check::topic_options(&merged(&[])).unwrap_err();
        assert!(error.message().starts_with("options.cleanup_policy is COMPACT"), "{error}");
    }

    #[test]
    fn leaving_compact_keeps_the_unlimited_retention() {
        let with =
            |policy: CleanupPolicy| TopicOptions { cleanup_policy: policy.into(), ..TopicOptions::default() };
        for policy in [CleanupPolicy::Delete, CleanupPolicy::CompactAndDelete] {
            let current = with_implied_retention(with(CleanupPolicy::Compact), &[]);
            let merged = merge(current, &with(policy), &["cleanup_policy".to_owned()]).unwrap();
            assert_eq!((merged.cleanup_policy(), merged.expiry_age()), (policy, None));
        }
    }

    #[test]
    fn partitions_can_only_be_added() {
        let merged = |partitions: u32, mask: &[&str]| {
            let with = |partitions| TopicOptions { partitions, ..TopicOptions::default() };
            let mask: Vec<String> = mask.iter().map(|&name| name.to_owned()).collect();
            merge(with(3), &with(partitions), &mask).map(|merged| merged.partitions)
        };
        for mask in [&["partitions"][..], &[]] {
            assert_eq!([0, 3, 4].map(|requested| merged(requested, mask).unwrap()), [3, 3, 4]);
            assert_eq!(
                merged(1, mask).unwrap_err().to_string(),
                "options.partitions is 1, but the topic has 3, and partitions cannot be removed"
            );
        }
        assert_eq!([1, 4].map(|requested| merged(requested, &["labels"]).unwrap()), [3, 3]);
    }
}
