//! Bugs in restoring a topic.

use bytes::Bytes;
use trunkline_api::Message as _;
use trunkline_types::{ProducerId, checksum};
use trunkline_wire::internal::{
    AppendRequest, OrderRestoreProducersRequest, Record, RecordBody, order_service, store_service,
};

use super::tamper::{Tamper, TamperStream, edit};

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
