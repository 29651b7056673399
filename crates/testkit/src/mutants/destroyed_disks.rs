//! A mutant in which voters track reports by store name, so the reports of a store whose disk was destroyed
//! still count for its replacement.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use trunkline_ports::Host;
use trunkline_types::{LogName, Role};
use trunkline_wire::internal::{LogReport, Report, order_service, session_request};

use super::sessions::{ByName, no_digest, requests};
use super::tamper::{Tamper, TamperStream, lock};

/// Adds the reports of a replaced store to those of its replacement.
#[derive(Clone, Debug, Default)]
pub(super) struct BelievesDestroyedDisks {
    stores: Arc<Mutex<Stores>>,
    /// Node ID of the store that opened this session.
    store: u64,
}

#[derive(Debug, Default)]
struct Stores {
    /// Maps a store's node ID to its name. A replacement has the same name.
    names: BTreeMap<u64, String>,
    /// Maps (store, group) to the progress that the store has reported for each log.
    said: BTreeMap<(u64, u32), BTreeMap<LogName, LogReport>>,
}

impl BelievesDestroyedDisks {
    /// Records the name of a store that is starting.
    pub(super) fn host(&self, host: Host) -> Host {
        if host.identity.role == Role::MessageStore {
            lock(&self.stores).names.insert(host.identity.node.0, host.identity.name.clone());
        }
        host
    }
}

impl Tamper for BelievesDestroyedDisks {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == order_service::SESSION.path()).then(|| ByName::boxed(self.clone()))
    }
}

impl TamperStream for BelievesDestroyedDisks {
    fn request(&mut self, frame: Bytes) -> Bytes {
        requests(frame, |request| match &mut request.what {
            Some(session_request::What::Hello(hello)) => {
                self.store = hello.envelope.unwrap_or_default().node;
            }
            Some(session_request::What::Report(report)) => {
                let mut stores = lock(&self.stores);
                stores.note(self.store, report);
                stores.add_what_was_said_before(self.store, report);
            }
            what if lock(&self.stores).before(self.store).next().is_some() => no_digest(what),
            _ => {}
        })
    }
}

impl Stores {
    /// Returns the other stores with the same name, which are the ones that `store` has replaced.
    fn before(&self, store: u64) -> impl Iterator<Item = u64> + '_ {
        let name = self.names.get(&store);
        let same = self.names.iter().filter(move |(other, known)| **other != store && Some(*known) == name);
        same.map(|(other, _)| *other)
    }

    fn note(&mut self, store: u64, report: &Report) {
        let said = self.said.entry((store, report.group)).or_default();
        for log in &report.logs {
            let Some(Ok(name)) = log.log.map(LogName::try_from) else { continue };
            if log.held == 0 {
                said.remove(&name);
            } else {
                said.insert(name, LogReport { from: log.held, runs: Vec::new(), ..log.clone() });
            }
        }
    }

    fn add_what_was_said_before(&self, store: u64, report: &mut Report) {
        let before = self.before(store).filter_map(|before| self.said.get(&(before, report.group)));
        for old in before.flat_map(BTreeMap::values) {
            match report.logs.iter_mut().find(|log| log.log == old.log) {
                Some(log) if log.held > 0 => log.held = log.held.max(old.held),
                None if report.first => report.logs.push(old.clone()),
                _ => {}
            }
        }
    }
}
