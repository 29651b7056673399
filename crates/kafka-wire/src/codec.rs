//! The encoding of fields. Numbers are big-endian. In a *flexible* version (KIP-482), lengths are varints, and each
//! structure ends with tagged fields. Unknown tags are skipped.

use std::ops::RangeBounds;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use thiserror::Error;

/// The most memory that one decoded array element takes, without its strings and arrays.
pub const ENTRY_BYTES_MAX: usize = 192;
/// Smaller byte strings are copied, because a separate write would cost more.
const SHARED_BYTES_MIN: usize = 4 << 10;
/// The longest string, also in a flexible version.
const STRING_BYTES_MAX: usize = i16::MAX as usize;

/// The reason why bytes are not a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The bytes do not follow the format. Holds the part that is wrong.
    #[error("malformed message: invalid {0}")]
    Malformed(&'static str),
    /// The arrays of the message together have more elements than the caller allows.
    #[error("the message has too many array elements")]
    TooManyEntries,
}

const TRUNCATED: DecodeError = DecodeError::Malformed("size");

/// A value with an encoding in Kafka's protocol.
pub trait Field: Sized {
    /// Decodes the next value.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;

    /// Appends the value.
    fn write(&self, writer: &mut Writer);
}

/// The rules for one version of an API. The default applies to the start of every header.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Format {
    pub(crate) version: i16,
    pub(crate) is_flexible: bool,
    pub(crate) has_topic_ids: bool,
}

/// The unread part of a message.
#[derive(Debug)]
pub struct Reader {
    pub(crate) bytes: Bytes,
    pub(crate) format: Format,
    pub(crate) entries_left: usize,
}

impl Reader {
    fn take(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.bytes.len() { Err(TRUNCATED) } else { Ok(self.bytes.split_to(length)) }
    }

    fn varint(&mut self) -> Result<usize, DecodeError> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.bytes.try_get_u8().map_err(|_| TRUNCATED)?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::Malformed("varint"))
    }

    /// Reads a length, which has the type `N` unless the version is flexible. `None` is null.
    fn length<N: Field + Into<i32>>(&mut self) -> Result<Option<usize>, DecodeError> {
        if self.format.is_flexible {
            return Ok(self.varint()?.checked_sub(1));
        }
        let length: i32 = N::read(self)?.into();
        Ok(usize::try_from(length).ok())
    }

    /// Calls `read` with the tag and the bytes of each tagged field.
    pub(crate) fn tags(
        &mut self,
        mut read: impl FnMut(usize, &mut Self) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        if self.format.is_flexible {
            for _ in 0..self.varint()? {
                let (tag, length) = (self.varint()?, self.varint()?);
                let field = self.take(length)?;
                let rest = std::mem::replace(&mut self.bytes, field);
                read(tag, self)?;
                self.bytes = rest;
            }
        }
        Ok(())
    }

    pub(crate) fn skip_tags(&mut self) -> Result<(), DecodeError> {
        self.tags(|_, _| Ok(()))
    }
}

/// A message that is being encoded. It shares large byte strings instead of copying them.
#[derive(Debug, Default)]
pub struct Writer {
    chunks: Vec<Bytes>,
    tail: BytesMut,
    pub(crate) format: Format,
}

impl Writer {
    fn varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.tail.put_u8(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.tail.put_u8(value.to_le_bytes()[0]);
    }

    /// The reverse of [`Reader::length`].
    fn length<N: Field + TryFrom<usize> + From<i8>>(&mut self, length: Option<usize>) {
        match length {
            _ if self.format.is_flexible => self.varint(length.map_or(0, |length| length + 1)),
            None => N::from(-1).write(self),
            Some(length) => N::try_from(length).ok().expect("a message is smaller than 2 GiB").write(self),
        }
    }

    fn string(&mut self, text: Option<&str>) {
        let text = text.map(|text| &text[..text.floor_char_boundary(STRING_BYTES_MAX)]);
        self.length::<i16>(text.map(str::len));
        self.tail.put_slice(text.unwrap_or_default().as_bytes());
    }

    fn bytes(&mut self, parts: &[Bytes]) {
        self.length::<i32>(Some(parts.iter().map(Bytes::len).sum()));
        for part in parts {
            if part.len() < SHARED_BYTES_MIN {
                self.tail.put_slice(part);
            } else {
                self.chunks.extend([self.tail.split().freeze(), part.clone()]);
            }
        }
    }

    fn array<T: Field>(&mut self, items: Option<&[T]>) {
        self.length::<i32>(items.map(<[T]>::len));
        for item in items.unwrap_or_default() {
            item.write(self);
        }
    }

    /// Encodes a field for [`Self::tags`], unless it has its default.
    pub(crate) fn tagged<T: Field + PartialEq>(
        &self,
        tag: usize,
        value: &T,
        default: &T,
    ) -> Option<(usize, Vec<u8>)> {
        (value != default).then(|| {
            let mut field = Self { format: self.format, ..Self::default() };
            value.write(&mut field);
            (tag, field.finish()[1..].concat())
        })
    }

    /// Ends a structure with `fields`, whose tags must ascend.
    pub(crate) fn tags(&mut self, fields: &[Option<(usize, Vec<u8>)>]) {
        if self.format.is_flexible {
            self.varint(fields.iter().flatten().count());
            for (tag, bytes) in fields.iter().flatten() {
                self.varint(*tag);
                self.varint(bytes.len());
                self.tail.put_slice(bytes);
            }
        }
    }

    /// Returns the chunks of the frame, of which the first is its size. None is empty.
    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        self.chunks.push(self.tail.freeze());
        self.chunks.retain(|chunk| !chunk.is_empty());
        let size = i32::try_from(self.chunks.iter().map(Bytes::len).sum::<usize>());
        let size = size.expect("a message is smaller than 2 GiB");
        self.chunks.insert(0, Bytes::copy_from_slice(&size.to_be_bytes()));
        self.chunks
    }
}

macro_rules! integers {
    ($($type:ty: $get:ident),*) => {$(
        impl Field for $type {
            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.bytes.$get().map_err(|_| TRUNCATED)
            }

            fn write(&self, writer: &mut Writer) {
                writer.tail.put_slice(&self.to_be_bytes());
            }
        }
    )*};
}

integers!(i8: try_get_i8, i16: try_get_i16, i32: try_get_i32, i64: try_get_i64, u128: try_get_u128);

/// The ID of a topic (KIP-516). 0 means "none".
pub type Uuid = u128;

impl Field for bool {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(i8::read(reader)? != 0)
    }

    fn write(&self, writer: &mut Writer) {
        i8::from(*self).write(writer);
    }
}

/// As in Kafka, invalid UTF-8 is read as U+FFFD.
impl Field for Option<String> {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let Some(length) = reader.length::<i16>()? else { return Ok(None) };
        if length > STRING_BYTES_MAX {
            return Err(DecodeError::Malformed("string"));
        }
        let mut text = String::from_utf8_lossy(&reader.take(length)?).into_owned();
        text.truncate(text.floor_char_boundary(STRING_BYTES_MAX));
        Ok(Some(text))
    }

    fn write(&self, writer: &mut Writer) {
        writer.string(self.as_deref());
    }
}

/// Null is read as empty, here and for arrays and bytes.
impl Field for String {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(<Option<Self> as Field>::read(reader)?.unwrap_or_default())
    }

    fn write(&self, writer: &mut Writer) {
        writer.string(Some(self.as_str()));
    }
}

impl Field for Bytes {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let length = reader.length::<i32>()?;
        reader.take(length.unwrap_or(0))
    }

    fn write(&self, writer: &mut Writer) {
        writer.bytes(std::slice::from_ref(self));
    }
}

impl<T: Field> Field for Option<Vec<T>> {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        const { assert!(size_of::<T>() <= ENTRY_BYTES_MAX) };
        let Some(count) = reader.length::<i32>()? else { return Ok(None) };
        if count > reader.bytes.len() {
            return Err(TRUNCATED);
        }
        reader.entries_left = reader.entries_left.checked_sub(count).ok_or(DecodeError::TooManyEntries)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(T::read(reader)?);
        }
        Ok(Some(items))
    }

    fn write(&self, writer: &mut Writer) {
        writer.array(self.as_deref());
    }
}

impl<T: Field> Field for Vec<T> {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(<Option<Self> as Field>::read(reader)?.unwrap_or_default())
    }

    fn write(&self, writer: &mut Writer) {
        writer.array(Some(self.as_slice()));
    }
}

/// Record batches, as chunks that are sent one after the other. It is decoded as one chunk, or none if it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(pub Vec<Bytes>);

impl Field for Records {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let bytes = <Bytes as Field>::read(reader)?;
        Ok(Self(if bytes.is_empty() { Vec::new() } else { vec![bytes] }))
    }

    fn write(&self, writer: &mut Writer) {
        writer.bytes(&self.0);
    }
}

/// A topic, and an entry for some of its partitions. Most requests and responses have a list of these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topic<P> {
    /// The name of the topic. It is not sent in a version that has the ID.
    pub name: String,
    /// The ID of the topic, in the versions that [have it](crate::ApiKey::has_topic_ids).
    pub id: Uuid,
    /// The entries.
    pub partitions: Vec<P>,
}

impl<P> Topic<P> {
    /// Returns a topic without an ID.
    pub fn new(name: impl Into<String>, partitions: Vec<P>) -> Self {
        Self { name: name.into(), id: 0, partitions }
    }

    /// Replaces each entry with the result of `convert`, which also receives the topic's name.
    pub fn map<R>(self, mut convert: impl FnMut(&str, P) -> R) -> Topic<R> {
        let Self { name, id, partitions } = self;
        let partitions = partitions.into_iter().map(|entry| convert(&name, entry)).collect();
        Topic { name, id, partitions }
    }
}

impl<P: Field> Field for Topic<P> {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (name, id) = if reader.format.has_topic_ids {
            (String::new(), Uuid::read(reader)?)
        } else {
            (String::read(reader)?, 0)
        };
        let topic = Self { name, id, partitions: Field::read(reader)? };
        reader.skip_tags().map(|()| topic)
    }

    fn write(&self, writer: &mut Writer) {
        if writer.format.has_topic_ids {
            Field::write(&self.id, writer);
        } else {
            Field::write(&self.name, writer);
        }
        Field::write(&self.partitions, writer);
        writer.tags(&[]);
    }
}

pub(crate) fn is_in(version: i16, versions: impl RangeBounds<i16>) -> bool {
    versions.contains(&version)
}

/// Expands to the first of its arguments.
macro_rules! first {
    ($first:expr $(, $rest:expr)*) => {
        $first
    };
}

/// Defines structures and their encoding. A field is `name: Type [versions] = default`. Without a range, it is in all
/// versions that we serve. In the other versions, it is not sent, and is read as its default.
///
/// Tagged fields follow a semicolon, as `tag => name: Type = default`.
macro_rules! structures {
    ($($(#[$doc:meta])* $name:ident $(<$item:ident>)? {
        $($field:ident: $type:ty $([$versions:expr])? $(= $default:expr)?),* $(,)?
        $(; $($tag:literal => $tagged:ident: $tagged_type:ty $(= $absent:expr)?,)+)?
    })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "Kafka's protocol guide describes the fields")]
        pub struct $name $(<$item>)? {
            $(pub $field: $type,)*
            $($(pub $tagged: $tagged_type,)+)?
        }

        impl $(<$item>)? Default for $name $(<$item>)? {
            fn default() -> Self {
                Self {
                    $($field: $crate::codec::first!($($default,)? Default::default()),)*
                    $($($tagged: $crate::codec::first!($($absent,)? Default::default()),)+)?
                }
            }
        }

        impl $(<$item: $crate::codec::Field>)? $crate::codec::Field for $name $(<$item>)? {
            fn read(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::DecodeError> {
                let mut value = Self::default();
                $(if $crate::codec::is_in(reader.format.version, $crate::codec::first!($($versions,)? ..)) {
                    value.$field = $crate::codec::Field::read(reader)?;
                })*
                reader.tags(|_tag, _field| {
                    $($(if _tag == $tag {
                        value.$tagged = $crate::codec::Field::read(_field)?;
                    })+)?
                    Ok(())
                })?;
                Ok(value)
            }

            fn write(&self, writer: &mut $crate::codec::Writer) {
                $(if $crate::codec::is_in(writer.format.version, $crate::codec::first!($($versions,)? ..)) {
                    $crate::codec::Field::write(&self.$field, writer);
                })*
                writer.tags(&[$($(
                    writer.tagged($tag, &self.$tagged, &$crate::codec::first!($($absent,)? Default::default())),
                )+)?]);
            }
        }
    )*};
}

pub(crate) use {first, structures};
