//! Reads CPU time and disk activity from Linux's /proc and /sys.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::process::Command;
use tokio::time::sleep;

/// The unit of CPU time in /proc (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;
/// The machine counts as quiet if it uses less than `QUIET_CORES` during `QUIET_WINDOW`.
const QUIET_CORES: f64 = 0.5;
const QUIET_WINDOW: Duration = Duration::from_millis(300);

/// The machine's counters at one moment.
pub struct Counters {
    time: Instant,
    server_cpu: f64,
    client_cpu: f64,
    machine_cpu: f64,
    disk_flushes: f64,
}

/// The resources that were used during a period.
pub struct Usage {
    pub seconds: f64,
    pub server_cores: f64,
    pub client_cores: f64,
    pub other_cores: f64,
    /// Cache flushes that the kernel sent to all disks.
    pub disk_flushes: f64,
}

impl Counters {
    /// Reads the counters. `servers` are process IDs.
    pub fn now(servers: &[u32]) -> Self {
        Self {
            time: Instant::now(),
            server_cpu: servers.iter().map(|pid| process_cpu(&read(&format!("/proc/{pid}/stat")))).sum(),
            client_cpu: process_cpu(&read("/proc/self/stat")),
            machine_cpu: machine_cpu(),
            disk_flushes: disk_flushes(),
        }
    }

    pub fn since(&self, start: &Self) -> Usage {
        let seconds = (self.time - start.time).as_secs_f64();
        let server_cores = (self.server_cpu - start.server_cpu) / seconds;
        let client_cores = (self.client_cpu - start.client_cpu) / seconds;
        let other_cores = (self.machine_cpu - start.machine_cpu) / seconds - server_cores - client_cores;
        let disk_flushes = self.disk_flushes - start.disk_flushes;
        Usage { seconds, server_cores, client_cores, other_cores, disk_flushes }
    }
}

/// Returns the resources that are used during the next `duration`.
pub async fn observe(servers: &[u32], duration: Duration) -> Usage {
    let start = Counters::now(servers);
    sleep(duration).await;
    Counters::now(servers).since(&start)
}

/// Writes dirty pages to disk, and waits up to `timeout` for the machine to become quiet.
pub async fn wait_until_quiet(timeout: Duration) -> Result<()> {
    Command::new("sync").status().await?;
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline && observe(&[], QUIET_WINDOW).await.other_cores >= QUIET_CORES {}
    Ok(())
}

/// Returns the bytes that a process has written to disks so far, without those of files that it deleted before they
/// reached a disk.
pub fn written_bytes(pid: u32) -> f64 {
    let io = read(&format!("/proc/{pid}/io"));
    let field = |name: &str| {
        io.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok()).unwrap_or_default()
    };
    field("write_bytes:") - field("cancelled_write_bytes:")
}

pub fn cpu_model() -> String {
    let info = read("/proc/cpuinfo");
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    model.map_or("unknown CPU", |(_, name)| name.trim()).to_owned()
}

/// Returns the user and system time in a /proc/PID/stat line, in seconds.
fn process_cpu(stat: &str) -> f64 {
    // The process name is in parentheses and may contain any character.
    sum_fields(stat.rsplit(')').next().unwrap_or_default(), &[11, 12]) / TICKS_PER_SECOND
}

/// Returns the busy time of all cores in seconds: user, nice, system, irq and softirq.
fn machine_cpu() -> f64 {
    sum_fields(&read("/proc/stat"), &[1, 2, 3, 6, 7]) / TICKS_PER_SECOND
}

fn disk_flushes() -> f64 {
    let disks = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    disks.map(|disk| sum_fields(&read(&format!("{}/stat", disk.path().display())), &[15])).sum()
}

/// Adds up the whitespace-separated fields at these zero-based `indexes`.
fn sum_fields(text: &str, indexes: &[usize]) -> f64 {
    indexes.iter().filter_map(|&index| text.split_whitespace().nth(index)?.parse::<f64>().ok()).sum()
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_cpu_skips_the_name() {
        assert_eq!(process_cpu("7 (a) 1 2) S 1 7 7 0 -1 4194304 90 0 0 0 150 50 900 900 20 0"), 2.0);
    }
}
