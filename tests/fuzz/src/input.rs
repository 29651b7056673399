//! Reads the bytes of a case as a sequence of choices.

use prost::encoding::encode_varint;
use trunkline_types::limits::PEER_NUMBER_MAX;

/// Lengths of generated strings, around the limits of names, keys, attributes and payloads.
const LENGTHS: [usize; 12] = [0, 1, 8, 16, 64, 128, 255, 256, 257, 4_097, 1 << 18, (1 << 20) + 1];

/// The unread part of a case. Every choice is 0 after its end.
#[derive(Debug)]
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or(0)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        let high = if bound > 256 { usize::from(self.byte()) << 8 } else { 0 };
        (high | usize::from(self.byte())) % bound.max(1)
    }

    /// Returns one of `items`, or `None` if there are none.
    pub(crate) fn pick<I: IntoIterator<IntoIter: ExactSizeIterator>>(&mut self, items: I) -> Option<I::Item> {
        let mut items = items.into_iter();
        items.nth(self.below(items.len()))
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// Returns up to 63 bytes as they are.
    pub(crate) fn raw(&mut self) -> &'a [u8] {
        let length = self.below(64);
        self.take(length)
    }

    /// Returns a small number, a number near a limit, or any number.
    pub(crate) fn number(&mut self) -> u64 {
        let limits = [u64::MAX, 1 << 63, PEER_NUMBER_MAX, u32::MAX.into(), 1 << 31, u16::MAX.into(), 1_000];
        match self.below(4) {
            0 => self.below(4) as u64,
            1 => self.byte().into(),
            2 => self.pick(limits).unwrap_or(0).wrapping_add_signed([0, -1, 1][self.below(3)]),
            _ => self.take(8).iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
        }
    }

    /// Returns one byte, repeated up to a length near a limit.
    pub(crate) fn filler(&mut self) -> Vec<u8> {
        vec![self.byte() ^ b'a'; self.pick(LENGTHS).unwrap_or(0)]
    }

    /// Makes one change to `bytes`. Most changes replace a number, in one of the encodings that stored data uses.
    pub(crate) fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let at = self.below(bytes.len() + 1);
        let tail = &bytes[at..];
        let (length, replacement) = match self.below(8) {
            0 => (1, vec![self.byte()]),
            1 | 2 => {
                let mut varint = Vec::new();
                encode_varint(self.number(), &mut varint);
                (tail.iter().take_while(|byte| **byte >= 0x80).count() + 1, varint)
            }
            3 => {
                let width = 2 << self.below(3);
                (width, self.number().to_be_bytes()[8 - width..].to_vec())
            }
            4 => {
                let text = tail.iter().take_while(|byte| !byte.is_ascii_digit()).count();
                let digits = tail[text..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                (text + digits, [&tail[..text], self.number().to_string().as_bytes()].concat())
            }
            5 => (self.byte().into(), self.raw().to_vec()),
            6 => (0, tail.iter().copied().take(self.byte().into()).collect()),
            _ => (tail.len(), Vec::new()),
        };
        let before = bytes.len();
        bytes.splice(at..before.min(at + length), replacement);
        // An earlier byte may be the length of the part that has changed.
        if at > 0 && self.below(4) == 3 {
            let (growth, prefix) = (bytes.len().wrapping_sub(before).to_le_bytes()[0], self.below(at));
            bytes[prefix] = bytes[prefix].wrapping_add(growth);
        }
    }

    /// Returns `original` after up to three changes.
    pub(crate) fn mutated(&mut self, original: &[u8]) -> Vec<u8> {
        let mut bytes = original.to_vec();
        for _ in 0..self.below(4) {
            self.mutate(&mut bytes);
        }
        bytes
    }
}
