//! Bugs in saving and restoring a topic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use trunkline_api::v1::{GetTopicRangeResponse, ListSavedSubscriptionsResponse, backup_service};
use trunkline_api::{Message as _, Status};
use trunkline_types::{ProducerId, checksum};
use trunkline_wire::internal::{
    AppendRequest, OrderRestoreProducersRequest, Record, RecordBody, order_service, store_service,
};

use super::tamper::{Tamper, TamperStream, edit, edits_responses, lock};

/// Changes each restored record on its way to a store.
#[derive(Clone, Copy, Debug)]
pub(super) struct EditsRestoredRecords(pub(super) fn(&mut Record));

impl Tamper for EditsRestoredRecords {
    fn stream(&self, path: &'static str) -> Option<Box<dyn TamperStream>> {
        (path == store_service::APPEND.path()).then(|| Box::new(*self) as Box<dyn TamperStream>)
    }
}

impl TamperStream for EditsRestoredRecords {
    fn request(&mut self, frame: Bytes) -> Bytes {
        edit(frame, |request: &mut AppendRequest| {
            let records = request.records.iter_mut().filter_map(|append| append.record.as_mut());
            records.filter(|record| record.producer_id[..] == ProducerId::RESTORE.0).for_each(self.0);
        })
    }
}

/// Makes the ordering group give the record the next ID, whatever its original ID is.
pub(super) fn drop_sequence(record: &mut Record) {
    (record.producer_id, record.producer_sequence) = (Bytes::new(), 0);
}

/// Removes the original commit time and deduplication key from the record.
pub(super) fn drop_original(record: &mut Record) {
    let body = RecordBody::decode(record.body.clone()).expect("a pop server encoded it");
    record.body = RecordBody { restored: None, ..body }.encode_to_vec().into();
    record.checksum = checksum(&record.body);
}

/// Restores all sequence numbers under another producer ID, so the real producers have no state.
#[derive(Clone, Copy, Debug)]
pub(super) struct LosesProducers;

impl Tamper for LosesProducers {
    fn request(&self, path: &'static str, request: Bytes) -> Bytes {
        if path != order_service::RESTORE_PRODUCERS.path() {
            return request;
        }
        edit(request, |request: &mut OrderRestoreProducersRequest| {
            for producer in &mut request.producers {
                producer.producer_id = Bytes::from_static(&[1; 16]);
            }
        })
    }
}

/// Removes the acknowledgements above the position from each saved subscription.
pub(super) fn saves_only_positions() -> Arc<dyn Tamper> {
    edits_responses(
        backup_service::LIST_SAVED_SUBSCRIPTIONS.path(),
        |page: &mut ListSavedSubscriptionsResponse| {
            page.subscriptions.iter_mut().for_each(|saved| saved.acknowledged.clear());
        },
    )
}

/// Once a subscription has been saved, the range of its dead-letter topic keeps the last ID that was read before.
#[derive(Debug, Default)]
pub(super) struct KeepsEarlierLastIds {
    /// The last ID that was returned for each topic, by name.
    last_ids: Mutex<BTreeMap<String, u64>>,
    dead_letter_topics: Mutex<BTreeSet<String>>,
}

impl Tamper for KeepsEarlierLastIds {
    fn response(
        &self,
        path: &'static str,
        _: &Bytes,
        result: Result<Bytes, Status>,
    ) -> Result<Bytes, Status> {
        if path == backup_service::LIST_SAVED_SUBSCRIPTIONS.path() {
            return Ok(edit(result?, |page: &mut ListSavedSubscriptionsResponse| {
                let policies = page
                    .subscriptions
                    .iter()
                    .filter_map(|saved| saved.options.as_ref()?.dead_letter.as_ref());
                lock(&self.dead_letter_topics).extend(policies.map(|policy| policy.topic.clone()));
            }));
        }
        if path != backup_service::GET_TOPIC_RANGE.path() {
            return result;
        }
        Ok(edit(result?, |range: &mut GetTopicRangeResponse| {
            let name = range.topic.as_ref().map(|topic| topic.name.clone()).unwrap_or_default();
            let is_frozen = lock(&self.dead_letter_topics).contains(&name);
            let mut last_ids = lock(&self.last_ids);
            let last_id = last_ids.entry(name).or_insert(range.last_id);
            if is_frozen { range.last_id = *last_id } else { *last_id = range.last_id }
        }))
    }
}
