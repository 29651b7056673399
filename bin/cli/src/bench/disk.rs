//! Measures the raw performance of the cluster's file system during a run. No durable push can be faster than
//! this.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

/// Number of timed appends per probe.
const APPENDS: usize = 100;
/// Each measurement stops after this long. The throughput measurement also stops after `BYTES_MAX`.
const TIME_MAX: Duration = Duration::from_secs(2);
const BYTES_MAX: usize = 256 << 20;
/// The concurrent measurement appends to one file per replica, at about the rate that 723 messages per second
/// from three datacenters impose on one disk.
const FILES: usize = 6;
const CONCURRENT_INTERVAL: Duration = Duration::from_micros(4_150);
const CONCURRENT_APPENDS: usize = 240;
/// Bytes written per fsync in the throughput measurement.
const GROUP_BYTES: usize = 4 << 20;

/// Returns the default data directory of `trunkline dev` if it exists, and otherwise the current directory.
/// The temporary directory is unsuitable because it may be in memory.
pub(super) fn directory() -> PathBuf {
    let data = PathBuf::from("data");
    if data.is_dir() { data } else { PathBuf::from(".") }
}

/// Accumulates the disk measurements taken before and after a run.
#[derive(Debug)]
pub(super) struct DiskProbe {
    directory: PathBuf,
    random: Bytes,
    size: usize,
    appends: Vec<Duration>,
    concurrent: Vec<Duration>,
    bytes_per_second: Vec<f64>,
}

/// The fsync latency and write throughput of the local disk, measured without Trunkline as a baseline for a
/// benchmark.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DiskStats {
    /// Median time to append one payload and fsync it.
    pub append_fsync_p50: Option<Duration>,
    /// The same while five other files are also appended to, each about 240 times per second.
    pub concurrent_p50: Option<Duration>,
    /// The 99th percentile of the same measurement.
    pub concurrent_p99: Option<Duration>,
    /// Mean write throughput with one fsync per 4 MiB.
    pub bytes_per_second: Option<f64>,
}

impl DiskProbe {
    /// Creates a probe whose appends write the first `size` bytes of `random`.
    pub(super) fn new(directory: &Path, random: Bytes, size: usize) -> Self {
        let directory = directory.to_owned();
        Self {
            directory,
            random,
            size,
            appends: Vec::new(),
            concurrent: Vec::new(),
            bytes_per_second: Vec::new(),
        }
    }

    /// Measures append latency, and also throughput if `bytes_per_second` is set. The temporary files are
    /// removed afterwards.
    #[allow(clippy::disallowed_methods, reason = "an fsync blocks; this is its adapter")]
    pub(super) async fn probe(&mut self, bytes_per_second: bool) -> io::Result<()> {
        let (directory, random, size) = (self.directory.clone(), self.random.clone(), self.size);
        let (result_tx, result) = oneshot::channel();
        std::thread::spawn(move || {
            let measure = || {
                let block = &random[..size.min(random.len())];
                let alone =
                    with_temp_file(&directory, 0, |file| append(file, block, APPENDS, Duration::ZERO))?;
                let concurrent = concurrent(&directory, block)?;
                let stream = |file: &mut File| measure_throughput(file, &random);
                let speed = bytes_per_second.then(|| with_temp_file(&directory, 0, stream)).transpose()?;
                Ok((alone, concurrent, speed))
            };
            // The caller may have been cancelled.
            let _ = result_tx.send(measure());
        });
        let ended_early = || Err(io::Error::other("the probe has ended early"));
        let (appends, concurrent, speed) = result.await.unwrap_or_else(|_| ended_early())?;
        self.appends.extend(appends);
        self.concurrent.extend(concurrent);
        self.bytes_per_second.extend(speed);
        Ok(())
    }

    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    pub(super) fn stats(&mut self) -> DiskStats {
        self.appends.sort();
        self.concurrent.sort();
        let probes = self.bytes_per_second.len();
        DiskStats {
            append_fsync_p50: self.appends.get(self.appends.len() / 2).copied(),
            concurrent_p50: self.concurrent.get(self.concurrent.len() / 2).copied(),
            concurrent_p99: self.concurrent.get(self.concurrent.len() * 99 / 100).copied(),
            bytes_per_second: (probes > 0).then(|| self.bytes_per_second.iter().sum::<f64>() / probes as f64),
        }
    }
}

fn with_temp_file<T>(
    directory: &Path,
    number: usize,
    work: impl FnOnce(&mut File) -> io::Result<T>,
) -> io::Result<T> {
    let path = directory.join(format!("trunkline-probe-{}-{number}", std::process::id()));
    let result = File::create(&path).and_then(|mut file| work(&mut file));
    fs::remove_file(&path)?;
    result
}

fn concurrent(directory: &Path, block: &[u8]) -> io::Result<Vec<Duration>> {
    let append_to = |number| {
        with_temp_file(directory, number, |file| append(file, block, CONCURRENT_APPENDS, CONCURRENT_INTERVAL))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..FILES).map(|number| scope.spawn(move || append_to(number))).collect();
        let mut times = Vec::new();
        for thread in threads {
            times.extend(thread.join().map_err(|_| io::Error::other("a probe has panicked"))??);
        }
        Ok(times)
    })
}

/// Times up to `count` appends, each with an fsync, sleeping for `pause` before each.
#[allow(clippy::disallowed_methods, reason = "a real disk takes real time")]
fn append(file: &mut File, block: &[u8], count: usize, pause: Duration) -> io::Result<Vec<Duration>> {
    let started = std::time::Instant::now();
    let mut times = Vec::with_capacity(count);
    while times.len() < count && started.elapsed() < TIME_MAX {
        std::thread::sleep(pause);
        let since = std::time::Instant::now();
        file.write_all(block)?;
        file.sync_data()?;
        times.push(since.elapsed());
    }
    Ok(times)
}

#[allow(clippy::disallowed_methods, reason = "a real disk takes real time")]
#[allow(clippy::cast_precision_loss, reason = "informational value")]
fn measure_throughput(file: &mut File, random: &[u8]) -> io::Result<f64> {
    let started = std::time::Instant::now();
    let group = &random[..GROUP_BYTES.min(random.len())];
    let mut written = 0;
    while written < BYTES_MAX && started.elapsed() < TIME_MAX {
        file.write_all(group)?;
        file.sync_data()?;
        written += group.len();
    }
    Ok(written as f64 / started.elapsed().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_measures_and_cleans_up() {
        let directory = std::env::temp_dir().join(format!("trunkline-disk-test-{}", std::process::id()));
        fs::create_dir(&directory).expect("created");
        let mut disk = DiskProbe::new(&directory, vec![7; 1 << 20].into(), 100);
        assert_eq!(disk.stats(), DiskStats::default());
        disk.probe(false).await.expect("probed");
        let speed = disk.stats();
        assert!(speed.append_fsync_p50.is_some_and(|time| time > Duration::ZERO), "{speed:?}");
        assert!(speed.concurrent_p99 >= speed.concurrent_p50 && speed.concurrent_p50.is_some(), "{speed:?}");
        assert_eq!(speed.bytes_per_second, None);
        assert_eq!(fs::read_dir(&directory).expect("read").count(), 0);
        fs::remove_dir(&directory).expect("removed");
        assert!(disk.probe(false).await.is_err(), "there is no such directory");
    }
}
