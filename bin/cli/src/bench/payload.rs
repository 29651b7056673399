//! Benchmark payloads, which consist of a header and random bytes.

use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::time::{Duration, Instant};
use trunkline_rpc::Process;
use trunkline_types::checksum;

/// Size of the header: run ID, origin, topic, sequence number and intended send time.
pub(crate) const HEADER_BYTES: usize = 8 + 4 + 4 + 8 + 8;
/// Size of the random buffer that payloads are copied from. Generating each payload would measure the random
/// generator.
const POOL_BYTES: usize = 4 << 20;

/// The header of a payload, which identifies the message within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PayloadHeader {
    /// Index of the datacenter that the message was pushed to.
    pub(super) origin: usize,
    pub(super) topic: usize,
    /// Sequence number per (origin, topic), from 0.
    pub(super) sequence: u64,
    /// The intended send time, relative to the start of the run.
    pub(super) at: Duration,
}

impl PayloadHeader {
    /// Returns the time since the intended send time.
    pub(super) fn age(&self, started: Instant) -> Duration {
        started.elapsed().saturating_sub(self.at)
    }
}

/// Builds and parses the payloads of one run.
#[derive(Debug)]
pub(super) struct PayloadGenerator {
    run: u64,
    sizes: PayloadSizes,
    random: Bytes,
}

/// The distribution of payload sizes, in bytes.
#[derive(Clone, Copy, Debug)]
pub enum PayloadSizes {
    /// Every payload has this size.
    Fixed(usize),
    /// Uniformly distributed from 0.5 to 1.5 times this size.
    Uniform(usize),
}

impl PayloadSizes {
    /// Returns the mean size in bytes.
    pub fn mean(self) -> usize {
        match self {
            Self::Fixed(size) | Self::Uniform(size) => size,
        }
    }

    fn sample(self, random: u64) -> usize {
        match self {
            Self::Fixed(size) => size,
            Self::Uniform(size) => size / 2 + usize::try_from(random % (size as u64 + 1)).unwrap_or(0),
        }
    }
}

impl PayloadGenerator {
    pub(super) fn new(process: &Process, run: u64, sizes: PayloadSizes) -> Self {
        let bytes = POOL_BYTES + 2 * sizes.mean();
        let mut random = Vec::with_capacity(bytes + 8);
        while random.len() < bytes {
            random.extend(process.random().to_le_bytes());
        }
        Self { run, sizes, random: random.into() }
    }

    pub(super) fn payload(&self, header: PayloadHeader) -> Bytes {
        let mut payload = BytesMut::with_capacity(2 * self.sizes.mean());
        payload.put_u64(self.run);
        payload.put_u32(u32::try_from(header.origin).unwrap_or(u32::MAX));
        payload.put_u32(u32::try_from(header.topic).unwrap_or(u32::MAX));
        payload.put_u64(header.sequence);
        payload.put_u64(u64::try_from(header.at.as_micros()).unwrap_or(u64::MAX));
        let hash = checksum(&payload);
        let rest = self.sizes.sample(hash >> 32) - HEADER_BYTES;
        let from = usize::try_from(hash % POOL_BYTES as u64).unwrap_or(0);
        payload.extend_from_slice(&self.random[from..from + rest]);
        payload.freeze()
    }

    /// Parses the header. Returns `None` if the payload is not from this run.
    pub(super) fn parse_header(&self, payload: &[u8]) -> Option<PayloadHeader> {
        let (run, rest) = payload.split_first_chunk::<8>()?;
        let (origin, rest) = rest.split_first_chunk::<4>()?;
        let (topic, rest) = rest.split_first_chunk::<4>()?;
        let (sequence, rest) = rest.split_first_chunk::<8>()?;
        let (at, _) = rest.split_first_chunk::<8>()?;
        (u64::from_be_bytes(*run) == self.run).then_some(PayloadHeader {
            origin: usize::try_from(u32::from_be_bytes(*origin)).ok()?,
            topic: usize::try_from(u32::from_be_bytes(*topic)).ok()?,
            sequence: u64::from_be_bytes(*sequence),
            at: Duration::from_micros(u64::from_be_bytes(*at)),
        })
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::SimulatedProcess;

    use super::*;

    fn pool(run: u64, sizes: PayloadSizes) -> PayloadGenerator {
        PayloadGenerator::new(&SimulatedProcess::standalone(1).process(), run, sizes)
    }

    fn mark(sequence: u64) -> PayloadHeader {
        PayloadHeader { origin: 2, topic: 9, sequence, at: Duration::from_micros(678) }
    }

    #[tokio::test]
    async fn header_round_trips() {
        let made = pool(7, PayloadSizes::Fixed(100));
        let payload = made.payload(mark(12_345));
        assert_eq!((payload.len(), made.parse_header(&payload)), (100, Some(mark(12_345))));
        assert_eq!(
            (pool(8, PayloadSizes::Fixed(100)).parse_header(&payload), made.parse_header(b"short")),
            (None, None)
        );
    }

    #[tokio::test]
    async fn uniform_sizes_have_expected_mean() {
        let pool = pool(7, PayloadSizes::Uniform(1_000));
        let sizes: Vec<usize> = (0..10_000).map(|sequence| pool.payload(mark(sequence)).len()).collect();
        assert!(sizes.iter().all(|size| (500..=1_500).contains(size)));
        let mean = sizes.iter().sum::<usize>() / sizes.len();
        assert!((980..=1_020).contains(&mean), "{mean}");
    }
}
