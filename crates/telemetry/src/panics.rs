//! Turns every panic into a log line and the end of the process.

use std::backtrace::Backtrace;
use std::panic::{self, PanicHookInfo};

/// The guard returned by [`abort_on_panic`]. While it exists, a panic aborts the process. Dropping it restores the
/// default panic hook.
#[must_use = "panics abort the process only while the guard exists"]
#[derive(Debug)]
pub struct AbortOnPanic(());

/// Makes a panic on any thread log an error and abort the process, until the guard is dropped.
///
/// Without this, a panic ends only its own task or thread, and the rest of the server keeps reporting that it is
/// healthy. Drop the guard before the async runtime, because tasks may panic while the runtime is torn down.
pub fn abort_on_panic() -> AbortOnPanic {
    panic::set_hook(Box::new(|info| {
        log(info);
        std::process::abort();
    }));
    AbortOnPanic(())
}

fn log(info: &PanicHookInfo<'_>) {
    let panic = info.payload_as_str().unwrap_or("no message");
    let location = info.location().map(ToString::to_string);
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(panic, location, backtrace = %Backtrace::capture(), "aborting after a panic");
    } else {
        eprintln!("aborting after a panic: {info}");
    }
}

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        drop(panic::take_hook());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    const CHILD: &str = "TRUNKLINE_TEST_PANIC";
    const SIGABRT: i32 = 6;

    /// Runs itself again as a child process, in which a background thread panics.
    #[test]
    fn panic_aborts_the_process() {
        if std::env::var_os(CHILD).is_some() {
            let _telemetry = crate::init(&crate::Options::default(), "test").unwrap();
            let _guard = abort_on_panic();
            let _ = std::thread::Builder::new().spawn(|| panic!("broken invariant")).unwrap().join();
            return;
        }
        let child = Command::new("sh")
            .args(["-c", "ulimit -c 0; exec \"$0\" --nocapture panic_aborts_the_process"])
            .arg(std::env::current_exe().unwrap())
            .env(CHILD, "1")
            .env_remove("RUST_LOG")
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&child.stderr);
        assert_eq!(child.status.signal(), Some(SIGABRT), "{log}");
        assert!(["ERROR", "broken invariant", "panics.rs"].iter().all(|part| log.contains(part)), "{log}");
    }
}
