//! Runs `trunkline` as a child process whose output goes to a log file.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child as OsChild, Command, ExitStatus, Stdio};
use std::time::Duration;

use trunkline_testkit::eventually;

use crate::binary::trunkline;

/// Time that a process may take to drain and exit.
const DRAIN_MAX: Duration = Duration::from_secs(30);
/// Number of log lines that a failure message shows.
const LINES_SHOWN: usize = 40;

/// A running `trunkline`. Killed when dropped.
pub struct Child {
    name: String,
    process: OsChild,
    log: PathBuf,
}

impl fmt::Debug for Child {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Child").field(&self.name).finish()
    }
}

impl Child {
    /// Starts the process and appends its output to `log`.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    pub fn start<A: AsRef<OsStr>>(name: &str, args: impl IntoIterator<Item = A>, log: &Path) -> Self {
        Self::start_with(name, args, [], log)
    }

    /// Like [`Child::start`], with additional environment variables.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    pub fn start_with<A: AsRef<OsStr>>(
        name: &str,
        args: impl IntoIterator<Item = A>,
        environment: impl IntoIterator<Item = (&'static str, String)>,
        log: &Path,
    ) -> Self {
        let output = File::options().create(true).append(true).open(log).expect("the log can be written");
        let errors = output.try_clone().expect("a file can be shared");
        let mut command = command();
        command.args(args).envs(environment).stdin(Stdio::null()).stdout(output).stderr(errors);
        let process = command.spawn();
        let process = process.expect("trunkline can be run");
        Self { name: name.to_owned(), process, log: log.to_owned() }
    }

    /// Asserts that the process is still running.
    ///
    /// # Panics
    /// Panics with the tail of the log if the process has exited.
    pub fn assert_running(&mut self) {
        if let Ok(Some(status)) = self.process.try_wait() {
            panic!("{} has ended with {status}:\n{}", self.name, tail(&self.log));
        }
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Sends SIGKILL without waiting.
    pub fn start_kill(&self) {
        self.signal("KILL");
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Panics
    /// Panics if the process does not exit successfully in time.
    pub async fn terminate(&mut self) {
        self.signal("TERM");
        let status = self.wait().await;
        assert!(status.success(), "{} has ended with {status}:\n{}", self.name, tail(&self.log));
    }

    /// Suspends the process with SIGSTOP.
    pub fn pause(&self) {
        self.signal("STOP");
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Sends SIGINT, like Ctrl-C.
    pub fn interrupt(&self) {
        self.signal("INT");
    }

    /// Waits for the process to exit and returns its status.
    pub async fn wait(&mut self) -> ExitStatus {
        eventually(DRAIN_MAX, "the end of a process", async || self.process.try_wait().ok().flatten()).await
    }

    fn signal(&self, name: &str) {
        // Use the shell's built-in `kill`, because some machines lack the program.
        let sent = Command::new("sh").arg("-c").arg(format!("kill -{name} {}", self.process.id())).status();
        assert!(sent.is_ok_and(|status| status.success()), "failed to signal {} with SIG{name}", self.name);
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns a command for the binary, without the test's `TRUNKLINE_*` and `RUST_LOG` variables.
pub fn command() -> Command {
    let mut command = Command::new(trunkline());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TRUNKLINE_") {
            command.env_remove(name);
        }
    }
    command.env_remove("RUST_LOG").env("NO_COLOR", "1");
    command
}

/// Returns the last lines of `log`.
pub fn tail(log: &Path) -> String {
    let text = fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n")
}

/// Asserts that `log` reports no problems.
///
/// # Panics
/// Panics if the log contains a WARN line, an ERROR line or a panic. Warnings about lost peers, quorums and disk space
/// are expected, because tests stop nodes and share a disk.
pub fn assert_clean(log: &Path) {
    let text = fs::read(log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let found = problem_lines(&text);
    assert!(found.is_empty(), "warnings or errors in {}:\n{}", log.display(), found.join("\n"));
}

fn problem_lines(log: &str) -> Vec<&str> {
    let is_bad = |line: &str| {
        let level = |level: &str| {
            // The level is the second word of a text line, or a field of a JSON line.
            line.split_whitespace().nth(1) == Some(level) || line.contains(&format!("\"level\":\"{level}\""))
        };
        (level("WARN") && !line.contains("trunkline_node::events::"))
            || level("ERROR")
            || line.contains("panicked at")
    };
    log.lines().filter(|line| is_bad(line)).take(LINES_SHOWN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_warnings_errors_and_panics() {
        let log = "2027-01-15T08:00:00.000000Z  INFO trunkline_push: WARN and ERROR are words\n\
                   2027-01-15T08:00:00.000000Z  WARN trunkline_push: the disk is slow\n\
                   {\"timestamp\":\"2027\",\"level\":\"ERROR\",\"message\":\"the disk is full\"}\n\
                   thread 'main' panicked at src/main.rs:1:1:\n";
        let found = problem_lines(log);
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(!found.iter().any(|line| line.contains("are words")), "{found:?}");
    }
}
