//! The changes that an UpdateSubscription request makes to a subscription's options.

use trunkline_types::TopicName;
use trunkline_types::limits::ACK_DEADLINE_MIN;
use trunkline_wire::v1;

use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::positions::ownership::dead_letter_topic;

/// The path of the filter in an update mask.
const FILTER: &str = "filter";
const KEY_DELIVERY: &str = "key_delivery";
const IMMUTABLE: &str = "cannot be changed; create another subscription instead";

/// The validated changes of an UpdateSubscription request.
#[derive(Clone, Debug)]
pub(crate) struct OptionsUpdate {
    options: v1::SubscriptionOptions,
    /// The options to change. Their new values are in `options`.
    fields: Vec<OptionField>,
    /// Whether the request states the filter, which must then equal the current one.
    states_filter: bool,
    /// Like `states_filter`, for `key_delivery`.
    states_key_delivery: bool,
}

/// A subscription option that can be updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OptionField {
    AckDeadline,
    AckMode,
    Retry,
    DeadLetter,
    ProcessingTimeMax,
    DeleteAfterIdle,
    Labels,
}

impl OptionField {
    const ALL: [Self; 7] = [
        Self::AckDeadline,
        Self::AckMode,
        Self::Retry,
        Self::DeadLetter,
        Self::ProcessingTimeMax,
        Self::DeleteAfterIdle,
        Self::Labels,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::AckDeadline => "ack_deadline",
            Self::AckMode => "ack_mode",
            Self::Retry => "retry",
            Self::DeadLetter => "dead_letter",
            Self::ProcessingTimeMax => "processing_time_max",
            Self::DeleteAfterIdle => "delete_after_idle",
            Self::Labels => "labels",
        }
    }

    fn is_set(self, options: &v1::SubscriptionOptions) -> bool {
        match self {
            Self::AckDeadline => options.ack_deadline.is_some(),
            Self::AckMode => options.ack_mode != 0,
            Self::Retry => options.retry.is_some(),
            Self::DeadLetter => options.dead_letter.is_some(),
            Self::ProcessingTimeMax => options.processing_time_max.is_some(),
            Self::DeleteAfterIdle => options.delete_after_idle.is_some(),
            Self::Labels => !options.labels.is_empty(),
        }
    }

    fn copy(self, from: &v1::SubscriptionOptions, to: &mut v1::SubscriptionOptions) {
        match self {
            Self::AckDeadline => to.ack_deadline = from.ack_deadline,
            Self::AckMode => to.ack_mode = from.ack_mode,
            Self::Retry => to.retry = from.retry,
            Self::DeadLetter => to.dead_letter.clone_from(&from.dead_letter),
            Self::ProcessingTimeMax => to.processing_time_max = from.processing_time_max,
            Self::DeleteAfterIdle => to.delete_after_idle = from.delete_after_idle,
            Self::Labels => to.labels.clone_from(&from.labels),
        }
    }
}

impl OptionsUpdate {
    /// Validates the request. It changes the options in `update_mask`, or, without a mask, the options that
    /// are set.
    pub(crate) fn from_request(request: &v1::UpdateSubscriptionRequest) -> Result<Self, PopError> {
        let options = request.options.clone().unwrap_or_default();
        let paths = request.update_mask.as_ref().map_or(&[][..], |mask| &mask.paths);
        let fields = if paths.is_empty() {
            if options.start.is_some() {
                return Err(invalid("options.start", "cannot be updated; use Seek instead"));
            }
            OptionField::ALL.into_iter().filter(|field| field.is_set(&options)).collect()
        } else {
            paths
                .iter()
                .filter(|path| ![FILTER, KEY_DELIVERY].contains(&path.as_str()))
                .map(|path| parse_field(path))
                .collect::<Result<_, _>>()?
        };
        let states =
            |name, is_set| if paths.is_empty() { is_set } else { paths.iter().any(|path| path == name) };
        let states_filter = states(FILTER, !options.filter.is_empty());
        let states_key_delivery = states(KEY_DELIVERY, options.key_delivery != 0);
        // Validate the new values now, before any lookup. The shortest ack deadline is valid with any other option.
        let changes = Self { options, fields, states_filter: false, states_key_delivery: false };
        let ack_deadline = ACK_DEADLINE_MIN.try_into().ok();
        changes.apply_to(&v1::SubscriptionOptions { ack_deadline, ..Default::default() }).map(|_| Self {
            states_filter,
            states_key_delivery,
            ..changes
        })
    }

    /// Returns the dead-letter topic, if the update sets a dead-letter policy.
    pub(crate) fn dead_letter_topic(&self) -> Option<TopicName> {
        dead_letter_topic(&self.options).filter(|_| self.fields.contains(&OptionField::DeadLetter))
    }

    /// Returns `current` with the changes applied, validated as a whole.
    pub(crate) fn apply_to(
        &self,
        current: &v1::SubscriptionOptions,
    ) -> Result<v1::SubscriptionOptions, PopError> {
        if self.states_filter && self.options.filter != current.filter {
            return Err(invalid("options.filter", IMMUTABLE));
        }
        let key_delivery =
            |options: &v1::SubscriptionOptions| options.key_delivery.max(v1::KeyDelivery::InOrder.into());
        if self.states_key_delivery && key_delivery(&self.options) != key_delivery(current) {
            return Err(invalid("options.key_delivery", IMMUTABLE));
        }
        let mut updated = current.clone();
        self.fields.iter().for_each(|field| field.copy(&self.options, &mut updated));
        validate::options(Some(updated))
    }
}

/// Parses a path of the update mask.
fn parse_field(path: &str) -> Result<OptionField, PopError> {
    if path == "start" {
        return Err(invalid("update_mask", "names start, which cannot be updated; use Seek instead"));
    }
    let known = OptionField::ALL.into_iter().find(|field| field.name() == path);
    known.ok_or_else(|| invalid("update_mask", format!("names {path:?}, which is not a subscription option")))
}

#[cfg(test)]
mod tests {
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
        let current = v1::SubscriptionOptions {
            start: Some(latest()),
            ack_deadline: seconds(7),
            ack_mode: v1::AckMode::Explicit.into(),
            dead_letter: dead_letter.clone(),
            ..Default::default()
        };
        let cases = [
            (&["ack_deadline"][..], seconds(9), 9),
            (&["ack_deadline"], None, 30),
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
        assert!(error.to_string().starts_with("options.dead_letter has no meaning in IMMEDIATE"));
    }

    #[test]
    fn update_rejects_invalid_fields() {
        let mut start = update(&[], None);
        start.options = Some(v1::SubscriptionOptions { start: Some(latest()), ..Default::default() });
        for (request, expected) in [
            (start, "options.start cannot be updated; use Seek instead"),
            (update(&["start"], None), "update_mask names start, which cannot be updated; use Seek instead"),
            (update(&["hue"], None), "update_mask names \"hue\", which is not a subscription option"),
            (update(&[], seconds(601)), "options.ack_deadline must be 1 s to 600 s"),
        ] {
            assert_eq!(OptionsUpdate::from_request(&request).unwrap_err().to_string(), expected);
        }
    }
}
