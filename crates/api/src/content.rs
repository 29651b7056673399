//! The relation between the fields of a [`Message`] and the key and headers of its record.

use std::collections::BTreeMap;

use crate::v1::{Header, Message};

impl Message {
    /// Returns the key from `key` or `binary_key`, or `None` if the message has none.
    pub fn key_bytes(&self) -> Option<&[u8]> {
        self.binary_key.as_deref().or_else(|| (!self.key.is_empty()).then_some(self.key.as_bytes()))
    }

    /// Returns the names and values with which the message is stored: `headers`, and then the `attributes` that they do
    /// not imply. For a received message, this is the list with which it was pushed.
    pub fn all_headers(&self) -> impl Iterator<Item = (&str, Option<&[u8]>)> + Clone {
        let headers = self.headers.iter().map(|header| (header.name.as_str(), header.value.as_deref()));
        let attributes = self.attributes.iter().map(|(name, value)| (name.as_str(), Some(value.as_bytes())));
        let mut last_values = BTreeMap::<&str, Option<&[u8]>>::new();
        if !self.attributes.is_empty() {
            last_values.extend(headers.clone());
        }
        headers.chain(attributes.filter(move |&(name, value)| last_values.get(name) != Some(&value)))
    }

    /// Removes the attribute `name` and all headers with that name. Returns the attribute's value.
    pub fn remove_attribute(&mut self, name: &str) -> Option<String> {
        self.headers.retain(|header| header.name != name);
        self.attributes.remove(name)
    }
}

/// Returns the size in bytes of a message's payload, key, attributes and headers.
pub fn size(message: &Message) -> usize {
    let key = message.key_bytes().map_or(0, <[u8]>::len);
    message.payload.len() + key + pairs_bytes(&message.attributes) + headers_bytes(&message.headers)
}

pub(crate) fn pairs_bytes(pairs: &BTreeMap<String, String>) -> usize {
    pairs.iter().map(|(name, value)| name.len() + value.len()).sum()
}

pub(crate) fn headers_bytes(headers: &[Header]) -> usize {
    headers.iter().map(|header| header.name.len() + header.value.as_deref().map_or(0, <[u8]>::len)).sum()
}
