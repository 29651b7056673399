"""Encodes and decodes record batches with kafka-python, which shares no code with Trunkline."""

from kafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder

NONE, GZIP, LZ4, ZSTD = 0, 1, 3, 4


def encode(records, codec=NONE):
    """Takes payloads, or tuples of a timestamp in milliseconds, a key, a payload and a list of headers."""
    builder = DefaultRecordBatchBuilder(2, codec, False, -1, -1, -1, 1 << 30)
    for offset, record in enumerate(records):
        builder.append(offset, *(record if isinstance(record, tuple) else (0, None, record, [])))
    return bytes(builder.build())


def decode(encoded):
    """Returns the codec, and the records as tuples."""
    batch = DefaultRecordBatch(encoded)
    assert batch.validate_crc()
    return batch.compression_type, [(one.timestamp, one.key, one.value, one.headers) for one in batch]
