//! Building blocks of keys and values.

use std::ops::Deref;

use bytes::Bytes;
use serde::Serialize;
use trunkline_types::Incarnation;

/// The store-local number of a large payload: the incarnation counter in the high 32 bits, and a counter
/// within that incarnation in the low 32 bits. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PayloadNo(pub(crate) u64);

impl PayloadNo {
    pub(crate) fn new(incarnation: Incarnation, counter: u32) -> Self {
        Self(u64::from(incarnation.counter) << 32 | u64::from(counter))
    }
}

/// The size of the longest [`Fields`].
const FIELDS_BYTES_MAX: usize = 48;

/// A short key or value that is built without an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fields {
    /// Padded with zeros.
    bytes: [u8; FIELDS_BYTES_MAX],
    size: usize,
}

impl Fields {
    pub(super) const EMPTY: Self = Self { bytes: [0; FIELDS_BYTES_MAX], size: 0 };

    /// Encodes `row` as [`super::encode`] does.
    pub(super) fn encode(row: &impl Serialize) -> Self {
        let mut bytes = [0; FIELDS_BYTES_MAX];
        let size = postcard::to_slice(row, &mut bytes).expect("the row is short").len();
        Self { bytes, size }
    }

    #[inline]
    pub(super) fn with(mut self, field: &[u8]) -> Self {
        self.bytes[self.size..self.size + field.len()].copy_from_slice(field);
        self.size += field.len();
        self
    }

    #[inline]
    pub(super) fn with_u32(self, field: u32) -> Self {
        self.with(&field.to_be_bytes())
    }

    #[inline]
    pub(super) fn with_u64(self, field: u64) -> Self {
        self.with(&field.to_be_bytes())
    }
}

impl Deref for Fields {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.size]
    }
}

impl From<Fields> for Bytes {
    fn from(fields: Fields) -> Self {
        Self::copy_from_slice(&fields)
    }
}

/// The highest valid sequence, message ID or count. A higher one means that the row is corrupt.
pub(super) const NUMBER_MAX: u64 = 1 << 56;
/// A cursor that reads big-endian fields from a byte slice.
pub(super) struct FieldReader<'a>(pub(super) &'a [u8]);

impl FieldReader<'_> {
    pub(super) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(super) fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_be_bytes)
    }

    /// Reads a sequence, a message ID or a count.
    pub(super) fn number(&mut self) -> Option<u64> {
        self.u64().filter(|number| *number <= NUMBER_MAX)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }
}
