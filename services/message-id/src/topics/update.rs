//! Applies an update mask to topic options.

use trunkline_wire::Status;
use trunkline_wire::status::invalid;
use trunkline_wire::v1::TopicOptions;

/// Returns `current` with the fields in `mask` taken from `requested`. An empty mask replaces all fields.
///
/// # Errors
/// `INVALID_ARGUMENT` if `mask` has a name that is not a topic option.
pub(super) fn merge(
    there: TopicOptions,
    asked: &TopicOptions,
    mask: &[String],
) -> Result<TopicOptions, Status> {
    if mask.is_empty() {
        return Ok(asked.clone());
    }
    let mut merged = there;
    for name in mask {
        match name.as_str() {
            "default_ack_level" => merged.default_ack_level = asked.default_ack_level,
            "message_bytes_max" => merged.message_bytes_max = asked.message_bytes_max,
            "labels" => merged.labels.clone_from(&asked.labels),
            "retention_age" => merged.retention_age = asked.retention_age,
            "retention_bytes" => merged.retention_bytes = asked.retention_bytes,
            "retain_until_acknowledged" => {
                merged.retain_until_acknowledged = asked.retain_until_acknowledged;
            }
            "declared_lost_below" => merged.declared_lost_below = asked.declared_lost_below,
            other => return Err(invalid("update_mask", format!("names {other:?}, which is not an option"))),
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
    fn only_what_the_mask_names_is_changed() {
        let there = TopicOptions { message_bytes_max: 5, retention_bytes: 6, ..TopicOptions::default() };
        let asked = TopicOptions { message_bytes_max: 7, default_ack_level: 2, ..TopicOptions::default() };
        let mask = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        let merged = |names| merge(there.clone(), &asked, &mask(names));
        assert_eq!(merged(&[]).unwrap(), asked);
        let one = TopicOptions { message_bytes_max: 7, ..there.clone() };
        assert_eq!(merged(&["message_bytes_max"]).unwrap(), one);
        let two = TopicOptions { retention_bytes: 0, default_ack_level: 2, ..there.clone() };
        assert_eq!(merged(&["retention_bytes", "default_ack_level"]).unwrap(), two);
        let lost = TopicOptions { declared_lost_below: 9, ..there.clone() };
        assert_eq!(merge(there.clone(), &lost, &mask(&["declared_lost_below"])).unwrap(), lost);
        let refused = merged(&["retention"]).expect_err("no such option");
        assert_eq!(refused.message(), "update_mask names \"retention\", which is not an option");
    }
}
