//! Limits the number of entries in a public request, and estimates its decoded size, before it is decoded.
//!
//! An empty entry of a repeated field takes two bytes on the wire and over a hundred when decoded. The limits of the
//! individual fields are checked after decoding, which is too late to protect the server's memory.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use tonic::Status;
use trunkline_types::limits::REQUEST_ENTRIES_MAX;

use crate::descriptors::DESCRIPTORS;
use crate::status::invalid;

// Upper estimates of the decoded size of one entry, in bytes. They allow for the spare capacity of the collection.
const SCALAR_ENTRY_BYTES: usize = 64;
const MESSAGE_ENTRY_BYTES: usize = 576;
const MAP_ENTRY_BYTES: usize = 128;
/// A `BTreeMap` allocates a node for eleven entries when it receives the first.
const MAP_BYTES: usize = 640;

#[derive(Default)]
struct Totals {
    entries: usize,
    bytes: usize,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::new(DESCRIPTORS));

/// The request types of one API.
#[derive(Debug, Default)]
pub struct Schema {
    /// The request type of each method, by HTTP/2 path.
    requests: BTreeMap<String, String>,
    /// Top-level messages by full name. Map entries are not included, because they have no repeated fields.
    messages: BTreeMap<String, DescriptorProto>,
}

/// Checks that an encoded request does not have too many list and map entries, before it is decoded. This protects
/// the server's memory, because an entry can be far larger when decoded.
///
/// `path` is the gRPC method's path. Requests of unknown methods always pass. The check does not allocate.
///
/// Returns an estimate of the bytes that decoding will allocate. The content of `bytes` fields is not included,
/// because it stays in the request's buffer.
///
/// # Errors
/// `INVALID_ARGUMENT` if the repeated and map fields have more than [`REQUEST_ENTRIES_MAX`] entries together, or if the
/// request is too malformed to count them.
pub fn check(path: &str, request: &[u8]) -> Result<usize, Status> {
    SCHEMA.check(path, request)
}

impl Schema {
    /// Reads the encoded `FileDescriptorSet` of an API. None of its messages may contain itself.
    ///
    /// # Panics
    /// If `descriptors` is malformed.
    pub fn new(descriptors: &[u8]) -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(descriptors).expect("a build script encoded them").file {
            let package = file.package();
            for message in &file.message_type {
                schema.messages.insert(format!(".{package}.{}", message.name()), message.clone());
            }
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{package}.{}/{}", service.name(), method.name());
                    schema.requests.insert(path, method.input_type().to_owned());
                }
            }
        }
        schema
    }

    /// Like [`check`], for the methods of this API.
    ///
    /// # Errors
    /// See [`check`].
    pub fn check(&self, path: &str, request: &[u8]) -> Result<usize, Status> {
        let mut totals = Totals::default();
        if let Some(name) = self.requests.get(path) {
            self.count(name, request, &mut totals)?;
        }
        Ok(totals.bytes)
    }

    /// Adds one message to `totals`. The recursion ends because no public message contains itself.
    fn count(&self, name: &str, mut bytes: &[u8], totals: &mut Totals) -> Result<(), Status> {
        let Some(message) = self.messages.get(name) else { return Ok(()) };
        let malformed = |error| invalid("request", format!("is malformed: {error}"));
        let mut has_map = false;
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
            let mut value = bytes;
            skip_field(wire_type, number, &mut bytes, DecodeContext::default()).map_err(malformed)?;
            let field = message.field.iter().find(|field| field.number().cast_unsigned() == number);
            let Some(field) = field else { continue };
            let length = value.len() - bytes.len();
            let is_repeated = field.label() == Label::Repeated;
            let is_map = is_repeated && field.type_name().ends_with("Entry");
            totals.bytes += match field.r#type() {
                Type::Message if is_map && has_map => MAP_ENTRY_BYTES + length,
                Type::Message if is_map => MAP_BYTES + length,
                Type::Message if is_repeated => MESSAGE_ENTRY_BYTES,
                Type::String if is_repeated => SCALAR_ENTRY_BYTES + length,
                Type::String => length,
                _ if is_repeated => SCALAR_ENTRY_BYTES,
                _ => 0,
            };
            has_map |= is_map;
            totals.entries += usize::from(is_repeated);
            if totals.entries > REQUEST_ENTRIES_MAX {
                let problem = format!(
                    "has too many entries: all lists and maps of a request may have at most {REQUEST_ENTRIES_MAX} \
                     together, and each has a lower limit of its own; split the request"
                );
                return Err(invalid(field.name(), problem));
            }
            if field.r#type() == Type::Message && !is_map && wire_type == WireType::LengthDelimited {
                decode_varint(&mut value).map_err(malformed)?;
                self.count(field.type_name(), &value[..value.len() - bytes.len()], totals)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{self, pop_service, push_service, topic_service};

    /// Wraps `content` in the length-delimited field `number`.
    fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
        encoded
    }

    fn flood(number: u32) -> Vec<u8> {
        field(number, &[]).repeat(REQUEST_ENTRIES_MAX + 1)
    }

    #[test]
    fn rejects_floods_at_any_depth() {
        for (path, request, name) in [
            (push_service::PUSH.path(), flood(2), "messages"),
            (push_service::PUSH.path(), field(2, &flood(3)), "attributes"),
            (push_service::PUSH_STREAM.path(), field(4, &field(1, &flood(3))), "attributes"),
            (pop_service::ACK.path(), flood(3), "tokens"),
            (pop_service::CONSUME.path(), flood(5), "nacks"),
            (topic_service::CREATE_TOPIC.path(), field(2, &flood(3)), "labels"),
        ] {
            let error = check(path, &request).expect_err(name);
            assert!(error.message().starts_with(&format!("{name} has too many entries")), "{error}");
        }
    }

    #[test]
    fn rejects_a_field_that_overruns_its_parent() {
        let inner = field(1, &flood(3));
        let (head, rest) = inner.split_at(4);
        let request = [field(4, head), rest.to_vec()].concat();
        let error = check(push_service::PUSH_STREAM.path(), &request).unwrap_err();
        assert!(error.message().starts_with("request is malformed"), "{error}");
    }

    #[test]
    fn estimates_the_decoded_size() {
        let estimate = |message: v1::Message| {
            let request = v1::PushStreamRequest { messages: vec![message; 1_000], ..Default::default() };
            check(push_service::PUSH_STREAM.path(), &request.encode_to_vec()).unwrap() / 1_000
        };
        assert!(2 * size_of::<v1::Message>() <= MESSAGE_ENTRY_BYTES);
        assert_eq!(estimate(v1::Message { payload: vec![0; 1_000].into(), ..Default::default() }), 576);
        assert_eq!(estimate(v1::Message { key: "k".repeat(100), ..Default::default() }), 576 + 101);
        let attributes = ["a", "b"].map(|name| (name.to_owned(), String::new())).into();
        assert_eq!(estimate(v1::Message { attributes, ..Default::default() }), 576 + 644 + 132);
    }

    #[test]
    fn accepts_the_largest_valid_push() {
        let attributes = (0..64).map(|n| (n.to_string(), String::new())).collect();
        let mut messages = vec![v1::Message { attributes, ..Default::default() }; 1_000];
        messages[0].payload = flood(2).into();
        let request = v1::PushRequest { messages, ..Default::default() };
        check(push_service::PUSH.path(), &request.encode_to_vec()).unwrap();
    }
}
