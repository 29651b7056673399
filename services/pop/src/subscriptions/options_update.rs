//! The changes that an UpdateSubscription request makes to a subscription's options.

use trunkline_api::subscription_options::{IMMUTABLE, StoredOptions};
use trunkline_api::v1;
use trunkline_types::limits::ACK_DEADLINE_MIN;
use trunkline_wire::update_mask::{differences, merge, named};

use crate::error::{PopError, invalid};
use crate::shared::calls::validate;

/// The validated changes of an UpdateSubscription request.
#[derive(Clone, Debug)]
pub(crate) struct OptionsUpdate {
    options: v1::SubscriptionOptions,
    /// The paths that the request names. Their new values are in `options`.
    paths: Vec<String>,
    filter_from: Option<v1::start_position::At>,
    pub(crate) take_ownership: bool,
}

impl OptionsUpdate {
    /// Validates the request. It changes the paths in `update_mask`, or, without a mask, those that are set.
    pub(crate) fn from_request(request: &v1::UpdateSubscriptionRequest) -> Result<Self, PopError> {
        let options = request.options.clone().unwrap_or_default();
        let paths = named(&options, request.update_mask.clone().unwrap_or_default().paths);
        let filter_from = request.filter_from.unwrap_or_default().normalize("filter_from")?;
        if filter_from.is_some() && !paths.iter().any(|path| path == "filter") {
            return Err(invalid("filter_from", "may be set only if the update states options.filter"));
        }
        // Validate the new values now, before any lookup. The shortest ack deadline is valid with any other option.
        let base =
            v1::SubscriptionOptions { ack_deadline: ACK_DEADLINE_MIN.try_into().ok(), ..Default::default() };
        let mut stated = merge(&base, &options, &paths)?;
        // The subscription may already have the destinations.
        stated.dead_letter = stated.dead_letter.filter(|policy| !policy.topic.is_empty());
        stated.webhook = stated.webhook.filter(|webhook| !webhook.url.is_empty());
        validate::options(Some(stated))?;
        Ok(Self { options, paths, filter_from, take_ownership: request.take_ownership })
    }

    /// Returns the point from which the new filter applies, if the request states it.
    pub(crate) fn filter_from(&self) -> Option<v1::start_position::At> {
        self.filter_from
    }

    /// Returns `current` with the changes applied, validated as a whole.
    pub(crate) fn apply_to(&self, current: &StoredOptions) -> Result<v1::SubscriptionOptions, PopError> {
        if current.has_unknown_fields() {
            return Err(PopError::UnknownOptions);
        }
        let current: &v1::SubscriptionOptions = current;
        let updated = validate::options(Some(merge(current, &self.options, &self.paths)?))?;
        let is_forbidden = |path: &String| IMMUTABLE.contains(&path.as_str()) && self.paths.contains(path);
        let Some(name) = differences(current, &updated).into_iter().find(is_forbidden) else {
            return Ok(updated);
        };
        let remedy = if name == "start" { "use Seek" } else { "create another subscription" };
        Err(invalid(format!("options.{name}"), format!("cannot be changed; {remedy} instead")))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    fn latest() -> v1::StartPosition {
        v1::StartPosition { at: Some(v1::start_position::At::Latest(v1::Latest {})) }
    }

    fn update(paths: &[&str], ack_deadline: Option<prost_types::Duration>) -> v1::UpdateSubscriptionRequest {
        let options = v1::SubscriptionOptions { ack_deadline, ..Default::default() };
        let paths = paths.iter().map(|&path| path.to_owned()).collect();
        let update_mask = Some(prost_types::FieldMask { paths });
        v1::UpdateSubscriptionRequest { options: Some(options), update_mask, ..Default::default() }
    }

    #[test]
    fn update_applies_masked_or_set_options() {
        let dead_letter =
            Some(v1::DeadLetterPolicy { topic: "dead".to_owned(), attempts: 3, ttl_expired: false });
        let current = StoredOptions::from(v1::SubscriptionOptions {
            start: Some(latest()),
            ack_deadline: seconds(7),
            ack_mode: v1::AckMode::Explicit.into(),
            dead_letter: dead_letter.clone(),
            ..Default::default()
        });
        let cases = [
            (&["ack_deadline"][..], seconds(9), 9),
            (&["ack_deadline"], None, 30),
            (&["ack_deadline", "labels", "ack_deadline"], seconds(9), 9),
            (&[], seconds(9), 9),
            (&[], None, 7),
        ];
        for (paths, ack_deadline, expected) in cases {
            let changed = OptionsUpdate::from_request(&update(paths, ack_deadline))
                .unwrap()
                .apply_to(&current)
                .unwrap();
            assert_eq!(changed.ack_deadline, seconds(expected), "{paths:?} {ack_deadline:?}");
            assert_eq!((changed.start, changed.ack_mode()), (current.start, v1::AckMode::Explicit));
            assert_eq!(changed.dead_letter, dead_letter);
        }
        let without = OptionsUpdate::from_request(&update(&["dead_letter"], seconds(9)))
            .unwrap()
            .apply_to(&current)
            .unwrap();
        assert_eq!((without.dead_letter, without.ack_deadline), (None, seconds(7)));
        let ack_mode = v1::AckMode::Immediate.into();
        let options = Some(v1::SubscriptionOptions { ack_mode, ..Default::default() });
        let immediate = v1::UpdateSubscriptionRequest { options, ..Default::default() };
        let error = OptionsUpdate::from_request(&immediate).unwrap().apply_to(&current).unwrap_err();
        assert!(error.to_status().message().starts_with("options.dead_letter has no meaning in IMMEDIATE"));
    }

    #[test]
    fn update_keeps_immutable_and_unknown_options() {
        let apply = |paths, current: &[u8]| {
            let changes = OptionsUpdate::from_request(&update(paths, None)).unwrap();
            changes
                .apply_to(&StoredOptions::decode(current).unwrap())
                .map(drop)
                .map_err(|error| error.to_string())
        };
        let with = |key_delivery: v1::KeyDelivery| {
            let options = v1::SubscriptionOptions { key_delivery: key_delivery.into(), ..Default::default() };
            options.normalize().unwrap().encode_to_vec()
        };
        let (in_order, unordered) = (with(v1::KeyDelivery::InOrder), with(v1::KeyDelivery::Unordered));
        assert_eq!(apply(&["key_delivery", "start"][..], &in_order), Ok(()));
        assert_eq!(apply(&["labels"], &unordered), Ok(()));
        assert!(
            apply(&["key_delivery"], &unordered)
                .unwrap_err()
                .starts_with("options.key_delivery cannot be changed")
        );
        let newer = [&in_order[..], &[0xa0, 6, 7]].concat();
        assert_eq!(apply(&["labels"], &newer), Err(PopError::UnknownOptions.to_string()));
    }

    #[test]
    fn update_rejects_invalid_fields() {
        for (request, expected) in [
            (update(&["hue"], None), "update_mask names \"hue\", which is not an option"),
            (
                v1::UpdateSubscriptionRequest { filter_from: Some(latest()), ..update(&["labels"], None) },
                "filter_from may be set only if the update states options.filter",
            ),
            (update(&[], seconds(601)), "options.ack_deadline must be 1 s to 600 s"),
        ] {
            assert_eq!(OptionsUpdate::from_request(&request).unwrap_err().to_status().message(), expected);
        }
    }
}
