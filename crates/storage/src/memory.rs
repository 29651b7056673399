//! The block cache and write buffer budget that all databases of one process share, which keeps many small
//! databases cheap.

use std::fmt;

use rocksdb::{Cache, WriteBufferManager};
use trunkline_types::ByteSizeExt as _;

use crate::options::Options;

/// The shared RocksDB block cache and write buffer budget. Create one per process and pass it to every
/// database. Cheap to clone.
#[derive(Clone)]
pub struct SharedMemory {
    pub(crate) cache: Cache,
    pub(crate) write_buffers: WriteBufferManager,
}

impl fmt::Debug for SharedMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedMemory")
            .field("cache_bytes", &self.cache.get_usage())
            .field("write_buffer_bytes", &self.write_buffers.get_usage())
            .finish()
    }
}

impl SharedMemory {
    /// Creates the block cache and the write buffer budget, with the sizes `options.block_cache` and
    /// `options.write_buffers`.
    pub fn new(options: &Options) -> Self {
        Self {
            cache: Cache::new_lru_cache(options.block_cache.as_usize()),
            // Writers never stall on this limit. Above it, the database that is writing flushes earlier.
            write_buffers: WriteBufferManager::new_write_buffer_manager(
                options.write_buffers.as_usize(),
                false,
            ),
        }
    }
}
