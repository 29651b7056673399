//! The addresses of the console's pages.

use trunkline_types::{Partition, PartitionedId};

/// Returns `parameters` URL-encoded. Those with an empty value are left out.
pub(crate) fn encode_form(parameters: &[(&str, &str)]) -> String {
    let parameters = parameters.iter().filter(|(_, value)| !value.is_empty());
    form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish()
}

/// Returns `path` with a query string. Parameters with an empty value are left out.
pub(crate) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let query = encode_form(parameters);
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

// Names are parameters and not path segments, because `..` is a valid name.
pub(crate) fn topic(topic: &str) -> String {
    with_query("/topic", &[("topic", topic)])
}

pub(crate) fn delayed(topic: &str, page: &str) -> String {
    with_query("/topic/delayed", &[("topic", topic), ("page", page)])
}

pub(crate) fn message(topic: &str, id: PartitionedId) -> String {
    with_message("/message", topic, "id", id)
}

pub(crate) fn download(topic: &str, id: PartitionedId) -> String {
    with_message("/message/payload", topic, "id", id)
}

/// Returns `path` with the topic, the partition unless it is 0, and the ID in the parameter `name`.
pub(crate) fn with_message(path: &str, topic: &str, name: &str, message: PartitionedId) -> String {
    let partition =
        if message.partition == Partition::FIRST { String::new() } else { message.partition.to_string() };
    with_query(path, &[("topic", topic), ("partition", &partition), (name, &message.id.to_string())])
}

pub(crate) fn subscription(topic: &str, consumer: &str) -> String {
    with_query("/subscription", &[("topic", topic), ("consumer", consumer)])
}

/// Returns the page of a consumer group, or with an `action` such as `/delete`, a page below it.
pub(crate) fn consumer_group(action: &str, name: &str) -> String {
    with_query(&format!("/consumer-group{action}"), &[("name", name)])
}

pub(crate) fn dead_letters(topic: &str, consumer: &str) -> String {
    with_query("/subscription/dead-letters", &[("topic", topic), ("consumer", consumer)])
}
