//! Validated names of topics, consumers and consumer groups.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::Bucket;
use crate::limits::{CONSUMER_GROUP_NAME_BYTES_MAX, NAME_BYTES_MAX};

/// The reason why a topic or consumer name does not match `[A-Za-z0-9._-]{1,255}`. The error message has no
/// subject, such as "must not be empty", so that the caller can put the field's name before it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidName {
    /// The name is empty.
    #[error("must not be empty")]
    Empty,
    /// The name has this many bytes, which exceeds the limit.
    #[error("is {0} bytes long, at most {NAME_BYTES_MAX} are allowed")]
    TooLong(usize),
    /// The name contains this invalid character.
    #[error("contains {0:?}, allowed are A-Z a-z 0-9 . _ -")]
    Character(char),
}

/// Checks `name`, which may start with `marker`.
fn check(name: &str, marker: Option<char>) -> Result<(), InvalidName> {
    let unmarked = marker.and_then(|marker| name.strip_prefix(marker)).unwrap_or(name);
    if unmarked.is_empty() {
        return Err(InvalidName::Empty);
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(InvalidName::TooLong(name.len()));
    }
    match unmarked.chars().find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))) {
        Some(c) => Err(InvalidName::Character(c)),
        None => Ok(()),
    }
}

/// Implements the conversions of a string that its `new` validates.
macro_rules! string_conversions {
    ($name:ident, $error:ty) => {
        impl $name {
            /// Returns the text as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = $error;

            fn try_from(text: String) -> Result<Self, $error> {
                Self::new(text)
            }
        }

        impl std::str::FromStr for $name {
            type Err = $error;

            fn from_str(text: &str) -> Result<Self, $error> {
                Self::new(text)
            }
        }
    };
}
pub(crate) use string_conversions;

/// A topic's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TopicName(String);

/// A consumer's name. A topic and a consumer name together identify a subscription.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ConsumerName(String);

string_conversions!(TopicName, InvalidName);
string_conversions!(ConsumerName, InvalidName);

impl ConsumerName {
    /// The first character of a *global* name, which at most one subscription in the cluster has.
    pub const GLOBAL_MARKER: char = '@';

    /// Validates a name.
    ///
    /// # Errors
    /// [`InvalidName`] unless `name` matches `[A-Za-z0-9._-]{1,255}`. Its first character may also be `@`.
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidName> {
        let name = name.into();
        check(&name, Some(Self::GLOBAL_MARKER)).map(|()| Self(name))
    }

    /// Returns whether the name starts with [`Self::GLOBAL_MARKER`].
    pub fn is_global(&self) -> bool {
        self.0.starts_with(Self::GLOBAL_MARKER)
    }
}

impl TopicName {
    /// Validates a name.
    ///
    /// # Errors
    /// [`InvalidName`] unless `name` matches `[A-Za-z0-9._-]{1,255}`.
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidName> {
        let name = name.into();
        check(&name, None).map(|()| Self(name))
    }

    /// Returns the topic's bucket. `buckets` is the cluster's number of buckets, which never changes.
    #[allow(clippy::cast_possible_truncation, reason = "a bucket number is below 2^16")]
    pub fn bucket(&self, buckets: u32) -> Bucket {
        Bucket((crate::hash64(self.0.as_bytes()) % u64::from(buckets)) as u16)
    }
}

/// The name of a consumer group. As in Kafka, it can contain any character, so escape it for display.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ConsumerGroupName(String);

/// The error of [`ConsumerGroupName::new`]. The message has no subject, so that the caller can put a field name before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("must be 1 to {CONSUMER_GROUP_NAME_BYTES_MAX} bytes long")]
pub struct InvalidConsumerGroupName;

impl ConsumerGroupName {
    /// Validates a name.
    ///
    /// # Errors
    /// Fails unless `name` has 1 to 32,767 bytes.
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidConsumerGroupName> {
        let name = name.into();
        let is_valid = (1..=CONSUMER_GROUP_NAME_BYTES_MAX).contains(&name.len());
        is_valid.then_some(Self(name)).ok_or(InvalidConsumerGroupName)
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Writes at most 255 bytes of the name, with control characters escaped. For errors and logs.
impl fmt::Display for ConsumerGroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0[..self.0.floor_char_boundary(NAME_BYTES_MAX)].escape_debug())
    }
}

impl std::borrow::Borrow<str> for ConsumerGroupName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl From<ConsumerGroupName> for String {
    fn from(name: ConsumerGroupName) -> Self {
        name.0
    }
}

impl TryFrom<String> for ConsumerGroupName {
    type Error = InvalidConsumerGroupName;

    fn try_from(name: String) -> Result<Self, InvalidConsumerGroupName> {
        Self::new(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected() {
        assert_eq!(TopicName::new(""), Err(InvalidName::Empty));
        assert_eq!(TopicName::new("a/b"), Err(InvalidName::Character('/')));
        assert_eq!(TopicName::new("x".repeat(256)), Err(InvalidName::TooLong(256)));
        assert!(TopicName::new("Orders.eu_1-a").is_ok());
    }

    #[test]
    fn only_consumer_names_start_with_the_global_marker() {
        assert!(ConsumerName::new("@billing").is_ok_and(|name| name.is_global()));
        assert_eq!(ConsumerName::new("bill@ing"), Err(InvalidName::Character('@')));
        assert_eq!(TopicName::new("@orders"), Err(InvalidName::Character('@')));
    }

    #[test]
    fn bucket_hash_is_stable() {
        let bucket = TopicName::new("orders").expect("a valid name").bucket(256);
        assert_eq!(bucket, Bucket(u16::try_from(crate::hash64(b"orders") % 256).expect("below 256")));
        assert_eq!(
            crate::hash64(b"orders"),
            12_145_308_562_482_623_739,
            "the hash determines placement and must never change"
        );
    }
}
