use bytes::Bytes;
use trunkline_api::v1::{self, Compression};
use trunkline_ports::objects::{KeyError, KeyRing, ObjectKey};
use trunkline_types::archive::ArchivedObject;
use trunkline_types::{IntervalSet, MessageId, TopicId};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::{ArchivedBatch, SelectedBatch, StoredBatch};

use super::*;

const TOPIC: TopicId = TopicId(1 << 16);
const PAYLOAD: &[u8] = b"confidential";

/// Gives every object the key of this byte, and decrypts no other.
#[derive(Debug)]
struct OneKey(u8);

impl KeyRing for OneKey {
    fn ids(&self) -> Result<Vec<String>, KeyError> {
        Ok(vec!["one".to_owned()])
    }

    fn generate(&self) -> Result<(ObjectKey, Bytes), KeyError> {
        Ok((ObjectKey([self.0; 32]), vec![self.0].into()))
    }

    fn decrypt(&self, encrypted: &[u8]) -> Result<ObjectKey, KeyError> {
        if encrypted == [self.0] {
            Ok(ObjectKey([self.0; 32]))
        } else {
            Err(KeyError("wrong key".to_owned()))
        }
    }
}

fn batch(first_id: u64, count: usize, repeats: usize) -> ArchivedBatch {
    let content = v1::Message { payload: PAYLOAD.repeat(repeats).into(), ..v1::Message::default() };
    let message = StoredMessage { content, ..StoredMessage::default() };
    let stored = StoredBatch::encode(TOPIC, &vec![message; count], Compression::Unspecified);
    ArchivedBatch {
        first_id,
        batch: Some(SelectedBatch::whole(stored)),
        commit_time_ms: first_id * 10,
        hold_ended_ms: 0,
    }
}

/// Has the batches 5..7 and 7..8, a lost ID, the record 9 with two chunks, the skipped IDs 10..110, and the batch 110..111.
fn example() -> (ArchivedObject, Vec<u8>) {
    let mut writer = ObjectWriter::new(&OneKey(1), TOPIC, MessageId(5)).unwrap();
    writer.mark_aborted(MessageId::range(2..7));
    writer.add_batch(batch(5, 2, 1), 20);
    writer.add_batch(batch(7, 1, 1), 10);
    writer.skip_lost(1);
    writer.add_batch(batch(9, 1, 0), 100);
    writer.add_chunk(b"first");
    writer.add_chunk(b"second");
    writer.skip_aborted(100);
    writer.add_batch(batch(110, 1, 1), 10);
    let (object, parts) = writer.finish(3);
    (object, parts.concat())
}

fn slice(bytes: &[u8], range: std::ops::Range<u64>) -> &[u8] {
    &bytes[usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap()]
}

fn read_all(
    keys: &dyn KeyRing,
    object: &ArchivedObject,
    bytes: &[u8],
) -> Result<(ObjectReader, Vec<Block>), DecodeError> {
    let reader = ObjectReader::decode(keys, TOPIC, object, slice(bytes, ObjectReader::footer_range(object)))?;
    let all = 0..reader.blocks().len();
    let blocks = reader.decode_blocks(all.clone(), slice(bytes, reader.range_of(all)))?;
    Ok((reader, blocks))
}

#[test]
fn object_returns_what_was_added() {
    let (object, bytes) = example();
    assert_eq!((object.ids(), object.bytes), (MessageId::range(5..111), bytes.len() as u64));
    assert_eq!((object.serial, object.message_bytes, object.commit_time_max_ms), (3, 140, 1_100));
    let (reader, blocks) = read_all(&OneKey(1), &object, &bytes).unwrap();
    let expected = [
        Block::Batches(vec![batch(5, 2, 1), batch(7, 1, 1), batch(9, 1, 0)]),
        Block::Chunk("first".into()),
        Block::Chunk("second".into()),
        Block::Batches(vec![batch(110, 1, 1)]),
    ];
    assert_eq!(blocks, expected);
    assert_eq!(*reader.aborted(), IntervalSet::from_iter([5..7, 10..110]));
    assert_eq!(Vec::from_iter(reader.lost().iter().flatten()), [8]);
    let block_of = |id| reader.block_of(MessageId(id));
    assert_eq!([5, 9, 10, 110, 111].map(block_of), [Some(0), Some(0), Some(3), Some(3), None]);
    assert_eq!(reader.chunks_of(MessageId(9)), 1..3);
    assert!([5, 8, 10, 109, 110, 111].into_iter().all(|id| reader.chunks_of(MessageId(id)).is_empty()));
}

#[test]
fn object_hides_its_payloads() {
    let (_, bytes) = example();
    for text in [PAYLOAD, b"second"] {
        assert!(!bytes.windows(text.len()).any(|window| window == text));
    }
}

#[test]
fn every_changed_byte_is_damage() {
    let (object, bytes) = example();
    for position in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[position] ^= 1;
        assert!(
            matches!(read_all(&OneKey(1), &object, &changed), Err(DecodeError::Damaged(_))),
            "{position}"
        );
    }
}

#[test]
fn short_or_misplaced_block_is_damage() {
    let (object, bytes) = example();
    let (reader, _) = read_all(&OneKey(1), &object, &bytes).unwrap();
    let first_chunk = slice(&bytes, reader.range_of(1..2));
    assert_eq!(reader.decode_block(2, first_chunk), Err(DecodeError::Damaged("block")));
    assert_eq!(reader.decode_blocks(1..3, first_chunk), Err(DecodeError::Damaged("block")));
}

#[test]
fn wrong_key_is_no_damage() {
    let (object, bytes) = example();
    assert!(matches!(read_all(&OneKey(2), &object, &bytes), Err(DecodeError::Key(_))));
}

#[test]
fn blocks_stay_within_their_size() {
    let mut writer = ObjectWriter::new(&OneKey(1), TOPIC, MessageId(1)).unwrap();
    (1..=10).for_each(|id| writer.add_batch(batch(id, 1, 5_000), 0));
    let (object, parts) = writer.finish(0);
    let (reader, _) = read_all(&OneKey(1), &object, &parts.concat()).unwrap();
    assert_eq!(Vec::from_iter(reader.blocks().iter().map(|block| block.end.0)), [5, 9, 11]);
}

#[test]
fn format_is_stable() {
    let (_, bytes) = example();
    assert_eq!((bytes.len(), trunkline_types::hash64(&bytes)), (655, 2_803_151_192_163_892_211));
}
