//! The part of a delivery's ack token that clients may change.
//!
//! The server signs one token for consecutive messages that it delivers together. The token ends with a *selection* of
//! those messages, which the signature does not cover: an offset and a count, each with 16 bits, big-endian.

use std::ops::Range;

use bytes::Bytes;

/// The first byte of a delivery's token. Other tokens have no selection.
pub const DELIVERY_FORMAT: u8 = 1;

/// Returns the signed part of a delivery's token and the offsets that it selects. Returns `None` for any other token,
/// and if the selection is empty or overflows.
pub fn split(token: &[u8]) -> Option<(&[u8], Range<u16>)> {
    let (signed, &[a, b, c, d]) = token.split_last_chunk::<4>()?;
    let start = u16::from_be_bytes([a, b]);
    let end = start.checked_add(u16::from_be_bytes([c, d]))?;
    (signed.first() == Some(&DELIVERY_FORMAT) && start < end).then_some((signed, start..end))
}

/// Appends to `buffer` the token that has the signed part `signed` and selects `offsets`.
pub fn write(signed: &[u8], offsets: Range<u16>, buffer: &mut Vec<u8>) {
    buffer.extend_from_slice(signed);
    buffer.extend(offsets.start.to_be_bytes());
    buffer.extend(offsets.end.saturating_sub(offsets.start).to_be_bytes());
}

/// Returns tokens that settle the same messages as `tokens`, in the same order. Neighbors with the same signed part and
/// adjacent selections become one token.
pub fn merge(tokens: &[Bytes]) -> Vec<Bytes> {
    let (mut merged, mut rest) = (Vec::new(), tokens.iter().peekable());
    while let Some(token) = rest.next() {
        let Some((signed, Range { start, mut end })) = split(token) else {
            merged.push(token.clone());
            continue;
        };
        while let Some((other, next)) = rest.peek().copied().and_then(|token| split(token))
            && (other, next.start) == (signed, end)
        {
            end = next.end;
            rest.next();
        }
        let mut buffer = Vec::with_capacity(token.len());
        write(signed, start..end, &mut buffer);
        merged.push(buffer.into());
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(signed: [u8; 2], offsets: Range<u16>) -> Bytes {
        let mut buffer = Vec::new();
        write(&signed, offsets, &mut buffer);
        buffer.into()
    }

    #[test]
    fn only_deliveries_have_a_selection() {
        assert_eq!(split(&[1, 9, 1, 0, 0, 2]), Some((&[1_u8, 9][..], 256..258)));
        for invalid in
            [&[2_u8, 9, 0, 0, 0, 1][..], &[1, 9, 0, 0, 0, 0], &[1, 9, 255, 255, 0, 1], &[1, 0, 0, 1]]
        {
            assert_eq!(split(invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn merges_adjacent_selections_of_one_signature() {
        let (one, other, expired) = ([1, 7], [1, 8], [2, 7]);
        let separate = [token(one, 4..5), token(other, 5..6), token(expired, 0..1), token(expired, 1..2)];
        let tokens = [&[token(one, 0..1), token(one, 1..3)][..], &separate[..]].concat();
        assert_eq!(merge(&tokens), [&[token(one, 0..3)][..], &separate[..]].concat());
    }
}
