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
            "retention_age" => merged.retention_age = requested.retention_age,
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
                return Err(InvalidField::new(
                    "update_mask",
                    format!("names {other:?}, which is not an option"),
                ));
            }
        }
    }
    Ok(merged)
}

/// Returns whether an update with this mask sets the age at which messages expire.
pub(super) fn sets_age(mask: &[String]) -> bool {
    mask.is_empty() || mask.iter().any(|name| name == "retention_age" || name == "retain_until_acknowledged")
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
