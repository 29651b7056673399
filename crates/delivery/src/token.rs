//! The signed tokens with which clients settle deliveries and expired ranges. Clients treat them as opaque
//! bytes, except for the selection that [`ack_token`] describes.
//!
//! The message IDs in a token are [packed](PartitionedId::pack), and all belong to one partition.

use std::fmt;
use std::hash::Hasher as _;
use std::num::NonZeroU64;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;
use thiserror::Error;
use trunkline_api::ack_token::{self, DELIVERY_FORMAT};
use trunkline_types::{ConsumerName, FencingToken, Generation, MessageId, PartitionedId, TopicId, hash64};

const EXPIRED_RANGE_FORMAT: u8 = 2;
/// The maximum length of an encoded ack token, in bytes. A token has a format byte, up to eight varints and a
/// selection.
pub const BYTES_MAX: usize = 64;

/// The [tag](trunkline_types::access::Principal::tag) of a client's principal.
pub type PrincipalTag = NonZeroU64;

/// The contents of an ack token. It is signed for a *run*: messages with consecutive IDs and the same attempt number
/// in one response. A client sends it back to settle the deliveries that it selects from that run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryToken {
    /// The [`subscription_check`] of the subscription, used to detect a token that is sent to the wrong one.
    pub check: u32,
    /// Distinguishes subscriptions that were created under the same name.
    pub instance: u64,
    /// The number of seeks that the subscription had when the token was issued. A later seek invalidates the token.
    pub generation: Generation,
    /// The fencing token of the dispatcher that made the delivery.
    pub fencing_token: FencingToken,
    /// The first message ID of the run. See [`Self::ids`] for the selected ones.
    pub id: MessageId,
    /// The number of messages in the run.
    pub count: u16,
    /// The attempt number within that dispatcher, from 1.
    pub attempt: u32,
    /// Set by [`TokenKey::sign_delivery`].
    pub signature: u64,
    /// The start and the exclusive end of the selected messages, as offsets in the run. It is not signed.
    #[serde(skip)]
    pub selection: (u16, u16),
}

/// One delivery attempt of one message, which a [`DeliveryToken`] selects. `id` is the merged ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivery {
    pub(crate) id: MessageId,
    pub(crate) fencing_token: FencingToken,
    pub(crate) attempt: u32,
}

/// The ack token for a range of message IDs that will never be delivered, for example because retention removed
/// them.
///
/// A client must acknowledge such a range, so that it cannot miss messages without noticing. Until then, the
/// dispatcher keeps reporting the range. The token stays valid when another pop server becomes the dispatcher, but
/// a seek invalidates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredRangeToken {
    /// The [`subscription_check`] of the subscription.
    pub check: u32,
    /// Distinguishes subscriptions that were created under the same name.
    pub instance: u64,
    /// The number of seeks that the subscription had when the token was issued.
    pub generation: Generation,
    /// The first expired ID.
    pub from: MessageId,
    /// The end of the range, exclusive.
    pub to: MessageId,
    /// Set by [`TokenKey::sign_range`].
    pub signature: u64,
}

/// The secret 128-bit key that signs the ack tokens of one subscription, using SipHash-2-4.
///
/// The signature prevents a client from acknowledging a message with an invented or edited token. It also lets a
/// new dispatcher verify tokens that an earlier dispatcher issued.
///
/// The position group stores it as the subscription's [`TokenSecret`](trunkline_position::TokenSecret).
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenKey(pub u64, pub u64);

impl TokenKey {
    /// Returns `token` with its `signature` field set to the signature of its other fields, except `selection`.
    pub fn sign_delivery(self, token: DeliveryToken) -> DeliveryToken {
        self.sign_delivery_for(token, None)
    }

    /// Like [`Self::sign_delivery`], but the signature also covers `principal`, if there is one.
    pub fn sign_delivery_for(self, token: DeliveryToken, principal: Option<PrincipalTag>) -> DeliveryToken {
        let DeliveryToken {
            check,
            instance,
            generation,
            fencing_token: dispatcher,
            id,
            count,
            attempt,
            signature: _,
            selection: _,
        } = token;
        let fields = [
            DELIVERY_FORMAT.into(),
            check.into(),
            instance,
            generation.0,
            dispatcher.0,
            id.0,
            count.into(),
            attempt.into(),
        ];
        DeliveryToken { signature: self.signature(&fields, principal), ..token }
    }

    /// Returns `token` with its `signature` field set to the signature of all its other fields.
    pub fn sign_range(self, token: ExpiredRangeToken) -> ExpiredRangeToken {
        self.sign_range_for(token, None)
    }

    /// Like [`Self::sign_range`], but the signature also covers `principal`, if there is one.
    pub fn sign_range_for(
        self,
        token: ExpiredRangeToken,
        principal: Option<PrincipalTag>,
    ) -> ExpiredRangeToken {
        let ExpiredRangeToken { check, instance, generation, from, to, signature: _ } = token;
        let fields = [EXPIRED_RANGE_FORMAT.into(), check.into(), instance, generation.0, from.0, to.0];
        ExpiredRangeToken { signature: self.signature(&fields, principal), ..token }
    }

    /// Returns a function that converts a token that `principal` has presented to the form that a dispatcher issues and
    /// verifies, which has no principal. The function returns whether the token was signed for `principal`. If not, the
    /// converted token is invalid. Successive tokens of one run share the work.
    pub fn unbinder(self, principal: PrincipalTag) -> impl FnMut(&mut Token) -> bool {
        // The previous delivery token, whether it was signed for the principal, and its signature without one.
        let mut previous: Option<(DeliveryToken, bool, u64)> = None;
        move |token| {
            let (is_own, signature, valid) = match token {
                Token::Delivery(token) => {
                    let known = previous.filter(|(other, ..)| other.has_same_run(token));
                    let (_, is_own, valid) = *previous.insert(known.unwrap_or_else(|| {
                        let is_own = self.sign_delivery_for(*token, Some(principal)) == *token;
                        (*token, is_own, self.sign_delivery(*token).signature)
                    }));
                    (is_own, &mut token.signature, valid)
                }
                Token::ExpiredRange(token) => {
                    let is_own = self.sign_range_for(*token, Some(principal)) == *token;
                    let valid = self.sign_range(*token).signature;
                    (is_own, &mut token.signature, valid)
                }
            };
            *signature = if is_own { valid } else { !valid };
            is_own
        }
    }

    /// The first field is the format, which determines the number of fields. A principal therefore cannot be
    /// mistaken for a field.
    fn signature(self, fields: &[u64], principal: Option<PrincipalTag>) -> u64 {
        let mut hasher = SipHasher24::new_with_keys(self.0, self.1);
        let words = fields.iter().copied().chain(principal.map(PrincipalTag::get));
        words.for_each(|word| hasher.write(&word.to_le_bytes()));
        hasher.finish()
    }
}

/// Keeps the secret out of logs.
impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey")
    }
}

/// Issues and verifies the tokens of one dispatcher.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenSigner {
    pub(crate) key: TokenKey,
    pub(crate) check: u32,
    pub(crate) instance: u64,
    pub(crate) generation: Generation,
    pub(crate) fencing_token: FencingToken,
}

impl TokenSigner {
    /// Returns the token of a run of one message, without a signature.
    pub(crate) fn unsigned(&self, id: MessageId, attempt: u32) -> DeliveryToken {
        let Self { check, instance, generation, fencing_token, .. } = *self;
        DeliveryToken {
            check,
            instance,
            generation,
            fencing_token,
            id,
            count: 1,
            attempt,
            signature: 0,
            selection: (0, 1),
        }
    }

    pub(crate) fn expired_range(
        &self,
        Range { start: from, end: to }: Range<MessageId>,
    ) -> ExpiredRangeToken {
        let Self { key, check, instance, generation, .. } = *self;
        key.sign_range(ExpiredRangeToken { check, instance, generation, from, to, signature: 0 })
    }

    /// Returns whether a dispatcher of this subscription and generation issued the token. Ignores its selection.
    pub(crate) fn verify_delivery(&self, token: &DeliveryToken) -> bool {
        (token.check, token.instance, token.generation) == (self.check, self.instance, self.generation)
            && self.key.sign_delivery(*token) == *token
    }

    /// Like [`Self::verify_delivery`], for an expired range.
    pub(crate) fn verify_range(&self, token: &ExpiredRangeToken) -> bool {
        *token == self.expired_range(token.range())
    }
}

/// An ack token that a client sends back: either for delivered messages or for a range of expired IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token {
    /// The token of delivered messages.
    Delivery(DeliveryToken),
    /// The token of an expired range.
    ExpiredRange(ExpiredRangeToken),
}

/// The error returned when bytes cannot be decoded as an ack token, because they are malformed or have an unknown
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("is not a delivery token")]
pub struct InvalidToken;

impl DeliveryToken {
    /// Encodes the token as a format byte, varints and the selection, which takes about 30 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(BYTES_MAX);
        self.with_signed_part(|signed| {
            ack_token::write(signed, self.selection.0..self.selection.1, &mut bytes)
        });
        bytes
    }

    /// Calls `use_bytes` with the encoded token without its selection. All tokens of a run share these bytes.
    pub fn with_signed_part<T>(&self, use_bytes: impl FnOnce(&[u8]) -> T) -> T {
        encode(DELIVERY_FORMAT, self, use_bytes)
    }

    /// Returns the IDs of the selected messages.
    pub fn ids(&self) -> Range<MessageId> {
        self.id.saturating_add(self.selection.0.into())..self.id.saturating_add(self.selection.1.into())
    }

    /// Returns the ID of the first selected message.
    pub fn first_id(&self) -> MessageId {
        self.ids().start
    }

    /// Returns whether the two tokens differ only in their selections.
    pub fn has_same_run(&self, other: &Self) -> bool {
        Self { selection: other.selection, ..*self } == *other
    }

    /// Returns whether the token selects at least one message, and none outside its run.
    pub(crate) fn has_valid_selection(&self) -> bool {
        self.selection.0 < self.selection.1 && self.selection.1 <= self.count
    }

    /// Returns the delivery of the message with the merged ID `id`, which must belong to the run.
    pub(crate) fn delivery(&self, id: MessageId) -> Delivery {
        Delivery { id, fencing_token: self.fencing_token, attempt: self.attempt }
    }

    /// Returns each of [`Self::ids`].
    pub(crate) fn selected(self) -> impl Iterator<Item = MessageId> {
        self.first_id().up_to(self.ids().end)
    }
}

impl ExpiredRangeToken {
    /// Encodes the token as a format byte followed by varints.
    pub fn encode(&self) -> Vec<u8> {
        encode(EXPIRED_RANGE_FORMAT, self, <[u8]>::to_vec)
    }

    /// Returns the range of expired message IDs that this token acknowledges.
    pub fn range(&self) -> Range<MessageId> {
        self.from..self.to
    }
}

impl Token {
    /// Returns the hash of the topic and consumer name for which the token was issued (see [`subscription_check`]).
    /// Used to detect a token that is sent to the wrong subscription.
    pub fn check(&self) -> u32 {
        match self {
            Self::Delivery(token) => token.check,
            Self::ExpiredRange(token) => token.check,
        }
    }

    /// Returns the instance of the subscription for which the token was issued.
    pub fn instance(&self) -> u64 {
        match self {
            Self::Delivery(token) => token.instance,
            Self::ExpiredRange(token) => token.instance,
        }
    }

    /// Returns the number of messages that the token selects. An expired range counts as one.
    pub fn message_count(&self) -> u64 {
        match self {
            Self::Delivery(token) => token.ids().end.saturating_since(token.first_id()),
            Self::ExpiredRange(_) => 1,
        }
    }

    /// Decodes a token. Does not verify its signature.
    ///
    /// # Errors
    /// [`InvalidToken`] unless the bytes are the output of [`DeliveryToken::encode`] or
    /// [`ExpiredRangeToken::encode`], and a selection lies within its run.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidToken> {
        if bytes.len() > BYTES_MAX {
            return Err(InvalidToken);
        }
        match bytes.split_first() {
            Some((&DELIVERY_FORMAT, _)) => {
                let (signed, Range { start, end }) = ack_token::split(bytes).ok_or(InvalidToken)?;
                let token = DeliveryToken { selection: (start, end), ..decode_exact(&signed[1..])? };
                token.has_valid_selection().then_some(Self::Delivery(token)).ok_or(InvalidToken)
            }
            Some((&EXPIRED_RANGE_FORMAT, body)) => {
                let token: ExpiredRangeToken = decode_exact(body)?;
                match PartitionedId::unpack_range(token.from.0..token.to.0) {
                    Some((_, ids)) if !ids.is_empty() => Ok(Self::ExpiredRange(token)),
                    _ => Err(InvalidToken),
                }
            }
            _ => Err(InvalidToken),
        }
    }
}

impl From<DeliveryToken> for Token {
    fn from(token: DeliveryToken) -> Self {
        Self::Delivery(token)
    }
}

impl From<ExpiredRangeToken> for Token {
    fn from(token: ExpiredRangeToken) -> Self {
        Self::ExpiredRange(token)
    }
}

fn encode<T>(format: u8, token: &impl Serialize, use_bytes: impl FnOnce(&[u8]) -> T) -> T {
    // Twice the limit, so that any field values fit.
    let mut buffer = [format; 2 * BYTES_MAX];
    let length =
        postcard::to_slice(token, &mut buffer[1..]).expect("eight varints fit into the buffer").len();
    use_bytes(&buffer[..=length])
}

/// Decodes a value that must fill all of `body`.
fn decode_exact<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, InvalidToken> {
    match postcard::take_from_bytes(body) {
        Ok((token, [])) => Ok(token),
        _ => Err(InvalidToken),
    }
}

/// Returns a 32-bit hash of a subscription's topic ID and consumer name. Every ack token contains this hash, so
/// that a server can detect a token that is sent to the wrong subscription.
pub fn subscription_check(topic: TopicId, consumer: &ConsumerName) -> u32 {
    let mut key = topic.0.to_be_bytes().to_vec();
    key.extend_from_slice(consumer.as_str().as_bytes());
    (hash64(&key) >> 32).try_into().expect("the upper half of 64 bits")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tokens_round_trip_exactly(
            words in prop::array::uniform4(any::<u64>()), check: u32, attempt: u32, cut in 0usize..40,
        ) {
            let token = DeliveryToken {
                check, instance: words[0], generation: Generation(words[1]), fencing_token: FencingToken(words[2]),
                id: MessageId(words[3] >> 24), count: 1_000, attempt, signature: words[0], selection: (7, 1_000),
            };
            let bytes = token.encode();
            let range_token = ExpiredRangeToken {
                check, instance: words[0], generation: Generation(words[1]), from: MessageId(words[2] >> 32),
                to: MessageId(words[2] >> 32) + 1 + (words[3] >> 32), signature: words[1],
            };
            for (bytes, token) in [(bytes, Token::from(token)), (range_token.encode(), Token::from(range_token))] {
                prop_assert_eq!(Token::decode(&bytes), Ok(token));
                let shorter = &bytes[..cut.min(bytes.len() - 1)];
                prop_assert_eq!(Token::decode(shorter), Err(InvalidToken));
                let longer = [bytes.as_slice(), &[0]].concat();
                prop_assert_eq!(Token::decode(&longer), Err(InvalidToken));
            }
        }

        #[test]
        fn random_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = Token::decode(&bytes);
        }
    }

    #[test]
    fn only_own_tokens_are_valid_after_unbinding() {
        let key = TokenKey(1, 2);
        let signer = TokenSigner {
            key,
            check: 7,
            instance: 3,
            generation: Generation(0),
            fencing_token: FencingToken(1),
        };
        let (delivery, range) = (
            key.sign_delivery(signer.unsigned(MessageId(5), 1)),
            signer.expired_range(MessageId(1)..MessageId(5)),
        );
        let alice = PrincipalTag::MIN;
        let mut unbind = key.unbinder(alice);
        // A repeated case uses the result of the previous token.
        let (own, other) = ((Some(alice), true), (Some(PrincipalTag::MAX), false));
        for (signed_for, is_own) in [own, own, other, other, (None, false), own] {
            for (mut token, issued) in [
                (Token::from(key.sign_delivery_for(delivery, signed_for)), Token::from(delivery)),
                (key.sign_range_for(range, signed_for).into(), range.into()),
            ] {
                assert_eq!(token == issued, signed_for.is_none());
                assert_eq!(unbind(&mut token), is_own);
                assert_eq!(token == issued, is_own);
            }
        }
    }

    #[test]
    fn golden_bytes() {
        let token = DeliveryToken {
            check: 7,
            instance: 300,
            generation: Generation(0),
            fencing_token: FencingToken(2),
            id: MessageId(5),
            count: 4,
            attempt: 1,
            signature: 9,
            selection: (1, 4),
        };
        assert_eq!(token.encode(), [1, 7, 0xac, 2, 0, 2, 5, 4, 1, 9, 0, 1, 0, 3]);
        for selection in [(1, 5), (4, 5), (2, 2)] {
            assert_eq!(Token::decode(&DeliveryToken { selection, ..token }.encode()), Err(InvalidToken));
        }
        let range_token = ExpiredRangeToken {
            check: 7,
            instance: 300,
            generation: Generation(0),
            from: MessageId(2),
            to: MessageId(5),
            signature: 9,
        };
        assert_eq!(range_token.encode(), [2, 7, 0xac, 2, 0, 2, 5, 9]);
        let in_partition = |partition: u64, id: u64| MessageId((partition << 50) + id);
        let packed = ExpiredRangeToken { from: in_partition(3, 2), to: in_partition(3, 5), ..range_token };
        assert_eq!(Token::decode(&packed.encode()), Ok(packed.into()));
        let across = ExpiredRangeToken { to: in_partition(4, 5), ..packed };
        assert_eq!(Token::decode(&across.encode()), Err(InvalidToken));
        for unknown in [&[3, 7, 0xac, 2, 0, 2, 5, 1, 9][..], &[2, 7, 0xac, 2, 0, 5, 5, 9]] {
            assert_eq!(Token::decode(unknown), Err(InvalidToken), "{unknown:?}");
        }
    }
}
