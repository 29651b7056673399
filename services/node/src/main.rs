//! See the library of this package.

use std::process::ExitCode;

use clap::Parser as _;
use mimalloc::MiMalloc;
use trunkline_node::Trunkline;

/// A message passes a dozen threads, each of which frees what another allocated: glibc's arenas contend there.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    use_huge_pages_only_if_asked();
    let trunkline = Trunkline::parse();
    trunkline.runtime().block_on(trunkline.run())
}

/// With gigabytes of caches they save processor time. But of each, a large payload's chunk that is freed leaves the rest
/// behind. So they are for whoever sets the allocator's own variable (docs/planet.md).
#[cfg(target_os = "linux")]
fn use_huge_pages_only_if_asked() {
    let is_asked = std::env::var_os("MIMALLOC_ALLOW_THP").is_some_and(|value| value == "1" || value == "2");
    // Where a sandbox refuses it, the system's own setting holds.
    let _ = rustix::thread::disable_transparent_huge_pages(!is_asked);
}
