//! The state of the durable payloads' checksums, from which `Storage::verify` is answered.

use std::collections::BTreeMap;

use bytes::Bytes;
use trunkline_ports::storage::{Change, Verified};
use trunkline_ports::{Batch, ColumnFamily};

use super::Damage;

/// The number of payloads per call of `verify`. It is small, so that a pass takes several calls in a test.
const PAGE_ROWS: usize = 64;
/// A large disk has larger pages, because each call adds up the sizes of all remaining payloads.
const PAGES_MAX: usize = 16;

#[derive(Clone, Debug)]
struct Payload {
    family: ColumnFamily,
    bytes: u64,
    is_damaged: bool,
}

/// The durable payloads by their [`position`], which also serves as the cursor of a pass.
#[derive(Clone, Debug, Default)]
pub(super) struct Checksums(BTreeMap<Vec<u8>, Payload>);

fn position(family: ColumnFamily, key: &[u8]) -> Vec<u8> {
    [family.name.as_bytes(), &[0], key].concat()
}

impl Checksums {
    /// Records a batch that has become durable.
    pub(super) fn apply(&mut self, batch: &Batch) {
        for change in &batch.changes {
            match change {
                Change::Put(family, key, value) if family.has_payloads => {
                    let payload = Payload { family: *family, bytes: value.len() as u64, is_damaged: false };
                    self.0.insert(position(*family, key), payload);
                }
                Change::Delete(family, key) if family.has_payloads => {
                    self.0.remove(&position(*family, key));
                }
                Change::DeleteRange(family, from, to) if family.has_payloads && from < to => {
                    let range = self.0.range(position(*family, from)..position(*family, to));
                    for deleted in range.map(|(position, _)| position.clone()).collect::<Vec<_>>() {
                        self.0.remove(&deleted);
                    }
                }
                _ => {}
            }
        }
    }

    pub(super) fn damage(&mut self, family: ColumnFamily, key: &[u8], damage: Damage) {
        if damage == Damage::Lost {
            self.0.remove(&position(family, key));
        } else if let Some(payload) = self.0.get_mut(&position(family, key)) {
            payload.is_damaged = true;
        }
    }

    pub(super) fn damaged(&self) -> usize {
        self.0.values().filter(|payload| payload.is_damaged).count()
    }

    pub(super) fn verify(&self, cursor: Option<&[u8]>) -> Verified {
        let mut verified = Verified::default();
        let mut rest = self.0.range(cursor.unwrap_or_default().to_vec()..).peekable();
        for (position, payload) in rest.by_ref().take(PAGE_ROWS.max(self.0.len() / PAGES_MAX)) {
            verified.bytes += payload.bytes;
            if payload.is_damaged {
                let key = Bytes::copy_from_slice(&position[payload.family.name.len() + 1..]);
                verified.corrupt.push((payload.family, key));
            }
        }
        verified.next = rest.peek().map(|(position, _)| Bytes::copy_from_slice(position));
        verified.remaining_bytes = rest.map(|(_, payload)| payload.bytes).sum();
        verified
    }
}
