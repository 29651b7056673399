//! Aliases for the log IDs and store IDs that a stream repeats.
//!
//! A log ID takes 30 bytes and is sent about a dozen times while a message is being ordered. The sender
//! therefore assigns it a small number, the alias, when it first sends the ID, and afterwards sends only the
//! alias.
//!
//! An alias is valid only in one direction of one stream. A node that forwards a message sends the full ID or
//! an alias of its own. A new stream starts without aliases, and an unknown alias ends the stream. The scheme
//! relies on gRPC delivering the messages of a stream in order.

mod visit;

use std::collections::BTreeMap;

use trunkline_types::{Incarnation, LogId, NodeId};

use crate::convert::Malformed;
use crate::internal::{self, ForwardedReport};
pub use visit::ContainsLogIds;

/// Maximum number of aliases in one direction of a stream between nodes. An alias is a small number that is sent in
/// place of a long, repeated ID. At the limit, the oldest alias is reassigned.
const ALIASES_MAX: u32 = 1 << 16;

/// The aliases that a sender has assigned. After `max` assignments, the oldest alias is reused.
#[derive(Debug)]
struct AssignedAliases<K> {
    aliases: BTreeMap<K, u32>,
    /// The ID of alias `n` is at index `n - 1`.
    ids: Vec<K>,
    max: u32,
    last: u32,
}

impl<K: Ord + Copy> AssignedAliases<K> {
    fn new(max: u32) -> Self {
        Self { aliases: BTreeMap::new(), ids: Vec::new(), max, last: 0 }
    }

    /// Returns the alias of `id`, and whether this call assigned it.
    fn alias(&mut self, id: K) -> (u32, bool) {
        if let Some(&alias) = self.aliases.get(&id) {
            return (alias, false);
        }
        self.last = self.last % self.max + 1;
        match self.ids.get_mut(self.last as usize - 1) {
            Some(oldest) => drop(self.aliases.remove(&std::mem::replace(oldest, id))),
            None => self.ids.push(id),
        }
        self.aliases.insert(id, self.last);
        (self.last, true)
    }
}

/// The aliases that a receiver has learned.
#[derive(Debug)]
struct KnownAliases<K>(BTreeMap<u32, K>);

impl<K: Copy> KnownAliases<K> {
    fn insert(&mut self, alias: u32, id: K) -> Result<(), Malformed> {
        if alias > ALIASES_MAX {
            return Err(Malformed("number"));
        }
        self.0.insert(alias, id);
        Ok(())
    }

    fn id(&self, alias: u32) -> Result<K, Malformed> {
        self.0.get(&alias).copied().ok_or(Malformed("number"))
    }
}

/// One incarnation of a store.
type Source = (NodeId, Incarnation);

/// Saves bytes on the sending side of one stream between nodes. It replaces origin log IDs and store IDs that the
/// stream has already carried with small numbers, called aliases.
#[derive(Debug)]
pub struct AliasEncoder {
    logs: AssignedAliases<LogId>,
    sources: AssignedAliases<Source>,
}

impl Default for AliasEncoder {
    fn default() -> Self {
        Self::up_to(ALIASES_MAX)
    }
}

impl AliasEncoder {
    fn up_to(max: u32) -> Self {
        Self { logs: AssignedAliases::new(max), sources: AssignedAliases::new(max) }
    }

    /// Replaces each origin log ID in `message` with its alias, a small number. The first use of an alias also
    /// keeps the full ID, so that the receiver learns it. Call this for every message of the stream, in sending
    /// order.
    pub fn encode(&mut self, message: &mut impl ContainsLogIds) {
        let replace = |log: &mut internal::LogId| {
            if let Ok(id) = LogId::try_from(*log) {
                let (alias, is_new) = self.logs.alias(id);
                let full = if is_new { *log } else { internal::LogId::default() };
                *log = internal::LogId { alias, ..full };
            }
            Ok(())
        };
        // The visitor above never fails.
        let _ = message.for_each_log(replace);
    }

    /// Shortens a store's report before one voter forwards it to another. Aliases (small numbers) replace
    /// the identity of the reporting store and, as in [`AliasEncoder::encode`], the origin log IDs.
    pub fn encode_frame(&mut self, frame: &mut ForwardedReport) {
        if let Some(incarnation) = frame.incarnation {
            let (alias, is_new) = self.sources.alias((NodeId(frame.store), incarnation.into()));
            frame.alias = alias;
            if !is_new {
                (frame.store, frame.incarnation) = (0, None);
            }
        }
        self.encode(frame);
    }
}

/// Restores full origin log IDs and store IDs on the receiving side of one stream, where an [`AliasEncoder`] has
/// replaced them with small numbers, called aliases.
#[derive(Debug)]
pub struct AliasDecoder {
    logs: KnownAliases<LogId>,
    sources: KnownAliases<Source>,
}

impl Default for AliasDecoder {
    fn default() -> Self {
        Self { logs: KnownAliases(BTreeMap::new()), sources: KnownAliases(BTreeMap::new()) }
    }
}

impl AliasDecoder {
    /// Replaces the aliases (small numbers) in `message` with the origin log IDs that they stand for. Call it for
    /// every message of the stream, in order.
    ///
    /// # Errors
    /// [`Malformed`] for an unknown alias or an invalid log ID. The caller must end the stream.
    pub fn decode(&mut self, message: &mut impl ContainsLogIds) -> Result<(), Malformed> {
        message.for_each_log(|log| {
            let alias = std::mem::take(&mut log.alias);
            if alias > 0 && log.incarnation.is_some() {
                self.logs.insert(alias, LogId::try_from(*log)?)?;
            } else if alias > 0 {
                *log = self.logs.id(alias)?.into();
            }
            Ok(())
        })
    }

    /// Decodes a store's report that another voter has forwarded. To save bytes, that voter replaced the origin log
    /// IDs and the store's identity with small numbers (aliases). This method puts the full values back.
    ///
    /// # Errors
    /// The same as [`AliasDecoder::decode`].
    pub fn decode_frame(&mut self, frame: &mut ForwardedReport) -> Result<(), Malformed> {
        let alias = std::mem::take(&mut frame.alias);
        match frame.incarnation {
            Some(incarnation) if alias > 0 => {
                self.sources.insert(alias, (NodeId(frame.store), incarnation.into()))?
            }
            None if alias > 0 => {
                let (NodeId(store), incarnation) = self.sources.id(alias)?;
                (frame.store, frame.incarnation) = (store, Some(incarnation.into()));
            }
            Some(_) => {}
            None => return Err(Malformed("frame.incarnation")),
        }
        self.decode(frame)
    }
}

#[cfg(test)]
mod tests;
