//! Measures write amplification: the bytes that a store writes to disk per byte of payload.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::broker::Broker as _;
use crate::broker::trunkline::Trunkline;
use crate::host;
use crate::load::PayloadSource;
use crate::results::{Measurement, Metric};

/// The payload bytes that are pushed per second of the schedule's duration: 3 GB by default.
const BYTES_PER_SECOND: f64 = 600e6;
/// The time that a measurement may take, as a multiple of the schedule's duration.
pub const TIME_FACTOR: u32 = 400;
/// Background work has ended when the servers together write less than `QUIET_BYTES` during `QUIET_WINDOW`.
const QUIET_BYTES: f64 = 10e6;
const QUIET_WINDOW: Duration = Duration::from_secs(10);

/// Pushes payloads of `size` bytes to one topic, with `in_flight` of them unacknowledged at all times. Each process of
/// `pids` must run one store that receives every message.
///
/// # Errors
/// Fails if more than 1% of the pushes fail, or if a process has written too little to hold the payloads.
pub async fn measure(
    servers: &[String],
    pids: &[u32],
    size: usize,
    in_flight: usize,
    duration: Duration,
) -> Result<Measurement> {
    let (broker, payloads) = (Trunkline::connect(servers, "fill").await?, PayloadSource::new(size));
    let count = (BYTES_PER_SECOND * duration.as_secs_f64()) as usize / size;
    let written = || pids.iter().map(|&pid| host::written_bytes(pid)).sum::<f64>();
    let (before, start, errors) = (written(), Instant::now(), AtomicU64::new(0));
    let push = |sequence: usize| {
        let (result, errors) =
            (broker.publish(sequence, payloads.make(sequence as u64, Duration::ZERO)), &errors);
        async move {
            errors.fetch_add(u64::from(result.await.is_err()), Ordering::Relaxed);
        }
    };
    stream::iter(0..count).for_each_concurrent(in_flight, push).await;
    let (seconds, under_load) = (start.elapsed().as_secs_f64(), written());
    let errors = errors.load(Ordering::Relaxed) as f64;
    ensure!(errors <= count as f64 / 100.0, "{errors} of {count} pushes failed");

    let mut after = under_load;
    loop {
        let previous = after;
        sleep(QUIET_WINDOW).await;
        after = written();
        if after - previous < QUIET_BYTES {
            break;
        }
    }
    let messages = count as f64 - errors;
    let payload = messages * size as f64;
    for &pid in pids {
        let bytes = host::written_bytes(pid);
        ensure!(
            bytes >= 0.9 * payload,
            "process {pid} wrote only {bytes} bytes for {payload} bytes of payload"
        );
    }
    let per_payload_byte = |total: f64| (total - before) / pids.len() as f64 / payload;
    Ok(Measurement::from([
        (Metric::WrittenPerByte, per_payload_byte(after)),
        (Metric::WrittenPerByteUnderLoad, per_payload_byte(under_load)),
        (Metric::AckRate, messages / seconds),
        (Metric::Messages, messages),
        (Metric::PublishErrors, errors),
    ]))
}
