//! The entry point of the `trunkline` binary. The implementation is in this package's library.

use std::ffi::{c_int, c_long};
use std::process::ExitCode;

use mimalloc::MiMalloc;
use trunkline_node::Trunkline;

/// A message passes through many threads, which free each other's allocations. That pattern causes contention
/// in glibc's arenas.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    configure_purge_delay();
    #[cfg(target_os = "linux")]
    configure_huge_pages();
    let trunkline = Trunkline::from_args();
    trunkline.runtime().block_on(trunkline.run())
}

/// Makes mimalloc return free memory to the system every 10 s, unless `MIMALLOC_PURGE_DELAY` sets another time in
/// milliseconds. Call it before any thread starts, because mimalloc's options are not synchronized.
///
/// Each purge also takes the buffers that were freed a moment ago. With the default of 1 s, a busy server takes page faults
/// for all its large buffers again every second.
#[expect(unsafe_code, reason = "the mimalloc crate has no function that sets an option")]
fn configure_purge_delay() {
    /// `mi_option_purge_delay` in `mimalloc.h`.
    const PURGE_DELAY_OPTION: c_int = 15;
    const PURGE_DELAY_MS: c_long = 10_000;
    unsafe extern "C" {
        fn mi_option_set_default(option: c_int, value: c_long);
    }
    // SAFETY: The declaration matches `mimalloc.h`, the function checks the option's range, and no other thread runs yet.
    unsafe { mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MS) };
}

/// Disables transparent huge pages unless `MIMALLOC_ALLOW_THP` enables them (docs/benchmarks/README.md).
///
/// Huge pages save CPU time with gigabytes of caches, but freeing a chunk of a large payload leaves the rest
/// of its huge page resident.
#[cfg(target_os = "linux")]
fn configure_huge_pages() {
    let is_enabled = std::env::var_os("MIMALLOC_ALLOW_THP").is_some_and(|value| value == "1" || value == "2");
    // If a sandbox rejects the call, the system's setting applies.
    let _ = rustix::thread::disable_transparent_huge_pages(!is_enabled);
}
