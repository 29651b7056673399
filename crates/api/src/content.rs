//! The relation between the fields of a [`Message`] and the key and headers of its record.

use crate::v1::Message;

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
        headers.chain(attributes.filter(move |&(name, value)| {
            let last = self.headers.iter().rfind(|header| header.name == name);
            last.is_none_or(|header| header.value.as_deref() != value)
        }))
    }

    /// Removes the attribute `name` and all headers with that name. Returns the attribute's value.
    pub fn remove_attribute(&mut self, name: &str) -> Option<String> {
        self.headers.retain(|header| header.name != name);
        self.attributes.remove(name)
    }
}
