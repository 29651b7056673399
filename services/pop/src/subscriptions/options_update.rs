//! The changes that an UpdateSubscription request makes to a subscription's options.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor};
use trunkline_api::subscription_options::{IMMUTABLE, StoredOptions};
use trunkline_api::{DESCRIPTORS, v1};
use trunkline_types::TopicName;
use trunkline_types::limits::ACK_DEADLINE_MIN;

use crate::calls::validate;
use crate::error::{PopError, invalid};

pub(super) static OPTIONS: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build script encoded them");
    pool.get_message_by_name("trunkline.v1.SubscriptionOptions").expect("the public API has this message")
});

/// The validated changes of an UpdateSubscription request.
#[derive(Clone, Debug)]
pub(crate) struct OptionsUpdate {
    options: v1::SubscriptionOptions,
    /// The options that the request states. Their new values are in `options`.
    fields: Vec<FieldDescriptor>,
    filter_from: Option<v1::start_position::At>,
}

impl OptionsUpdate {
    /// Validates the request. It changes the options in `update_mask`, or, without a mask, the options that
    /// are set.
    pub(crate) fn from_request(request: &v1::UpdateSubscriptionRequest) -> Result<Self, PopError> {
        let options = request.options.clone().unwrap_or_default();
        let paths = request.update_mask.as_ref().map_or(&[][..], |mask| &mask.paths);
        let fields: Vec<FieldDescriptor> = if paths.is_empty() {
            if options.start.is_some() {
                return Err(invalid("options.start", "cannot be updated; use Seek instead"));
            }
            reflect(&options).fields().map(|(field, _)| field).collect()
        } else {
            let mut fields = paths.iter().map(|path| parse_field(path)).collect::<Result<Vec<_>, _>>()?;
            // A mask may name an option twice, but its value can be taken only once.
            fields.sort_by_key(FieldDescriptor::number);
            fields.dedup();
            fields
        };
        let filter_from = request.filter_from.unwrap_or_default().normalize("filter_from")?;
        if filter_from.is_some() && !fields.iter().any(|field| field.name() == "filter") {
            return Err(invalid("filter_from", "may be set only if the update states options.filter"));
        }
        // Validate the new values now, before any lookup. The shortest ack deadline is valid with any other option.
        let (changes, ack_deadline) =
            (Self { options, fields, filter_from }, ACK_DEADLINE_MIN.try_into().ok());
        changes.copy_into(&v1::SubscriptionOptions { ack_deadline, ..Default::default() })?;
        Ok(changes)
    }

    /// Returns the dead-letter topic, if the update sets a dead-letter policy.
    pub(crate) fn dead_letter_topic(&self) -> Option<TopicName> {
        self.options
            .dead_letter_topic()
            .filter(|_| self.fields.iter().any(|field| field.name() == "dead_letter"))
    }

    /// Returns the webhook, if the update sets one.
    pub(crate) fn webhook(&self) -> Option<&v1::Webhook> {
        self.options.webhook.as_ref().filter(|_| self.fields.iter().any(|field| field.name() == "webhook"))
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
        let updated = self.copy_into(current)?;
        let (before, after) = (reflect(current), reflect(&updated));
        let mut immutable = self.fields.iter().filter(|field| IMMUTABLE.contains(&field.name()));
        match immutable.find(|field| before.get_field(field) != after.get_field(field)) {
            Some(field) => Err(invalid(
                format!("options.{}", field.name()),
                "cannot be changed; create another subscription instead",
            )),
            None => Ok(updated),
        }
    }

    /// Returns `base` with the stated options replaced, in normalized form.
    fn copy_into(&self, base: &v1::SubscriptionOptions) -> Result<v1::SubscriptionOptions, PopError> {
        let (mut stated, mut updated) = (reflect(&self.options), reflect(base));
        for field in &self.fields {
            match stated.take_field(field) {
                Some(value) => updated.set_field(field, value),
                None => updated.clear_field(field),
            }
        }
        validate::options(Some(updated.transcode_to().expect("the types have the same descriptor")))
    }
}

pub(super) fn reflect(options: &v1::SubscriptionOptions) -> DynamicMessage {
    let mut message = DynamicMessage::new(OPTIONS.clone());
    message.transcode_from(options).expect("the types have the same descriptor");
    message
}

/// Parses a path of the update mask.
fn parse_field(path: &str) -> Result<FieldDescriptor, PopError> {
    if path == "start" {
        return Err(invalid("update_mask", "names start, which cannot be updated; use Seek instead"));
    }
    let field = OPTIONS.get_field_by_name(path);
    field.ok_or_else(|| invalid("update_mask", format!("names {path:?}, which is not a subscription option")))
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
        assert_eq!(apply(&["key_delivery"], &in_order), Ok(()));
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
        let mut start = update(&[], None);
        start.options = Some(v1::SubscriptionOptions { start: Some(latest()), ..Default::default() });
        for (request, expected) in [
            (start, "options.start cannot be updated; use Seek instead"),
            (update(&["start"], None), "update_mask names start, which cannot be updated; use Seek instead"),
            (update(&["hue"], None), "update_mask names \"hue\", which is not a subscription option"),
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
