//! Merges adjacent rows of `orders` whose records are trimmed, anywhere in a log. A log then has at most one
//! such row between two rows of retained records, however long other topics of its bucket keep their messages.
//!
//! A purge writes a [`MergeMarker`] for each block of a log in which it deletes records. The markers are a queue on
//! disk, so a restart loses no work, and a merge reads only rows near the purged ones.

use std::collections::BTreeSet;

use bytes::Bytes;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{Catalog, LogNo, TRIMMED_TOPIC};
use trunkline_ports::Batch;
use trunkline_types::{MessageId, Sequence};

use crate::disk::keys::{self, MergeMarker};
use crate::disk::loader::{MergePage, TopicRows};

/// The minimum number of rows that are deleted with a range tombstone, which slows down later reads.
const RANGE_ROWS_MIN: usize = 64;

/// Adds the markers that become due when the messages of `page` below the ID `below` are purged. Returns whether
/// there are any.
pub(super) fn mark_purged(batch: &mut Batch, page: &TopicRows, below: MessageId) -> bool {
    let purged = page.runs.iter().filter(|run| run.end() <= below);
    let mut due: BTreeSet<MergeMarker> = purged.map(|run| MergeMarker::due(run.log, run.seq)).collect();
    for waiting in page.merges.iter().filter(|marker| marker.after.1 < below) {
        batch.delete(keys::MERGES, waiting.key());
        due.insert(MergeMarker::due(waiting.log, waiting.block));
    }
    due.iter().for_each(|marker| batch.put(keys::MERGES, marker.key(), Bytes::new()));
    !due.is_empty()
}

/// Adds the merges of `page` to `batch`, and deletes the markers that the page covers.
pub(super) fn merge(batch: &mut Batch, catalog: &Catalog, page: &MergePage) {
    let Some(last) = page.last else { return };
    let after_last = MergeMarker { block: last.block + 1, ..last };
    batch.delete_range(keys::MERGES, keys::topic_key(MergeMarker::DUE.0), after_last.key());
    for (&log, orders) in &page.logs {
        let plan = catalog.plan_merge(&orders.runs, &orders.discarded_runs, &orders.kept_until);
        for rows in plan.merged {
            replace_with_one_row(batch, log, &orders.runs[rows]);
        }
        for (seq, run, until) in plan.kept {
            batch.put(keys::ORDERS, keys::record_key(log, seq), keys::kept_discarded_value(&run, until));
            let marker = MergeMarker { after: (run.topic, until), ..MergeMarker::due(log, seq) };
            batch.put(keys::MERGES, marker.key(), Bytes::new());
        }
    }
}

fn replace_with_one_row(batch: &mut Batch, log: LogNo, rows: &[(Sequence, OrderedRun)]) {
    let Some((&(first, _), rest)) = rows.split_first() else { return };
    let count: u64 = rows.iter().map(|(_, run)| run.count).sum();
    if rest.len() >= RANGE_ROWS_MIN {
        batch.delete_range(
            keys::ORDERS,
            keys::record_key(log, first + 1),
            keys::record_key(log, first + count),
        );
    } else {
        rest.iter().for_each(|(seq, _)| batch.delete(keys::ORDERS, keys::record_key(log, *seq)));
    }
    let trimmed =
        OrderedRun { topic: TRIMMED_TOPIC, first_id: OrderedRun::DISCARDED, count, producer_seq: None };
    batch.put(keys::ORDERS, keys::record_key(log, first), keys::order_value(&trimmed));
}
