//! The records of a batch. Numbers are zigzag varints, and a length of -1 means null.
//!
//! ```text
//! record  length, one unused byte, timestamp - base timestamp, offset, key, value, number of headers, header…
//! header  name, value
//! ```
//! Keys, names and values are a length followed by that many bytes.

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use trunkline_types::limits::PEER_NUMBER_MAX;

use super::HEADER_BYTES;
use crate::convert::timestamp;
use crate::v1::{Header, Message};

pub(super) const NO_TIMESTAMP: i64 = -1;
const NULL: i64 = -1;
/// The longest varint that Kafka's clients read as a length, an offset or a count.
const INT_BYTES_MAX: usize = 5;

/// The timestamp of a record as Kafka's clients show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShownTimestamp {
    /// Milliseconds since the Unix epoch, or -1 if there is none.
    pub ms: i64,
    /// Whether the type is `LogAppendTime` instead of `CreateTime`. All records of such a batch have the same timestamp.
    pub is_append_time: bool,
}

impl ShownTimestamp {
    /// Returns the record's own timestamp if it has one, and otherwise `self`.
    #[must_use]
    pub fn unless_own(self, own_ms: Option<u64>) -> Self {
        own_ms.map_or(self, |ms| Self { ms: ms.cast_signed(), is_append_time: false })
    }

    /// Returns whether one batch can have records with both timestamps.
    pub fn shares_batch_with(self, other: Self) -> bool {
        self == other || !(self.is_append_time || other.is_append_time)
    }
}

/// The decompressed records of a batch, with a checked structure. Finds a record by its offset in constant time.
#[derive(Clone, Debug)]
pub struct Records {
    data: Bytes,
    entries: Vec<Entry>,
    has_keys: bool,
    has_headers: bool,
    has_all_timestamps: bool,
    /// `None` if the records have no timestamps.
    base_timestamp: Option<i64>,
    header_timestamp: i64,
    timestamp_range: Option<(i64, i64)>,
}

/// The facts about a record that are needed without parsing it again.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The record's position in the data.
    start: u32,
    /// See [`Record::size`].
    size: u32,
}

/// One record, borrowed from its batch. Reading it allocates nothing.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The key, or `None` if it is null.
    pub key: Option<&'a [u8]>,
    /// The payload, or `None` if it is null.
    pub value: Option<&'a [u8]>,
    /// The producer's timestamp in milliseconds since the Unix epoch, or `None` if it is missing or out of range.
    pub timestamp_ms: Option<u64>,
    timestamp_delta: i64,
    offset: i64,
    header_count: i64,
    headers: &'a [u8],
}

impl Records {
    /// The memory in bytes that each record needs besides its data.
    pub const ENTRY_BYTES: usize = size_of::<Entry>();

    /// Returns `None` unless `data` consists of `count` valid records.
    pub(super) fn new(
        data: Bytes,
        count: u32,
        base_timestamp: Option<i64>,
        header_timestamp: i64,
    ) -> Option<Self> {
        let (mut reader, mut entries) = (Reader(&data), Vec::with_capacity(data.len().min(count as usize)));
        let (mut has_keys, mut has_headers, mut timestamp_range) = (false, false, None::<(i64, i64)>);
        let mut has_all_timestamps = true;
        for offset in 0..count {
            let start = u32::try_from(data.len() - reader.0.len()).ok()?;
            let record = reader.record(base_timestamp)?;
            let (mut headers, mut size) = (Reader(record.headers), length(record.key) + length(record.value));
            for _ in 0..record.header_count {
                let (name, value) = headers.header()?;
                size += name.len() + length(value);
            }
            if record.offset != i64::from(offset) || record.header_count < 0 || !headers.0.is_empty() {
                return None;
            }
            entries.push(Entry { start, size: u32::try_from(size).ok()? });
            has_keys |= record.key.is_some();
            has_headers |= record.header_count > 0;
            has_all_timestamps &= record.timestamp_ms.is_some();
            let at = base_timestamp.map_or(NO_TIMESTAMP, |base| base.saturating_add(record.timestamp_delta));
            if at != NO_TIMESTAMP {
                let (lowest, highest) = timestamp_range.unwrap_or((at, at));
                timestamp_range = Some((lowest.min(at), highest.max(at)));
            }
        }
        if !reader.0.is_empty() {
            return None;
        }
        Some(Self {
            data,
            entries,
            has_keys,
            has_headers,
            has_all_timestamps,
            base_timestamp,
            header_timestamp,
            timestamp_range,
        })
    }

    /// Returns whether any record has a key that is not null.
    pub fn has_keys(&self) -> bool {
        self.has_keys
    }

    /// Returns whether any record has a header.
    pub fn has_headers(&self) -> bool {
        self.has_headers
    }

    /// Returns whether every record has a [`Record::timestamp_ms`].
    pub fn has_all_timestamps(&self) -> bool {
        self.has_all_timestamps
    }

    /// Returns the [`Record::size`] of the record at `offset`, without parsing it.
    ///
    /// # Panics
    /// If `offset` is not below [`Self::count`].
    pub fn size(&self, offset: u32) -> usize {
        self.entries[offset as usize].size as usize
    }

    /// Returns the [`Self::size`] of each record, in order.
    pub fn sizes(&self) -> impl Iterator<Item = usize> {
        self.entries.iter().map(|entry| entry.size as usize)
    }

    /// Returns the lowest and the highest timestamp, or `None` if no record has one.
    pub(super) fn timestamp_range(&self) -> Option<(i64, i64)> {
        self.timestamp_range
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.data
    }

    /// Returns the number of records, which is at least 1.
    pub fn count(&self) -> u32 {
        u32::try_from(self.entries.len()).expect("the header has the count in 32 bits")
    }

    /// Returns the size in bytes that the batch has without compression, including its header.
    pub fn uncompressed_bytes(&self) -> usize {
        HEADER_BYTES + self.data.len()
    }

    /// Returns the record at `offset`, counted from 0.
    ///
    /// # Panics
    /// If `offset` is not below [`Self::count`].
    pub fn get(&self, offset: u32) -> Record<'_> {
        let start = self.entries[offset as usize].start as usize;
        Reader(&self.data[start..]).record(self.base_timestamp).expect("`new` has checked the records")
    }

    /// Returns the timestamp that Kafka's clients show for the record at `offset`.
    ///
    /// # Panics
    /// If `offset` is not below [`Self::count`].
    pub fn shown_timestamp(&self, offset: u32) -> ShownTimestamp {
        let own = self.base_timestamp.map(|base| base.wrapping_add(self.get(offset).timestamp_delta));
        ShownTimestamp { ms: own.unwrap_or(self.header_timestamp), is_append_time: own.is_none() }
    }

    /// Appends the record at `offset` to `buffer`, with `new_offset` as its offset. `new_delta` replaces its distance from the
    /// base timestamp.
    pub(super) fn copy_record(
        &self,
        offset: u32,
        new_offset: u32,
        new_delta: Option<i64>,
        buffer: &mut Vec<u8>,
    ) {
        let split = || {
            let mut record = Reader(&self.data[self.entries[offset as usize].start as usize..]);
            let mut fields = Reader(record.bytes()??.get(1..)?);
            let (delta, _) = (fields.long()?, fields.int()?);
            Some((new_delta.unwrap_or(delta), fields.0))
        };
        let (delta, rest) = split().expect("`new` has checked the records");
        put_number(signed(1 + number_bytes(delta) + number_bytes(new_offset.into()) + rest.len()), buffer);
        buffer.push(0);
        put_number(delta, buffer);
        put_number(new_offset.into(), buffer);
        buffer.extend_from_slice(rest);
    }

    /// Returns all records, in order.
    pub fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        (0..self.count()).map(move |offset| self.get(offset))
    }

    /// Returns the record at `offset` as consumers receive it. Its bytes share the batch's buffer.
    ///
    /// # Panics
    /// If `offset` is not below [`Self::count`].
    pub fn message(&self, offset: u32) -> Message {
        let (record, share) = (self.get(offset), |bytes: &[u8]| self.data.slice_ref(bytes));
        let mut message = Message {
            payload: record.value.map(share).unwrap_or_default(),
            null_payload: record.value.is_none(),
            timestamp: record.timestamp_ms.map(timestamp::from_ms),
            ..Message::default()
        };
        match record.key.and_then(text) {
            Some(key) if !key.is_empty() => message.key = key.to_owned(),
            _ => message.binary_key = record.key.map(share),
        }
        let (mut is_map, mut previous) = (true, None);
        for (name, value) in record.headers() {
            let value = value.and_then(text);
            is_map &= value.is_some() && previous < Some(name);
            previous = Some(name);
            match value {
                Some(value) => message.attributes.insert(name.to_owned(), value.to_owned()),
                None => message.attributes.remove(name),
            };
        }
        if !is_map {
            let headers = record.headers();
            message.headers = headers
                .map(|(name, value)| Header { name: name.to_owned(), value: value.map(share) })
                .collect();
        }
        message
    }
}

impl<'a> Record<'a> {
    /// Returns the names and values of the headers, in order.
    pub fn headers(&self) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> + use<'a> {
        let mut reader = Reader(self.headers);
        (0..self.header_count).map_while(move |_| reader.header())
    }

    /// Returns the value that `Message.attributes` has for `name`: that of the last such header, if it is UTF-8.
    pub fn attribute(&self, name: &str) -> Option<&'a str> {
        self.headers().filter(|(other, _)| *other == name).last()?.1.and_then(text)
    }

    /// Returns the size in bytes of the key, the value, and the names and values of the headers.
    pub fn size(&self) -> usize {
        let headers: usize = self.headers().map(|(name, value)| name.len() + length(value)).sum();
        length(self.key) + length(self.value) + headers
    }
}

/// The unread part of some records. Each method returns `None` if the input is malformed.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    fn record(&mut self, base_timestamp: Option<i64>) -> Option<Record<'a>> {
        let mut fields = Reader(self.bytes()??.get(1..)?);
        let (delta, offset) = (fields.long()?, fields.int()?);
        let (key, value, header_count) = (fields.bytes()?, fields.bytes()?, fields.int()?);
        let timestamp_ms = base_timestamp.and_then(|base| u64::try_from(base.checked_add(delta)?).ok());
        let timestamp_ms = timestamp_ms.filter(|ms| *ms <= PEER_NUMBER_MAX);
        Some(Record {
            key,
            value,
            timestamp_ms,
            timestamp_delta: delta,
            offset,
            header_count,
            headers: fields.0,
        })
    }

    fn header(&mut self) -> Option<(&'a str, Option<&'a [u8]>)> {
        Some((text(self.bytes()??)?, self.bytes()?))
    }

    /// The inner `None` is null.
    #[inline]
    fn bytes(&mut self) -> Option<Option<&'a [u8]>> {
        let length = self.int()?;
        if length == NULL {
            return Some(None);
        }
        let (bytes, rest) = self.0.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(Some(bytes))
    }

    #[inline]
    fn int(&mut self) -> Option<i64> {
        let before = self.0.len();
        let number = self.long()?;
        (before - self.0.len() <= INT_BYTES_MAX).then_some(number)
    }

    /// Nearly all numbers have one or two bytes, and are read without a call.
    #[inline]
    fn long(&mut self) -> Option<i64> {
        let data: &'a [u8] = self.0;
        let (zigzag, rest) = match data {
            [low @ 0..=0x7f, rest @ ..] => (u64::from(*low), rest),
            [low, high @ 0..=0x7f, rest @ ..] => (u64::from(*low & 0x7f) | (u64::from(*high) << 7), rest),
            _ => split_varint(data)?,
        };
        self.0 = rest;
        Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }
}

/// Returns the varint at the start of `data`, and the bytes after it.
#[cold]
#[inline(never)]
fn split_varint(mut data: &[u8]) -> Option<(u64, &[u8])> {
    let number = decode_varint(&mut data).ok()?;
    Some((number, data))
}

/// Returns the timestamp of `message` in milliseconds since the Unix epoch, or [`NO_TIMESTAMP`].
pub(super) fn timestamp_of(message: &Message) -> i64 {
    message.timestamp.as_ref().and_then(timestamp::to_ms).map_or(NO_TIMESTAMP, u64::cast_signed)
}

/// Returns the number of bytes that [`write()`] appends.
pub(super) fn encoded_bytes(message: &Message, offset: i64, base_timestamp: i64) -> usize {
    let (bytes, _) = measure(message, offset, timestamp_of(message) - base_timestamp);
    number_bytes(signed(bytes)) + bytes
}

/// Appends the record of `message` to `buffer`.
pub(super) fn write(message: &Message, offset: i64, base_timestamp: i64, buffer: &mut Vec<u8>) {
    let delta = timestamp_of(message) - base_timestamp;
    let (bytes, header_count) = measure(message, offset, delta);
    put_number(signed(bytes), buffer);
    buffer.push(0);
    put_number(delta, buffer);
    put_number(offset, buffer);
    put_field(message.key_bytes(), buffer);
    put_field(value_of(message), buffer);
    put_number(header_count, buffer);
    for (name, value) in message.all_headers() {
        put_field(Some(name.as_bytes()), buffer);
        put_field(value, buffer);
    }
}

/// Returns the size of a record without its length field, and the number of its headers.
fn measure(message: &Message, offset: i64, timestamp_delta: i64) -> (usize, i64) {
    let mut bytes = 1 + number_bytes(timestamp_delta) + number_bytes(offset);
    bytes += field_bytes(message.key_bytes()) + field_bytes(value_of(message));
    let mut header_count = 0;
    for (name, value) in message.all_headers() {
        header_count += 1;
        bytes += field_bytes(Some(name.as_bytes())) + field_bytes(value);
    }
    (bytes + number_bytes(header_count), header_count)
}

fn value_of(message: &Message) -> Option<&[u8]> {
    (!message.null_payload).then_some(&message.payload[..])
}

/// Returns the records in `data` with U+FFFD in place of the invalid UTF-8 in their header names, or `None` if their
/// structure is wrong.
pub(super) fn with_valid_header_names(data: &[u8]) -> Option<Vec<u8>> {
    let (mut reader, mut records, mut fields) = (Reader(data), Vec::new(), Vec::new());
    while !reader.0.is_empty() {
        let original = Reader(reader.0).bytes()??;
        let mut headers = Reader(reader.record(None)?.headers);
        fields.clear();
        fields.extend_from_slice(&original[..original.len() - headers.0.len()]);
        while !headers.0.is_empty() {
            put_field(Some(String::from_utf8_lossy(headers.bytes()??).as_bytes()), &mut fields);
            put_field(headers.bytes()?, &mut fields);
        }
        put_field(Some(fields.as_slice()), &mut records);
    }
    Some(records)
}

fn put_field(field: Option<&[u8]>, buffer: &mut Vec<u8>) {
    put_number(field.map_or(NULL, |bytes| signed(bytes.len())), buffer);
    buffer.extend_from_slice(field.unwrap_or_default());
}

fn field_bytes(field: Option<&[u8]>) -> usize {
    number_bytes(signed(length(field))) + length(field)
}

fn put_number(number: i64, buffer: &mut Vec<u8>) {
    encode_varint(zigzag(number), buffer);
}

fn number_bytes(number: i64) -> usize {
    encoded_len_varint(zigzag(number))
}

fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn signed(length: usize) -> i64 {
    (length as u64).cast_signed()
}

fn length(field: Option<&[u8]>) -> usize {
    field.map_or(0, <[u8]>::len)
}

fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok()
}
