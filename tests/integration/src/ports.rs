//! Allocates TCP ports, so that tests can run their clusters at the same time.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::{LazyLock, Mutex, PoisonError};

use rand::RngExt as _;

/// Ports are allocated in blocks of this size.
const BLOCK: u16 = 100;
/// Block numbers. These ports are below the range that outgoing connections use.
const BLOCKS: Range<u16> = 120..320;

/// Returns the first of `count` consecutive free ports.
///
/// Blocks are allocated in rotation, so a test keeps its ports while its cluster is stopped. The rotation starts at a
/// random block to avoid other test processes.
///
/// # Panics
/// If there are no such ports.
pub fn free(count: u16) -> u16 {
    static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::rng().random_range(BLOCKS)));
    let mut next = NEXT.lock().unwrap_or_else(PoisonError::into_inner);
    let blocks = count.div_ceil(BLOCK);
    for _ in BLOCKS {
        let first = if *next + blocks > BLOCKS.end { BLOCKS.start } else { *next };
        *next = first + blocks;
        let base = first * BLOCK;
        if (base..base + count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return base;
        }
    }
    panic!("there are no {count} consecutive free ports");
}
