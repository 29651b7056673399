//! Samples the cluster's memory usage during a run.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};
use trunkline_rpc::Network;

use super::usage::ClusterUsage;

const SAMPLE_EVERY: Duration = Duration::from_secs(5);
/// The fraction of a run that is excluded from the slope, because caches are still filling.
const WARM_UP: f64 = 1.0 / 3.0;
/// Minimum number of samples for a meaningful slope.
const SAMPLES_MIN: usize = 6;

/// The cluster's memory usage over a benchmark run. Each sample is (seconds since the start, resident bytes).
#[derive(Clone, Debug, Default)]
pub struct MemorySamples(Vec<(f64, f64)>);

impl MemorySamples {
    /// Takes samples until the future is dropped.
    pub(super) async fn watch(&mut self, network: &Network, admin: &[String]) -> Infallible {
        let started = Instant::now();
        let mut ticks = interval(SAMPLE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            if let Some(bytes) = ClusterUsage::read(network, admin).await.resident_bytes {
                self.0.push((started.elapsed().as_secs_f64(), bytes));
            }
        }
    }

    /// Returns the cluster's peak resident memory in each minute of the run, in bytes.
    pub fn by_minute(&self) -> Vec<f64> {
        let minutes =
            self.0.chunk_by(|(previous, _), (next, _)| (previous / 60.0).floor() == (next / 60.0).floor());
        minutes.map(|samples| samples.iter().map(|(_, bytes)| *bytes).fold(0.0, f64::max)).collect()
    }

    /// Returns how fast the cluster's memory grew, in bytes per minute, or `None` if there are too few samples. It
    /// is a least-squares fit that ignores the first third of the run, when caches are still filling.
    #[allow(clippy::cast_precision_loss, reason = "few samples")]
    pub fn slope(&self) -> Option<f64> {
        let end = self.0.last()?.0;
        let warm: Vec<_> = self.0.iter().filter(|(at, _)| *at >= end * WARM_UP).collect();
        if warm.len() < SAMPLES_MIN {
            return None;
        }
        let count = warm.len() as f64;
        let mean = |of: fn(&(f64, f64)) -> f64| warm.iter().map(|sample| of(sample)).sum::<f64>() / count;
        let (time, bytes) = (mean(|sample| sample.0), mean(|sample| sample.1));
        let covariance: f64 = warm.iter().map(|(at, resident)| (at - time) * (resident - bytes)).sum();
        let variance: f64 = warm.iter().map(|(at, _)| (at - time).powi(2)).sum();
        Some(covariance / variance * 60.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slope_excludes_warm_up() {
        let samples = |bytes: fn(f64) -> f64| {
            MemorySamples((0..18).map(|number| f64::from(number) * 5.0).map(|at| (at, bytes(at))).collect())
        };
        let flat = samples(|at| if at < 25.0 { at * 1e9 } else { 7e8 });
        assert!(flat.slope().expect("enough samples").abs() < 1.0);
        let grows = samples(|at| 1e8 + at * 1e3);
        assert!((grows.slope().expect("enough samples") - 60_000.0).abs() < 1.0);
        assert_eq!(MemorySamples(vec![(0.0, 1.0); 3]).slope(), None);
        assert_eq!(MemorySamples::default().slope(), None);
    }

    #[test]
    fn by_minute_returns_peaks() {
        let memory = MemorySamples(vec![(0.0, 1.0), (30.0, 5.0), (59.9, 2.0), (60.0, 3.0), (125.0, 4.0)]);
        assert_eq!(memory.by_minute(), [5.0, 3.0, 4.0]);
    }
}
