//! Request validation. Every error names the field and its limit, and is marked "not stored".

use trunkline_types::TopicName;
use trunkline_types::limits::{NAME_BYTES_MAX, PAGE_SIZE_MAX};
use trunkline_wire::Status;
use trunkline_wire::check;
pub(crate) use trunkline_wire::check::{batch, large, message, messages, size, topic_options};
use trunkline_wire::status::invalid;
use trunkline_wire::v1::{AckLevel, Message};

/// Parses the field `topic` as a topic name.
pub(crate) fn topic(name: String) -> Result<TopicName, Status> {
    TopicName::new(name).map_err(|error| invalid("topic", error.to_string()))
}

/// Parses the field `ack_level`. `UNSPECIFIED` selects the topic's default.
pub(crate) fn ack_level(level: i32) -> Result<AckLevel, Status> {
    AckLevel::try_from(level)
        .map_err(|_| invalid("ack_level", format!("is {level}, which is not an ack level")))
}

/// Checks a message's payload against the topic's size limit.
pub(crate) fn payload_of_topic(index: usize, message: &Message, bytes_max: u64) -> Result<(), Status> {
    check::payload(index, message, bytes_max, "are allowed in this topic")
}

/// Checks the announced size of a large payload against the topic's size limit.
pub(crate) fn large_of_topic(bytes: u64, bytes_max: u64) -> Result<(), Status> {
    check::payload_bytes(bytes, bytes_max, "are allowed in this topic")
}

/// Checks a page size. 0 selects the maximum.
pub(crate) fn page_size(size: u32) -> Result<usize, Status> {
    match usize::try_from(size).unwrap_or(usize::MAX) {
        0 => Ok(PAGE_SIZE_MAX),
        size if size <= PAGE_SIZE_MAX => Ok(size),
        size => Err(invalid("page_size", format!("is {size}, at most {PAGE_SIZE_MAX} is allowed"))),
    }
}

/// Checks the length of a name prefix. Invalid characters are allowed, and match no topic.
pub(crate) fn prefix(prefix: &str) -> Result<(), Status> {
    if prefix.len() > NAME_BYTES_MAX {
        let problem = format!("is {} bytes long, at most {NAME_BYTES_MAX} are allowed", prefix.len());
        return Err(invalid("prefix", problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_field_and_limit() {
        assert_eq!(
            topic("a b".to_owned()).expect_err("a space").message(),
            "topic contains ' ', allowed are A-Z a-z 0-9 . _ -"
        );
        assert_eq!(page_size(0).expect("the default"), 1_000);
        assert_eq!(
            page_size(1_001).expect_err("too large").message(),
            "page_size is 1001, at most 1000 is allowed"
        );
    }
}
