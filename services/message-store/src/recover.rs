//! Rebuilds the store's in-memory state from disk at startup. It reads no records: the end of each open log
//! comes from the runs of its last write.

use std::collections::BTreeMap;

use bytes::Bytes;
use trunkline_ordering::store::{Boots, Catalog, Effect, LogNo};
use trunkline_ports::{Batch, ScanLimit, Space, Storage, StorageError};
use trunkline_types::{Boot, Lane, NodeId};
use trunkline_wire::internal::AppliedHash;

use crate::error::StartError;
use crate::keys::{self, LogRow, Meta, PayloadNo, PeerProgress, TopicRow};
use crate::layout::Layout;
use crate::payloads;

const ROWS: ScanLimit = ScanLimit::rows(4_096);

/// The state loaded from disk at startup.
#[derive(Debug)]
pub(crate) struct Recovered {
    /// The catalog as of the last durable write.
    pub(crate) catalog: Catalog,
    /// The newest observed incarnation of each other store.
    pub(crate) boots: Boots,
    /// Effects for the worker to run first, such as loading more index rows.
    pub(crate) effects: Vec<Effect>,
    /// Groups with an interrupted index copy, and the event index that its rows reflect. These copies must be
    /// repeated.
    pub(crate) copying: BTreeMap<u16, u64>,
    pub(crate) undecided: Undecided,
    /// The running hash of each group's latest order events.
    pub(crate) checkpoints: BTreeMap<u16, AppliedHash>,
    /// Groups whose order here differs from a voter's.
    pub(crate) diverged: Vec<u16>,
}

/// The payloads of durable records that are not sequenced yet, by log and sequence. They must be deleted if
/// their log is closed before them.
pub(crate) type Undecided = BTreeMap<(LogNo, u64), PayloadNo>;

/// Loads the store's state, and deletes payloads that have no record.
pub(crate) async fn recover(
    storage: &dyn Storage,
    layout: &Layout,
    me: NodeId,
    boot: Boot,
) -> Result<Recovered, StartError> {
    check_format(storage).await?;
    let (mut copying, mut boots, mut begun) = (BTreeMap::new(), Boots::default(), Batch::new());
    let (mut checkpoints, mut diverged) = (BTreeMap::new(), Vec::new());
    let mut catalog = Catalog::new(layout.held.clone(), layout.map.ordering_groups);
    recover_logs(storage, &mut catalog, me, boot).await?;
    let mut rows = Rows::new(keys::META);
    while let Some((key, value)) = rows.next(storage).await? {
        match keys::meta(&key, &value) {
            Some(Meta::Facts { group, index }) => catalog.recover_group(group, index),
            Some(Meta::Number { log: Some(log), .. }) if catalog.get(log).is_none() => {
                return Err(StartError::Corrupt("meta"));
            }
            Some(Meta::Number { group, number, log }) => catalog.recover_number(group, number, log),
            Some(Meta::Boot { group, node, counter }) => catalog.recover_boot(group, node, counter),
            Some(Meta::Seen { node, boot }) => boots.saw(node, boot),
            Some(Meta::Begun(payload)) => payloads::drop_begun(&mut begun, payload),
            Some(Meta::Copying { group, upto }) => drop(copying.insert(group, upto)),
            Some(Meta::Everywhere { group, index }) => catalog.recover_everywhere(group, index),
            Some(Meta::Checkpoint { group, applied }) => drop(checkpoints.insert(group, applied)),
            Some(Meta::Diverged { group }) => diverged.push(group),
            Some(Meta::PeerProgress { node, progress: PeerProgress { counter, log, end } }) => {
                if let Some(peer) = layout.peer(node).filter(|_| catalog.get(log).is_some()) {
                    catalog.log_mut(log).stored_at(node, counter, peer.datacenter, end);
                }
            }
            None if &key[..] == keys::FORMAT_KEY => {}
            None => return Err(StartError::Corrupt("meta")),
        }
    }
    let mut rows = Rows::new(keys::TOPICS);
    while let Some((key, value)) = rows.next(storage).await? {
        let id = keys::topic_of(&key).ok_or(StartError::Corrupt("topics"))?;
        let row: TopicRow = keys::decode(&value).ok_or(StartError::Corrupt("topics"))?;
        if row.gone {
            catalog.recover_gone(id);
        } else {
            catalog.recover_topic(id, row.name, row.options, row.deleted_at);
        }
    }
    let mut rows = Rows::new(keys::MARKS);
    while let Some((key, value)) = rows.next(storage).await? {
        let id = keys::topic_of(&key).ok_or(StartError::Corrupt("marks"))?;
        let (next, readable) = keys::pair(&value).ok_or(StartError::Corrupt("marks"))?;
        catalog.recover_mark(id, next, readable);
    }
    let mut rows = Rows::new(keys::TRIMS);
    while let Some((key, value)) = rows.next(storage).await? {
        let id = keys::topic_of(&key).ok_or(StartError::Corrupt("trims"))?;
        let (trimmed, purged) = keys::pair(&value).ok_or(StartError::Corrupt("trims"))?;
        catalog.recover_trim(id, trimmed, purged);
    }
    let mut rows = Rows::new(keys::PRODUCERS);
    while let Some((key, value)) = rows.next(storage).await? {
        let (topic, producer) = keys::producer_of(&key).ok_or(StartError::Corrupt("producers"))?;
        let sequences = keys::ranges(&value).ok_or(StartError::Corrupt("producers"))?;
        catalog.recover_producer(topic, producer, sequences);
    }
    let mut effects = Vec::new();
    catalog.recovered(&mut effects);
    for log in catalog.all_open_logs().map(|log| catalog.log(log).name) {
        boots.saw(log.node, log.boot);
    }
    // A payload without a record was never acknowledged, and its transfer will not resume.
    if !begun.is_empty() {
        storage.write(begun).await?;
    }
    let undecided = recover_undecided(storage, &catalog).await?;
    Ok(Recovered { catalog, boots, effects, copying, undecided, checkpoints, diverged })
}

async fn recover_undecided(storage: &dyn Storage, catalog: &Catalog) -> Result<Undecided, StartError> {
    let mut undecided = Undecided::new();
    let logs = catalog.all_open_logs().map(|log| (log, catalog.log(log)));
    for (log, known) in logs.filter(|(_, known)| known.name.lane == Lane::LARGE) {
        let mut from = known.ordered();
        loop {
            let (first, end) = (keys::place(log, from), keys::place_end(log));
            let rows = storage.scan(keys::PAYLOADS, first, end, ROWS).await?;
            for (key, value) in &rows {
                let (_, seq) = keys::place_of(key).ok_or(StartError::Corrupt("payloads"))?;
                let (payload, _) = keys::payload(value).ok_or(StartError::Corrupt("payloads"))?;
                undecided.insert((log, seq), payload);
                from = seq + 1;
            }
            if rows.len() < ROWS.rows {
                break;
            }
        }
    }
    Ok(undecided)
}

/// Checks the format version, or writes it if the storage is new.
async fn check_format(storage: &dyn Storage) -> Result<(), StartError> {
    let key = Bytes::from_static(keys::FORMAT_KEY);
    match storage.get(keys::META, key.clone()).await? {
        Some(value) => {
            let format =
                value[..].try_into().map(u32::from_be_bytes).map_err(|_| StartError::Corrupt("meta"))?;
            if format == keys::FORMAT { Ok(()) } else { Err(StartError::Format(format, keys::FORMAT)) }
        }
        None => {
            let mut batch = Batch::new();
            batch.put(keys::META, key, keys::FORMAT.to_be_bytes().to_vec());
            Ok(storage.write(batch).await?)
        }
    }
}

async fn recover_logs(
    storage: &dyn Storage,
    catalog: &mut Catalog,
    me: NodeId,
    boot: Boot,
) -> Result<(), StartError> {
    let mut rows = Rows::new(keys::LOGS);
    let mut expected = 0;
    while let Some((key, value)) = rows.next(storage).await? {
        let row: LogRow = keys::decode(&value).ok_or(StartError::Corrupt("logs"))?;
        let (name, no) = (row.name(), LogNo(expected));
        if key != keys::log_key(no) {
            return Err(StartError::Corrupt("logs"));
        }
        if name.node == me && name.boot.counter >= boot.counter {
            return Err(StartError::BootBehind { found: name.boot, own: boot });
        }
        expected += 1;
        if row.complete {
            catalog.recover_closed(&name);
            continue;
        }
        let (durable, ordered) = (durable_end(storage, no).await?, ordered_end(storage, no).await?);
        catalog.recover_log(name, row.predecessor, row.closed, durable, ordered);
    }
    Ok(())
}

/// Returns a log's durable end according to its runs. The records themselves may be unreadable; they are
/// repaired when they are read.
async fn durable_end(storage: &dyn Storage, log: LogNo) -> Result<u64, StartError> {
    let last =
        storage.scan_back(keys::RUNS, keys::place(log, 0), keys::place_end(log), ScanLimit::rows(1)).await?;
    let Some((key, value)) = last.first() else { return Ok(1) };
    let (_, seq) = keys::place_of(key).ok_or(StartError::Corrupt("runs"))?;
    let runs = keys::runs(value).ok_or(StartError::Corrupt("runs"))?;
    Ok(seq + runs.iter().map(|run| run.count).sum::<u64>())
}

async fn ordered_end(storage: &dyn Storage, log: LogNo) -> Result<u64, StartError> {
    let last = storage
        .scan_back(keys::ORDERS, keys::place(log, 0), keys::place_end(log), ScanLimit::rows(1))
        .await?;
    let Some((key, value)) = last.first() else { return Ok(1) };
    let (_, seq) = keys::place_of(key).ok_or(StartError::Corrupt("orders"))?;
    let run = keys::order_run(value).ok_or(StartError::Corrupt("orders"))?;
    Ok(seq + run.count)
}

/// Iterates over the rows of a column family, reading one page at a time.
pub(crate) struct Rows {
    space: Space,
    from: Bytes,
    end: Bytes,
    page: std::vec::IntoIter<(Bytes, Bytes)>,
    more: bool,
}

impl Rows {
    pub(crate) fn new(space: Space) -> Self {
        Self::within(space, Bytes::new(), Bytes::from_static(&[0xff; 32]))
    }

    /// Iterates over the keys in `from..end`.
    pub(crate) fn within(space: Space, from: Bytes, end: Bytes) -> Self {
        Self { space, from, end, page: Vec::new().into_iter(), more: true }
    }

    pub(crate) async fn next(
        &mut self,
        storage: &dyn Storage,
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        if self.page.len() == 0 && self.more {
            let rows = storage.scan(self.space, self.from.clone(), self.end.clone(), ROWS).await?;
            self.more = rows.len() == ROWS.rows;
            if let Some((last, _)) = rows.last() {
                self.from = [&last[..], &[0]].concat().into();
            }
            self.page = rows.into_iter();
        }
        Ok(self.page.next())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use trunkline_testkit::{MapBuilder, MemoryStorage};
    use trunkline_types::Role;

    use super::*;

    #[tokio::test]
    async fn number_of_a_missing_log_is_corrupt() {
        let map = Arc::new(MapBuilder::three_datacenters().build());
        let me = map.nodes_of(Role::MessageStore).next().unwrap().id;
        let (storage, mut batch) = (MemoryStorage::new(), Batch::new());
        batch.put(keys::META, keys::number_key(0, 1), keys::number_value(Some(LogNo(7))));
        storage.write(batch).await.unwrap();
        let recovered = recover(&storage, &Layout::new(map, me).unwrap(), me, Boot::default()).await;
        assert!(matches!(recovered, Err(StartError::Corrupt("meta"))));
    }
}
