//! Applies and derives the update masks of topics and subscriptions, by reflection. An update changes only what it names.
//!
//! A path names an option (`filter`), a field of a policy (`dead_letter.attempts`), or an entry of a map (`labels.team`).
//! If the request has no value there, the option or field is reset, or the entry is removed.

use std::collections::BTreeSet;

use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value,
};
use trunkline_api::status::invalid;
use trunkline_api::v1::{CleanupPolicy, SubscriptionOptions, TopicOptions};
use trunkline_api::{Name, Status};

use crate::reflection::{descriptor, reflect};

/// The start of the labels that store fields of Google's API. Replacing all labels keeps those that the request omits.
pub const GOOGLE_LABEL_PREFIX: &str = "pubsub/";

/// The maximum number of paths in a mask. It is enough to name every entry of every map.
const PATHS_MAX: usize = 2_048;

/// The options of a topic or of a subscription.
pub trait Options: Name + Default {
    /// The options that an update ignores.
    const READ_ONLY: &'static [&'static str] = &[];

    /// Returns the descriptor of the message.
    fn schema() -> MessageDescriptor {
        descriptor(&Self::full_name())
    }
}

impl Options for TopicOptions {
    const READ_ONLY: &'static [&'static str] = &Self::SET_BY_SERVER;
}

impl Options for SubscriptionOptions {}

/// Returns whether the fields of `option` can be named separately.
pub fn is_policy(option: &FieldDescriptor) -> bool {
    let is_own_message = option.kind().as_message().is_some_and(|kind| kind.package_name() == "trunkline.v1");
    is_own_message && !option.is_map() && !option.is_list() && option.name() != "start"
}

/// Returns the paths that a request names: those of its `mask`, or, if that is empty, those that are set in `requested`.
pub fn named<T: Options>(requested: &T, mask: Vec<String>) -> Vec<String> {
    if mask.is_empty() {
        return differences(&T::default(), requested);
    }
    // Each repetition of a path would copy its value again.
    Vec::from_iter(BTreeSet::from_iter(mask))
}

/// Returns the narrowest paths that change `old` to `new`. An update with them keeps concurrent changes of anything else.
pub fn differences<T: Options>(old: &T, new: &T) -> Vec<String> {
    let (old, new, mut paths) = (reflect(old), reflect(new), Vec::new());
    for option in differing_fields(&old, &new) {
        let (before, after) = (old.get_field(&option), new.get_field(&option));
        let parts: BTreeSet<String> = match (&*before, &*after) {
            (Value::Map(before), Value::Map(after)) => {
                let keys = before.keys().chain(after.keys());
                keys.filter(|&key| before.get(key) != after.get(key)).map(key_text).collect()
            }
            (Value::Message(before), Value::Message(after))
                if is_policy(&option) && new.has_field(&option) =>
            {
                differing_fields(before, after).iter().map(|field| field.name().to_owned()).collect()
            }
            _ => BTreeSet::new(),
        };
        paths.extend(parts.is_empty().then(|| option.name().to_owned()));
        paths.extend(parts.iter().map(|part| format!("{}.{part}", option.name())));
    }
    paths
}

/// Returns the first option of a topic that is set in `requested`, and has another value in `stored`. In a map, only the
/// requested entries count.
pub fn differing_option(requested: &TopicOptions, stored: &TopicOptions) -> Option<String> {
    let stored = TopicOptions {
        default_ack_level: stored.default_level().into(),
        cleanup_policy: stored.cleanup_policy().max(CleanupPolicy::Delete).into(),
        partitions: stored.partition_count().get(),
        ..stored.clone()
    };
    let (set, different) =
        (named(requested, Vec::new()), BTreeSet::from_iter(differences(&stored, requested)));
    let mut options = set.iter().filter(|&path| different.contains(path)).map(|path| split(path).0);
    options.find(|option| !TopicOptions::SET_BY_SERVER.contains(option)).map(str::to_owned)
}

fn differing_fields(old: &DynamicMessage, new: &DynamicMessage) -> Vec<FieldDescriptor> {
    let differs = |field: &FieldDescriptor| {
        old.has_field(field) != new.has_field(field) || old.get_field(field) != new.get_field(field)
    };
    old.descriptor().fields().filter(differs).collect()
}

fn key_text(key: &MapKey) -> String {
    key.as_u32().map_or_else(|| key.as_str().unwrap_or_default().to_owned(), |number| number.to_string())
}

/// Returns `current` with the values at `paths` taken from `requested`. Does not validate the result.
///
/// # Errors
/// `INVALID_ARGUMENT` if a path does not exist, or there are too many.
pub fn merge<T: Options>(current: &T, requested: &T, paths: &[String]) -> Result<T, Status> {
    if paths.len() > PATHS_MAX {
        return Err(invalid(
            "update_mask",
            format!("has {} paths, at most {PATHS_MAX} are allowed", paths.len()),
        ));
    }
    let (mut merged, requested) = (reflect(current), reflect(requested));
    for path in paths {
        if !T::READ_ONLY.contains(&split(path).0) && copy(&requested, &mut merged, path).is_none() {
            let shown = &path[..path.floor_char_boundary(100)];
            return Err(invalid("update_mask", format!("names {shown:?}, which is not an option")));
        }
    }
    Ok(merged.transcode_to().expect("the types have the same descriptor"))
}

/// Like [`merge`], but `retention_age` and `retain_forever` replace each other, and 0 partitions keep their number.
///
/// # Errors
/// Those of [`merge`].
pub fn merge_topic(
    current: &TopicOptions,
    requested: &TopicOptions,
    paths: &[String],
) -> Result<TopicOptions, Status> {
    let mut merged = merge(current, requested, paths)?;
    if paths
        .iter()
        .any(|path| path == "retention_age" || (path == "retain_forever" && requested.retain_forever))
    {
        (merged.retention_age, merged.retain_forever) = (requested.retention_age, requested.retain_forever);
    }
    if merged.partitions == 0 {
        merged.partitions = current.partitions;
    }
    Ok(merged)
}

fn split(path: &str) -> (&str, Option<&str>) {
    path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)))
}

/// Copies the value at `path`. Returns `None` if there is no such path.
fn copy(from: &DynamicMessage, to: &mut DynamicMessage, path: &str) -> Option<()> {
    let (name, rest) = split(path);
    let field = from.descriptor().get_field_by_name(name)?;
    let value = from.get_field(&field);
    match (&*value, rest) {
        (Value::Map(entries), None) => {
            let target = to.get_field_mut(&field).as_map_mut()?;
            target.retain(|key, _| key.as_str().is_some_and(|key| key.starts_with(GOOGLE_LABEL_PREFIX)));
            target.extend(entries.clone());
        }
        (Value::Map(entries), Some(key)) => {
            let is_text = field.kind().as_message()?.map_entry_key_field().kind() == Kind::String;
            let key = if is_text { MapKey::String(key.to_owned()) } else { MapKey::U32(key.parse().ok()?) };
            let target = to.get_field_mut(&field).as_map_mut()?;
            match entries.get(&key) {
                Some(entry) => target.insert(key, entry.clone()),
                None => target.remove(&key),
            };
        }
        (Value::Message(policy), Some(rest)) if is_policy(&field) => {
            let exists = from.has_field(&field) || to.has_field(&field);
            copy(policy, to.get_field_mut(&field).as_message_mut()?, rest)?;
            if !exists {
                to.clear_field(&field);
            }
        }
        (_, Some(_)) => return None,
        (value, None) if from.has_field(&field) => to.set_field(&field, value.clone()),
        (_, None) => to.clear_field(&field),
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a value that depends on `n`, and is not the default if `n` is 1.
    fn sample(field: &FieldDescriptor, n: u8) -> Value {
        match field.kind() {
            _ if field.is_list() => Value::List(Vec::new()),
            Kind::Message(entry) if field.is_map() => {
                let key = |n| sample(&entry.map_entry_key_field(), n).into_map_key().unwrap();
                Value::Map([1, 2].map(|one| (key(one), sample(&entry.map_entry_value_field(), n))).into())
            }
            Kind::Message(message) => Value::Message(filled(&message, n)),
            Kind::Bool => Value::Bool(n == 1),
            Kind::String => Value::String(format!("a.{n}")),
            Kind::Enum(_) => Value::EnumNumber(n.into()),
            Kind::Int32 => Value::I32(n.into()),
            Kind::Int64 => Value::I64(n.into()),
            Kind::Uint32 => Value::U32(n.into()),
            _ => Value::U64(n.into()),
        }
    }

    fn filled(descriptor: &MessageDescriptor, n: u8) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            message.set_field(&field, sample(&field, n));
        }
        message
    }

    fn assert_each_path_changes_only_itself<T: Options>(example: &str) {
        let [old, new] = [1, 2].map(|n| filled(&T::schema(), n).transcode_to::<T>().unwrap());
        let paths = named(&old, Vec::new());
        assert!(paths.iter().any(|path| path == example), "{paths:?}");
        for mask in paths.chunks(1) {
            let expected = if T::READ_ONLY.contains(&split(&mask[0]).0) { &mask[..0] } else { mask };
            for requested in [&new, &T::default()] {
                assert_eq!(differences(&old, &merge(&old, requested, mask).unwrap()), expected);
            }
            assert_eq!(merge(&T::default(), &T::default(), mask).unwrap().encoded_len(), 0, "{mask:?}");
        }
    }

    #[test]
    fn each_path_changes_only_itself() {
        assert_each_path_changes_only_itself::<TopicOptions>("partitions_lost_below.2");
        assert_each_path_changes_only_itself::<SubscriptionOptions>("webhook.audience");
    }

    #[test]
    fn replacing_the_labels_keeps_the_fields_of_google() {
        let with = |names: [&str; 2]| TopicOptions {
            labels: names.map(|name| (name.to_owned(), String::new())).into(),
            ..TopicOptions::default()
        };
        let merged = merge(&with(["a", "pubsub/b"]), &with(["c", "d"]), &["labels".to_owned()]).unwrap();
        assert_eq!(Vec::from_iter(merged.labels.into_keys()), ["c", "d", "pubsub/b"]);
    }
}
