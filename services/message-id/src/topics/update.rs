//! Applies an update mask to topic options.

use trunkline_api::v1::TopicOptions;

use crate::error::InvalidField;

/// Returns `current` with the fields in `mask` taken from `requested`. An empty mask replaces all fields except
/// those of a restore, which only the server sets. If `requested.partitions` is 0, their number stays.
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
        let TopicOptions { restore, restored_partitions, partitions, .. } = merged;
        merged = TopicOptions { restore, restored_partitions, partitions, ..requested.clone() };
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
    Ok(merged)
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
