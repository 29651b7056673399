use std::fmt::Write as _;

use super::*;
use crate::convert::timestamp;
use crate::v1::Header;

const ALGORITHMS: [Compression; 4] =
    [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

fn header(name: &str, value: Option<&[u8]>) -> Header {
    Header { name: name.to_owned(), value: value.map(Bytes::copy_from_slice) }
}

fn with_payload(payload: impl Into<Bytes>) -> Message {
    Message { payload: payload.into(), ..Message::default() }
}

fn decode(bytes: Bytes) -> Result<Vec<Message>, BatchError> {
    let records = RecordBatch::parse(bytes)?.open()?;
    Ok((0..records.count()).map(|offset| records.message(offset)).collect())
}

fn round_trip(messages: &[Message]) -> Vec<Message> {
    decode(RecordBatch::encode(messages, 5).into_bytes()).unwrap()
}

/// Returns the batch after `edit`, with a matching length and CRC.
fn edited(batch: &RecordBatch, edit: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut bytes = batch.as_bytes().to_vec();
    edit(&mut bytes);
    RecordBatch::seal(bytes, Compression::Unspecified).into_bytes()
}

fn sample() -> [Message; 2] {
    let at = |ms| Some(timestamp::from_ms(ms));
    [
        Message {
            key: "k".to_owned(),
            headers: vec![header("h", None)],
            timestamp: at(1_000),
            ..with_payload("v")
        },
        Message { null_payload: true, timestamp: at(999), ..Message::default() },
    ]
}

#[test]
fn encoding_follows_the_kafka_specification() {
    let mut hex = String::new();
    RecordBatch::encode(&sample(), 5).as_bytes().iter().for_each(|byte| write!(hex, "{byte:02x}").unwrap());
    let expected = [
        "000000000000000000000044ffffffff02cc59a9cb",
        "00000000000100000000000003e800000000000003e8ffffffffffffffffffffffffffff00000002",
        "16000000026b0276020268010c000102010100",
    ];
    assert_eq!(hex, expected.concat());
}

#[test]
fn encoding_allocates_the_exact_size() {
    let headers = vec![header("name", Some(b"value")); 20];
    let messages = [&sample()[..], &[Message { headers, ..with_payload(vec![7_u8; 5_000]) }]].concat();
    let buffer = RecordBatch::encode(&messages, 5).into_bytes().try_into_mut().unwrap();
    assert_eq!(buffer.capacity(), buffer.len());
}

#[test]
fn null_empty_and_binary_fields_survive_every_compression() {
    let mut messages = sample().to_vec();
    messages.extend([
        Message::default(),
        Message { binary_key: Some(Bytes::new()), ..Message::default() },
        Message {
            binary_key: Some(vec![0xff].into()),
            timestamp: Some(timestamp::from_ms(0)),
            ..Message::default()
        },
        Message { attributes: [(String::new(), String::new())].into(), ..with_payload(vec![7_u8; 70_000]) },
    ]);
    for compression in ALGORITHMS.into_iter().chain([Compression::Unspecified]) {
        let batch = RecordBatch::encode(&messages, 5).compress(compression);
        assert_eq!((batch.count(), batch.compression()), (6, compression));
        assert_eq!(decode(batch.into_bytes()).unwrap(), messages, "{compression:?}");
    }
}

#[test]
fn last_text_header_is_the_attribute() {
    let headers = vec![
        header("b", Some(b"1")),
        header("a", Some(b"2")),
        header("b", Some(b"3")),
        header("a", Some(b"\xff")),
    ];
    let attribute = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let pushed = [Message {
        headers: headers.clone(),
        attributes: [attribute("c", "4")].into(),
        ..Message::default()
    }];
    let received = round_trip(&pushed);
    assert_eq!(received[0].headers, [headers, vec![header("c", Some(b"4"))]].concat());
    assert_eq!(received[0].attributes, [attribute("b", "3"), attribute("c", "4")].into());
    assert_eq!(round_trip(&received), received, "a received message can be pushed again");
    let records = RecordBatch::encode(&pushed, 5).open().unwrap();
    assert_eq!(["a", "b", "z"].map(|name| records.get(0).attribute(name)), [None, Some("3"), None]);
}

#[test]
fn batch_without_timestamps_carries_the_push_time() {
    let messages = [with_payload("a")];
    let batch = RecordBatch::encode(&messages, 77);
    assert_eq!(attributes(batch.as_bytes()), LOG_APPEND_TIME);
    assert_eq!(u64::from_be_bytes(field(batch.as_bytes(), BASE_TIMESTAMP_AT + 8)), 77);
    assert_eq!(round_trip(&messages), messages);
    assert_eq!(batch.clone().compress(Compression::Zstd), batch, "compression would enlarge it");
}

#[test]
fn invalid_batches_are_rejected() {
    let batch = RecordBatch::encode(&sample(), 5);
    let error = |edit: fn(&mut Vec<u8>)| decode(edited(&batch, edit)).unwrap_err();
    assert_eq!(error(|bytes| bytes[COUNT_AT + 3] = 0), BatchError::Count(0));
    assert_eq!(error(|bytes| bytes[COUNT_AT + 3] = 3), BatchError::Malformed("last offset"));
    assert_eq!(error(|bytes| bytes.push(0)), BatchError::Malformed("record"));
    assert_eq!(error(|bytes| bytes[HEADER_BYTES + 3] = 2), BatchError::Malformed("record"), "a wrong offset");
    assert!(matches!(error(|bytes| bytes[ATTRIBUTES_AT + 1] = 0x20), BatchError::Unsupported(_)));
    let lz4 = RecordBatch::encode(&[with_payload(vec![0_u8; 500])], 5).compress(Compression::Lz4);
    let linked = edited(&lz4, |bytes| bytes[HEADER_BYTES + 4] &= !0x20);
    assert_eq!(decode(linked), Err(BatchError::Unsupported("LZ4 with linked blocks")));
}

#[test]
fn damage_is_detected_and_never_panics() {
    let batch = RecordBatch::encode(&sample(), 5);
    for at in VERSION_AT..batch.as_bytes().len() {
        assert!(decode(batch.as_bytes().slice(..at)).is_err());
        for bit in 0..8 {
            let mut damaged = batch.as_bytes().to_vec();
            damaged[at] ^= 1 << bit;
            assert!(decode(damaged.into()).is_err(), "bit {bit} of byte {at}");
            let _ = decode(edited(&batch, |bytes| bytes[at] ^= 1 << bit));
        }
    }
}

#[test]
fn decompression_stops_at_its_limit() {
    let bomb = RecordBatch::encode(&[with_payload(vec![0_u8; DECOMPRESSED_BYTES_MAX])], 5);
    for compression in ALGORITHMS {
        assert_eq!(bomb.clone().compress(compression).open().unwrap_err(), BatchError::TooLarge);
    }
}

/// Returns the sample with `data` as its compressed records.
fn with_data(compression: Compression, data: &[u8]) -> Bytes {
    let batch = RecordBatch::encode(&sample(), 5);
    RecordBatch::seal([&batch.as_bytes()[..HEADER_BYTES], data].concat(), compression).into_bytes()
}

fn sample_records() -> Bytes {
    RecordBatch::encode(&sample(), 5).into_bytes().slice(HEADER_BYTES..)
}

#[test]
fn compressed_data_must_end_with_the_batch() {
    for algorithm in ALGORITHMS {
        let data = compression::compress(algorithm, None, &sample_records());
        assert_eq!(decode(with_data(algorithm, &data)).unwrap(), sample());
        // The last four bytes of LZ4 are its end mark.
        for wrong in [&data[..data.len() - 4], &[&data[..], &[0_u8][..]].concat()[..]] {
            assert!(decode(with_data(algorithm, wrong)).is_err(), "{algorithm:?}");
        }
    }
}

#[test]
fn snappy_needs_no_framing_and_its_declared_size_is_limited() {
    let block = snap::raw::Encoder::new().compress_vec(&sample_records()).unwrap();
    assert_eq!(decode(with_data(Compression::Snappy, &block)).unwrap(), sample());
    assert_eq!(decode(with_data(Compression::Snappy, b"\xff\xff\xff\xff\x07")), Err(BatchError::TooLarge));
}

/// Returns the messages that are stored for a batch of the Kafka gateway.
fn stored_from_kafka(records: Bytes) -> Option<Vec<Message>> {
    let batch = crate::v1::EncodedBatch { records, ..Default::default() };
    let (stored, _) = crate::check::kafka_batch(&batch, false, u64::MAX).ok()?;
    Some(decode(stored.into_bytes()).unwrap())
}

#[test]
fn kafka_batch_may_have_several_snappy_streams_of_any_version() {
    let stream = |data: &[u8]| compression::compress(Compression::Snappy, None, data);
    let records = sample_records();
    let mut data = [stream(&records[..5]), stream(&records[5..])].concat();
    data[8..16].copy_from_slice(&[1, 0, 0, 0, 1, 0, 0, 0]);
    assert_eq!(stored_from_kafka(with_data(Compression::Snappy, &data)).unwrap(), sample());
    assert_eq!(stored_from_kafka(with_data(Compression::Snappy, &data[..data.len() - 1])), None);
}

#[test]
fn kafka_batch_gets_valid_header_names() {
    let mut records = sample_records().to_vec();
    let name = records.iter().position(|byte| *byte == b'h').unwrap();
    records[name] = 0xe9;
    let mut expected = sample();
    expected[0].headers = vec![header("\u{fffd}", None)];
    for algorithm in [Compression::Unspecified, Compression::Lz4] {
        let batch = with_data(algorithm, &compression::compress(algorithm, None, &records));
        assert_eq!(stored_from_kafka(batch).unwrap(), expected);
    }
}

#[test]
fn zstd_window_is_limited() {
    let records = sample_records();
    // A frame with one uncompressed block (RFC 8878, section 3.1.1).
    let with_window = |log: u8| {
        let block = (u8::try_from(records.len()).unwrap() << 3) | 1;
        let header = [0x28, 0xb5, 0x2f, 0xfd, 0, (log - 10) << 3, block, 0, 0];
        decode(with_data(Compression::Zstd, &[&header[..], &records[..]].concat()))
    };
    assert_eq!(with_window(24).unwrap(), sample());
    assert!(with_window(25).is_err());
}

#[test]
fn highest_timestamp_is_corrected() {
    let batch = RecordBatch::encode(&sample(), 5);
    let wrong = RecordBatch::parse(edited(&batch, |bytes| bytes[HIGHEST_TIMESTAMP_AT] = 1)).unwrap();
    let opened = wrong.open().unwrap();
    assert_eq!(wrong.timestamp_range(&opened), Some((999, 1_000)));
    assert_eq!(wrong.with_correct_timestamp(&opened), batch);
}

#[test]
fn higher_level_compresses_more() {
    let data = Vec::from_iter((0..5_000).map(|number| format!("record {number}"))).join(" ");
    for (algorithm, lowest) in [(Compression::Gzip, 0), (Compression::Zstd, -131_072)] {
        let bytes = |level| compression::compress(algorithm, Some(level), data.as_bytes()).len();
        assert!(bytes(22) < bytes(lowest), "{algorithm:?}");
    }
}
