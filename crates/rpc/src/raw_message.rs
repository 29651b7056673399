//! An encoded message as a list of pieces, in which large fields are referenced and not copied.
//!
//! A slice keeps its whole buffer allocated, so the origin of a message decides what its decoded fields refer to:
//!
//! | origin | a decoded `bytes` field |
//! |---|---|
//! | [`RawMessage::encode`] | is the sender's own `Bytes`, if it has at least [`SHARED_BYTES_MIN`]. |
//! | [`RawMessage::push_received`] | is a copy. With at least [`SHARED_BYTES_MIN`], it has a buffer of exactly its size. |
//! | one `Bytes` | is a slice of it. |
//! | a sender that has moved its message | is the sender's own `Bytes`, whatever its size. |

use std::any::{Any, TypeId};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::{fmt, iter, mem};

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::{DecodeError, Message};

/// The size from which a field is referenced. Smaller pieces would need more system calls than their copies cost, because
/// h2 writes at most 16 pieces at once.
pub const SHARED_BYTES_MIN: usize = 4 << 10;
/// The sizes of the blocks into which the small fields of a large message are encoded. Each is twice as large as the last.
const BLOCK_BYTES_MIN: usize = 1 << 10;
const BLOCK_BYTES_MAX: usize = 128 << 10;
/// The same for the blocks that the small fields of a received message are copied to.
const FIELD_BLOCK_BYTES_MIN: usize = 256;
const FIELD_BLOCK_BYTES_MAX: usize = 16 << 10;
/// Referenced fields that follow each other within this distance in memory count as slices of one buffer.
const GAP_BYTES_MAX: usize = 1 << 10;

/// The bytes of an encoded message, which need not be contiguous. A clone shares them.
///
/// Between two nodes of one process, it can instead hold the typed message, which cannot be read as a [`Buf`].
#[derive(Clone, Default)]
pub struct RawMessage {
    /// Empty only if the message is.
    first: Bytes,
    /// None of these is empty.
    rest: VecDeque<Bytes>,
    rest_bytes: usize,
    /// Whether the pieces are slices of a connection's read buffers.
    is_received: bool,
    shared_buffers: u32,
    guard: Option<Arc<dyn Any + Send + Sync>>,
    /// If this is set, there are no pieces, and `rest_bytes` is the size that they would have.
    typed: Option<Arc<dyn TypedMessage>>,
}

/// A message of any type.
trait TypedMessage: Send + Sync {
    fn to_raw(&self) -> RawMessage;

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;

    fn message_type(&self) -> TypeId;
}

impl<M: Message + 'static> TypedMessage for M {
    fn to_raw(&self) -> RawMessage {
        RawMessage::encode(self)
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }

    fn message_type(&self) -> TypeId {
        TypeId::of::<M>()
    }
}

impl RawMessage {
    /// Encodes `message`. Its large `Bytes` fields are referenced.
    pub fn encode(message: &impl Message) -> Self {
        let bytes = message.encoded_len();
        let mut writer = MessageWriter { bytes_max: Some(bytes), ..MessageWriter::default() };
        writer.reserve(if bytes < SHARED_BYTES_MIN { bytes } else { BLOCK_BYTES_MIN });
        message.encode_raw(&mut writer);
        writer.finish()
    }

    /// Wraps `message` without encoding it, for a receiver in the same process.
    pub(crate) fn typed<M: Message + 'static>(message: M) -> Self {
        Self { rest_bytes: message.encoded_len(), typed: Some(Arc::new(message)), ..Self::default() }
    }

    /// Like [`Self::decode`], but moves a [typed](Self::typed) `M` out, unless a clone shares it.
    pub(crate) fn into_message<M: Message + Default + 'static>(mut self) -> Result<M, DecodeError> {
        let Some(typed) = self.typed.take_if(|typed| typed.message_type() == TypeId::of::<M>()) else {
            return self.decode();
        };
        let Ok(message) = typed.into_any().downcast::<M>() else { unreachable!("the type was checked") };
        Arc::try_unwrap(message).or_else(|shared| Self::encode(&*shared).decode())
    }

    /// Encodes the message if it is typed.
    fn into_encoded(self) -> Self {
        match self.typed {
            Some(typed) => Self { guard: self.guard, ..typed.to_raw() },
            None => self,
        }
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// If the bytes are not a valid `M`.
    pub fn decode<M: Message + Default>(self) -> Result<M, DecodeError> {
        M::decode(FieldReader { message: self.into_encoded(), block: BytesMut::new(), block_bytes: 0 })
    }

    /// Returns the size in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.first.len() + self.rest_bytes
    }

    /// Returns whether the size is zero.
    pub fn is_empty(&self) -> bool {
        self.first.is_empty() && self.rest_bytes == 0
    }

    /// Appends a slice of a connection's read buffer. Decode the message soon, because it keeps that buffer allocated.
    pub fn push_received(&mut self, piece: Bytes) {
        self.is_received = true;
        self.push(piece);
    }

    /// Returns the message in one buffer, which keeps what it is [holding](Self::holding).
    pub fn into_bytes(self) -> Bytes {
        let mut message = self.into_encoded();
        let is_whole = message.rest.is_empty() && !message.is_received;
        let bytes = if is_whole { mem::take(&mut message.first) } else { message.copy(message.len()) };
        match message.guard {
            Some(guard) => counted(bytes, guard),
            None => bytes,
        }
    }

    /// Attaches `reservation`, which is dropped with the message and its clones.
    #[must_use]
    pub fn holding(mut self, reservation: impl Send + Sync + 'static) -> Self {
        self.guard = Some(Arc::new((self.guard.take(), reservation)));
        self
    }

    /// Returns whether the message is [holding](Self::holding) a reservation.
    pub fn is_counted(&self) -> bool {
        self.guard.is_some()
    }

    /// Returns the number of buffers that the referenced fields keep allocated, as far as their addresses show.
    pub(crate) fn shared_buffers(&self) -> usize {
        self.shared_buffers as usize
    }

    fn push(&mut self, piece: Bytes) {
        if piece.is_empty() {
            return;
        }
        if self.first.is_empty() {
            self.first = piece;
        } else {
            self.rest_bytes += piece.len();
            self.rest.push_back(piece);
        }
    }

    /// Removes and returns the first piece.
    fn pop(&mut self) -> Bytes {
        let next = self.rest.pop_front().unwrap_or_default();
        self.rest_bytes -= next.len();
        mem::replace(&mut self.first, next)
    }

    /// Moves the first `count` bytes into a buffer of exactly that size.
    fn copy(&mut self, count: usize) -> Bytes {
        let mut bytes = Vec::<u8>::with_capacity(count);
        bytes.put(Buf::take(self, count));
        bytes.into()
    }

    fn advance_over_pieces(&mut self, mut count: usize) {
        assert!(self.typed.is_none(), "a typed message has no bytes");
        assert!(count <= self.len(), "cannot advance past the end of a message");
        while !self.is_empty() && count >= self.first.len() {
            count -= self.pop().len();
        }
        self.first.advance(count);
    }
}

impl From<Bytes> for RawMessage {
    fn from(bytes: Bytes) -> Self {
        Self { first: bytes, ..Self::default() }
    }
}

impl From<Vec<u8>> for RawMessage {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl fmt::Debug for RawMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RawMessage({} bytes)", self.len())
    }
}

impl Buf for RawMessage {
    #[inline]
    fn remaining(&self) -> usize {
        self.len()
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        &self.first
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        if count < self.first.len() {
            self.first.advance(count);
        } else {
            self.advance_over_pieces(count);
        }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let pieces = iter::once(&self.first).chain(&self.rest).filter(|piece| !piece.is_empty());
        let mut count = 0;
        for (slice, piece) in slices.iter_mut().zip(pieces) {
            *slice = IoSlice::new(piece);
            count += 1;
        }
        count
    }

    #[inline]
    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        if count < self.first.len() {
            return self.first.split_to(count);
        }
        assert!(count <= self.len(), "cannot read past the end of a message");
        if count == self.first.len() { self.pop() } else { self.copy(count) }
    }
}

/// Returns `bytes` with `reservation` attached, which is dropped with the last slice of them.
pub fn counted(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    struct Counted<R>(Bytes, R);

    impl<R> AsRef<[u8]> for Counted<R> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Counted(bytes, reservation))
}

/// Builds a [`RawMessage`]. [`BufMut::put`] references large `Bytes`. Everything else is copied, and only once.
#[derive(Debug, Default)]
pub struct MessageWriter {
    /// The finished pieces.
    message: RawMessage,
    /// The bytes that follow them.
    block: BytesMut,
    /// The size with which `block` was allocated.
    block_bytes: usize,
    /// The final size, if it is known.
    bytes_max: Option<usize>,
    /// The address at which the latest referenced field ends.
    shared_end: usize,
}

impl MessageWriter {
    /// Returns the number of bytes written.
    pub fn written(&self) -> usize {
        self.message.len() + self.block.len()
    }

    /// Makes room to copy `bytes` into one piece.
    #[inline]
    pub fn reserve(&mut self, bytes: usize) {
        if self.block.capacity() - self.block.len() < bytes {
            self.start_block(bytes);
        }
    }

    /// Appends `other`. Below [`SHARED_BYTES_MIN`], it is copied. Otherwise its pieces and its reservations are moved.
    pub fn append(&mut self, other: RawMessage) {
        let mut other = other.into_encoded();
        if other.len() < SHARED_BYTES_MIN {
            self.reserve(other.len());
            self.block.put(other);
            return;
        }
        self.end_piece();
        while !other.is_empty() {
            self.message.push(other.pop());
        }
        if let Some(guard) = other.guard {
            self.message = mem::take(&mut self.message).holding(guard);
        }
    }

    /// Returns the message.
    pub fn finish(mut self) -> RawMessage {
        self.message.push(self.block.freeze());
        self.message
    }

    fn start_block(&mut self, bytes_min: usize) {
        let left = self.bytes_max.map_or(usize::MAX, |max| max.saturating_sub(self.written()));
        self.block_bytes = (2 * self.block_bytes).min(BLOCK_BYTES_MAX).min(left).max(bytes_min);
        let full = mem::replace(&mut self.block, BytesMut::with_capacity(self.block_bytes));
        self.message.push(full.freeze());
    }

    fn end_piece(&mut self) {
        self.message.push(self.block.split().freeze());
    }

    fn share(&mut self, field: Bytes) {
        let start = field.as_ptr().addr();
        if !(self.shared_end..=self.shared_end + GAP_BYTES_MAX).contains(&start) {
            self.message.shared_buffers += 1;
        }
        self.shared_end = start + field.len();
        self.end_piece();
        self.message.push(field);
    }
}

// SAFETY: The three required methods forward to those of one `BytesMut`, and `chunk_mut` returns its spare capacity.
#[allow(unsafe_code, reason = "prost encodes only into a BufMut, which is an unsafe trait")]
unsafe impl BufMut for MessageWriter {
    fn remaining_mut(&self) -> usize {
        self.block.remaining_mut()
    }

    unsafe fn advance_mut(&mut self, count: usize) {
        // SAFETY: The caller has initialized `count` bytes of `chunk_mut`.
        unsafe { self.block.advance_mut(count) }
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.block.chunk_mut()
    }

    #[inline]
    fn put<T: Buf>(&mut self, mut source: T) {
        let bytes = source.remaining();
        if bytes >= SHARED_BYTES_MIN {
            self.share(source.copy_to_bytes(bytes));
        } else {
            self.reserve(bytes);
            self.block.put(source);
        }
    }

    #[inline]
    fn put_slice(&mut self, source: &[u8]) {
        self.reserve(source.len());
        self.block.extend_from_slice(source);
    }
}

/// Reads a message for prost, and copies the `bytes` fields of a received one out of the connection's read buffers.
struct FieldReader {
    message: RawMessage,
    /// The room for further small fields.
    block: BytesMut,
    block_bytes: usize,
}

impl Buf for FieldReader {
    #[inline]
    fn remaining(&self) -> usize {
        self.message.len()
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        self.message.chunk()
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.message.advance(count);
    }

    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        if !self.message.is_received {
            return self.message.copy_to_bytes(count);
        }
        if count == 0 || count >= SHARED_BYTES_MIN {
            return self.message.copy(count);
        }
        if self.block.capacity() < count {
            self.block_bytes = (2 * self.block_bytes).clamp(FIELD_BLOCK_BYTES_MIN, FIELD_BLOCK_BYTES_MAX);
            self.block = BytesMut::with_capacity(self.block_bytes.min(self.message.len()).max(count));
        }
        self.block.put(Buf::take(&mut self.message, count));
        self.block.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1;

    use super::*;

    fn request(payloads: impl IntoIterator<Item = Bytes>) -> v1::PushRequest {
        let messages = payloads.into_iter().map(|payload| v1::Message { payload, ..Default::default() });
        v1::PushRequest { topic: "orders".to_owned(), messages: messages.collect(), ..Default::default() }
    }

    fn mixed_sizes() -> v1::PushRequest {
        let sizes = [0, 1, 300, SHARED_BYTES_MIN - 1, SHARED_BYTES_MIN, 100, 200_000].repeat(40);
        request(sizes.into_iter().zip((0..=u8::MAX).cycle()).map(|(size, byte)| vec![byte; size].into()))
    }

    #[test]
    fn bytes_equal_those_of_a_contiguous_encoding() {
        for message in [v1::PushRequest::default(), request([Bytes::from_static(b"small")]), mixed_sizes()] {
            let encoded = RawMessage::encode(&message);
            assert_eq!(encoded.len(), message.encoded_len());
            assert!(encoded.clone().into_bytes() == message.encode_to_vec());
            assert!(encoded.decode::<v1::PushRequest>().unwrap() == message);
        }
    }

    #[test]
    fn only_large_fields_are_shared_within_a_process() {
        let sent = mixed_sizes();
        let decoded: v1::PushRequest = RawMessage::encode(&sent).decode().unwrap();
        for (sent, decoded) in sent.messages.iter().zip(&decoded.messages) {
            let is_shared = !sent.payload.is_empty() && sent.payload.as_ptr() == decoded.payload.as_ptr();
            assert_eq!(is_shared, sent.payload.len() >= SHARED_BYTES_MIN);
        }
    }

    #[test]
    fn typed_message_is_moved() {
        let sent = mixed_sizes();
        let (bytes, list) = (sent.encoded_len(), sent.messages.as_ptr());
        let typed = RawMessage::typed(sent);
        assert_eq!((typed.len(), typed.is_empty()), (bytes, false));
        let received: v1::PushRequest = typed.into_message().unwrap();
        assert_eq!(received.messages.as_ptr(), list);
    }

    #[test]
    fn typed_message_is_encoded_if_it_cannot_be_moved() {
        let sent = mixed_sizes();
        let typed = RawMessage::typed(sent.clone());
        assert!(typed.clone().into_message::<v1::PushRequest>().unwrap() == sent);
        assert!(typed.clone().into_bytes() == sent.encode_to_vec());
        let mut writer = MessageWriter::default();
        writer.append(typed);
        assert!(writer.finish().into_bytes() == sent.encode_to_vec());
        assert_eq!(RawMessage::typed(7_u32).into_message::<u64>().unwrap(), 7);
    }

    #[test]
    fn received_fields_keep_no_read_buffer() {
        let sent = mixed_sizes();
        for frame_bytes in [61, 65_536, usize::MAX] {
            let (buffer, mut received) = (Bytes::from(sent.encode_to_vec()), RawMessage::default());
            buffer.chunks(frame_bytes).for_each(|frame| received.push_received(buffer.slice_ref(frame)));
            let decoded: v1::PushRequest = received.decode().unwrap();
            assert!(decoded == sent && buffer.is_unique());
            for message in decoded.messages.into_iter().filter(|one| one.payload.len() >= SHARED_BYTES_MIN) {
                let buffer = message.payload.try_into_mut().unwrap();
                assert_eq!(buffer.capacity(), buffer.len());
            }
        }
    }

    #[test]
    fn adjacent_slices_count_as_one_buffer() {
        let batch = Bytes::from(vec![7; 100_000]);
        let slices = [0, 5_010, 10_020, 50_000].map(|start| batch.slice(start..start + 5_000));
        assert_eq!(RawMessage::encode(&request(slices)).shared_buffers(), 2);
    }

    #[test]
    fn reservation_lives_as_long_as_referenced_bytes() {
        let reservation = Arc::new(());
        let mut writer = MessageWriter::default();
        for size in [10, SHARED_BYTES_MIN, 20] {
            writer.append(RawMessage::from(vec![7; size]).holding(reservation.clone()));
        }
        let joined = writer.finish();
        assert_eq!(joined.chunks_vectored(&mut [IoSlice::new(&[]); 8]), 3);
        let bytes = joined.into_bytes();
        assert_eq!((bytes.len(), Arc::strong_count(&reservation)), (SHARED_BYTES_MIN + 30, 2));
        drop(bytes);
        assert_eq!(Arc::strong_count(&reservation), 1);
    }
}
