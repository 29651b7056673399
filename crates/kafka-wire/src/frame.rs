//! The frames of a connection. Each is a size in 4 bytes, a header and a message.
//!
//! Functions that decode take a frame without its size. Functions that encode return the chunks of a whole frame.

use bytes::Bytes;

use crate::codec::Format;
use crate::{ApiKey, DecodeError, Field, Reader, Request, Writer};

/// The start of every request. A server can admit a request by it before it reads the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// The number of the API. See [`ApiKey::new`].
    pub key: i16,
    /// The version of the request and of its response.
    pub version: i16,
    /// A number that the response repeats.
    pub correlation_id: i32,
}

impl RequestHead {
    /// The encoded size.
    pub const BYTES: usize = 8;

    /// Decodes the bytes that follow the size of a frame.
    pub fn decode(bytes: [u8; Self::BYTES]) -> Self {
        let [key_0, key_1, version_0, version_1, correlation_id @ ..] = bytes;
        Self {
            key: i16::from_be_bytes([key_0, key_1]),
            version: i16::from_be_bytes([version_0, version_1]),
            correlation_id: i32::from_be_bytes(correlation_id),
        }
    }
}

/// A decoded request.
#[derive(Debug, PartialEq, Eq)]
pub struct Decoded<Q> {
    /// The name that the client has chosen. Empty if it has none.
    pub client_id: String,
    /// The message. Its byte strings share the frame's buffer.
    pub request: Q,
    /// The number of elements in all its arrays.
    pub entries: usize,
}

/// Decodes the bytes that follow a [`RequestHead`]. Like Kafka, it ignores bytes after the message.
///
/// # Errors
/// [`DecodeError::TooManyEntries`] if the arrays have more than `entries_max` elements together, and otherwise `Malformed`.
pub fn decode_request<Q: Request>(
    version: i16,
    bytes: Bytes,
    entries_max: usize,
) -> Result<Decoded<Q>, DecodeError> {
    if !Q::KEY.versions().contains(&version) {
        return Err(DecodeError::Malformed("version"));
    }
    // The client ID has the same encoding in all versions.
    let mut reader = Reader { bytes, format: Format::default(), entries_left: entries_max };
    let client_id = String::read(&mut reader)?;
    reader.format = format_of(Q::KEY, version);
    reader.skip_tags()?;
    let request = Q::read(&mut reader)?;
    Ok(Decoded { client_id, request, entries: entries_max - reader.entries_left })
}

/// Encodes a request.
pub fn encode_request<Q: Request>(
    version: i16,
    correlation_id: i32,
    client_id: &str,
    request: &Q,
) -> Vec<Bytes> {
    let mut writer = Writer::default();
    (Q::KEY as i16).write(&mut writer);
    version.write(&mut writer);
    correlation_id.write(&mut writer);
    client_id.to_owned().write(&mut writer);
    writer.format = format_of(Q::KEY, version);
    writer.tags(&[]);
    request.write(&mut writer);
    writer.finish()
}

/// Encodes the response to a request of the type `Q`.
///
/// # Panics
/// If it has 2 GiB.
pub fn encode_response<Q: Request>(version: i16, correlation_id: i32, response: &Q::Response) -> Vec<Bytes> {
    let mut writer = Writer::default();
    correlation_id.write(&mut writer);
    writer.format = format_of(Q::KEY, version);
    // A client must be able to read this header before it knows the server's versions.
    if Q::KEY != ApiKey::ApiVersions {
        writer.tags(&[]);
    }
    response.write(&mut writer);
    writer.finish()
}

/// Returns the frame of a response whose `rest` follows `correlation_id`.
pub(crate) fn with_correlation_id(correlation_id: i32, rest: Bytes) -> Vec<Bytes> {
    let size = i32::try_from(size_of::<i32>() + rest.len()).expect("a message is smaller than 2 GiB");
    vec![Bytes::copy_from_slice([size, correlation_id].map(i32::to_be_bytes).as_flattened()), rest]
}

/// Decodes the response to a request of the type `Q`, and returns it with its correlation ID.
///
/// # Errors
/// [`DecodeError::Malformed`], also if bytes follow the message.
pub fn decode_response<Q: Request>(version: i16, bytes: Bytes) -> Result<(i32, Q::Response), DecodeError> {
    let (format, entries_left) = (format_of(Q::KEY, version), bytes.len());
    let mut reader = Reader { bytes, format, entries_left };
    let correlation_id = i32::read(&mut reader)?;
    if Q::KEY != ApiKey::ApiVersions {
        reader.skip_tags()?;
    }
    let response = <Q::Response as Field>::read(&mut reader)?;
    if reader.bytes.is_empty() { Ok((correlation_id, response)) } else { Err(DecodeError::Malformed("size")) }
}

fn format_of(api: ApiKey, version: i16) -> Format {
    Format { version, is_flexible: api.is_flexible(version), has_topic_ids: api.has_topic_ids(version) }
}
