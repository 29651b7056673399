//! Aliases for the log IDs and store IDs that a stream repeats.
//!
//! A log ID takes 30 bytes and is sent about a dozen times while a message is being ordered. The sender
//! therefore assigns it a small number, the alias, when it first sends the ID, and afterwards sends only the
//! alias.
//!
//! An alias is valid only in one direction of one stream. A node that forwards a message sends the full ID or
//! an alias of its own. A new stream starts without aliases, and an unknown alias ends the stream. The scheme
//! relies on gRPC delivering the messages of a stream in order.

mod names;

use std::collections::BTreeMap;

use trunkline_types::limits::SHORT_NUMBERS_MAX;
use trunkline_types::{Boot, LogName, NodeId};

use crate::convert::Malformed;
use crate::internal::{self, RelayedFrame};
pub use names::NamesLogs;

/// The aliases that a sender has assigned. After `max` assignments, the oldest alias is reused.
#[derive(Debug)]
struct Given<K> {
    numbers: BTreeMap<K, u32>,
    /// The ID of alias `n` is at index `n - 1`.
    names: Vec<K>,
    max: u32,
    last: u32,
}

impl<K: Ord + Copy> Given<K> {
    fn new(max: u32) -> Self {
        Self { numbers: BTreeMap::new(), names: Vec::new(), max, last: 0 }
    }

    /// Returns the alias of `id`, and whether this call assigned it.
    fn number(&mut self, name: K) -> (u32, bool) {
        if let Some(&number) = self.numbers.get(&name) {
            return (number, false);
        }
        self.last = self.last % self.max + 1;
        match self.names.get_mut(self.last as usize - 1) {
            Some(oldest) => drop(self.numbers.remove(&std::mem::replace(oldest, name))),
            None => self.names.push(name),
        }
        self.numbers.insert(name, self.last);
        (self.last, true)
    }
}

/// The aliases that a receiver has learned.
#[derive(Debug)]
struct Heard<K>(BTreeMap<u32, K>);

impl<K: Copy> Heard<K> {
    fn give(&mut self, number: u32, name: K) -> Result<(), Malformed> {
        if number > SHORT_NUMBERS_MAX {
            return Err(Malformed("number"));
        }
        self.0.insert(number, name);
        Ok(())
    }

    fn name(&self, number: u32) -> Result<K, Malformed> {
        self.0.get(&number).copied().ok_or(Malformed("number"))
    }
}

/// One incarnation of a store.
type Source = (NodeId, Boot);

/// Replaces repeated IDs with aliases, on the sending side of one stream.
#[derive(Debug)]
pub struct Shortening {
    logs: Given<LogName>,
    sources: Given<Source>,
}

impl Default for Shortening {
    fn default() -> Self {
        Self::up_to(SHORT_NUMBERS_MAX)
    }
}

impl Shortening {
    fn up_to(max: u32) -> Self {
        Self { logs: Given::new(max), sources: Given::new(max) }
    }

    /// Replaces the log IDs in `message` with aliases. Call it for every message of the stream, in sending
    /// order.
    pub fn shorten(&mut self, message: &mut impl NamesLogs) {
        let shorten = |log: &mut internal::LogName| {
            if let Ok(name) = LogName::try_from(*log) {
                let (number, is_new) = self.logs.number(name);
                let whole = if is_new { *log } else { internal::LogName::default() };
                *log = internal::LogName { number, ..whole };
            }
            Ok(())
        };
        // The visitor above never fails.
        let _ = message.each_log(shorten);
    }

    /// Like [`AliasEncoder::encode`], and also replaces the store and incarnation of a forwarded report.
    pub fn shorten_frame(&mut self, frame: &mut RelayedFrame) {
        if let Some(boot) = frame.boot {
            let (number, is_new) = self.sources.number((NodeId(frame.store), boot.into()));
            frame.number = number;
            if !is_new {
                (frame.store, frame.boot) = (0, None);
            }
        }
        self.shorten(frame);
    }
}

/// Resolves aliases on the receiving side of one stream.
#[derive(Debug)]
pub struct Restoring {
    logs: Heard<LogName>,
    sources: Heard<Source>,
}

impl Default for Restoring {
    fn default() -> Self {
        Self { logs: Heard(BTreeMap::new()), sources: Heard(BTreeMap::new()) }
    }
}

impl Restoring {
    /// Replaces the aliases in `message` with full log IDs. Call it for every message of the stream, in
    /// order.
    ///
    /// # Errors
    /// [`Malformed`] for an unknown alias or an invalid log ID. The caller must end the stream.
    pub fn restore(&mut self, message: &mut impl NamesLogs) -> Result<(), Malformed> {
        message.each_log(|log| {
            let number = std::mem::take(&mut log.number);
            if number > 0 && log.boot.is_some() {
                self.logs.give(number, LogName::try_from(*log)?)?;
            } else if number > 0 {
                *log = self.logs.name(number)?.into();
            }
            Ok(())
        })
    }

    /// Like [`AliasDecoder::decode`], and also restores the store and incarnation of a forwarded report.
    ///
    /// # Errors
    /// The same as [`AliasDecoder::decode`].
    pub fn restore_frame(&mut self, frame: &mut RelayedFrame) -> Result<(), Malformed> {
        let number = std::mem::take(&mut frame.number);
        match frame.boot {
            Some(boot) if number > 0 => self.sources.give(number, (NodeId(frame.store), boot.into()))?,
            None if number > 0 => {
                let (NodeId(store), boot) = self.sources.name(number)?;
                (frame.store, frame.boot) = (store, Some(boot.into()));
            }
            Some(_) => {}
            None => return Err(Malformed("frame.boot")),
        }
        self.restore(frame)
    }
}

#[cfg(test)]
mod tests;
