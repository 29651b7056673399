//! The fake stores' handlers for dead letters: Append and Upload.

use trunkline_ports::{Receiver, Responder};
use trunkline_types::{TopicId, checksum};
use trunkline_wire::internal::{
    AppendRequest, AppendResponse, AppendResult, Duplicate, Ordered, Record, UploadRequest, UploadResponse,
    append_result,
};
use trunkline_wire::{Status, status};

use super::FakeBackend;

impl FakeBackend {
    /// Serves an upload of a large payload, which precedes its record.
    pub(super) async fn upload(
        self,
        mut requests: Receiver<UploadRequest>,
        responses: Responder<UploadResponse>,
    ) -> Result<(), Status> {
        let first = requests.next().await?.expect("a hello");
        let upload = self.with(|data| {
            data.uploads.push(Vec::new());
            data.uploads.len()
        });
        let _ = responses.send(&UploadResponse { upload: upload as u64, written: 0 }).await;
        let mut written = 0;
        while let Some(request) = requests.next().await? {
            assert_eq!(checksum(&request.chunk), request.checksum);
            let bytes = self.with(|data| {
                data.uploads[upload - 1].extend_from_slice(&request.chunk);
                data.uploads[upload - 1].len() as u64
            });
            assert!(bytes <= first.bytes);
            written += 1;
            let _ = responses.send(&UploadResponse { upload: 0, written }).await;
        }
        Ok(())
    }

    /// Serves an Append stream. Orders each record immediately, unless it is a duplicate or a fault is
    /// injected.
    pub(super) async fn append(
        &self,
        mut requests: Receiver<AppendRequest>,
        responses: Responder<AppendResponse>,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            let mut results = Vec::new();
            for append in request.records {
                let topic = TopicId(append.record.as_ref().unwrap().topic_id);
                let result = if self.with(|data| data.rejects_appends) {
                    let full = status::disk_full("the disk is full");
                    append_result::Kind::Rejected(status::to_message(&full))
                } else if self.with(|data| data.deleted.contains(&topic)) {
                    append_result::Kind::Rejected(status::to_message(&status::not_found(
                        "the topic was deleted",
                    )))
                } else if self.with(|data| data.at_producer_limit)
                    && append.record.as_ref().is_some_and(|record| !record.producer_id.is_empty())
                {
                    let limit = status::producer_limit("too many producers");
                    append_result::Kind::Rejected(status::to_message(&limit))
                } else {
                    let record = append.record.unwrap();
                    let producer_seq = (record.producer_id.clone(), record.producer_sequence);
                    let message_id = self.with(|data| {
                        let records = data.records.entry(topic).or_default();
                        let is_same = |existing: &Record| {
                            !producer_seq.0.is_empty()
                                && (&existing.producer_id, existing.producer_sequence)
                                    == (&producer_seq.0, producer_seq.1)
                        };
                        if records.iter().any(is_same) {
                            return None;
                        }
                        records.push(record);
                        let id = records.len() as u64;
                        if let Some(upload) = append.upload.checked_sub(1) {
                            let upload = usize::try_from(upload).expect("the upload ID fits in usize");
                            data.payloads.insert((topic, id), data.uploads[upload].clone());
                        }
                        Some(id)
                    });
                    self.changed.send_modify(|version| *version += 1);
                    match message_id {
                        Some(message_id) => append_result::Kind::Ordered(Ordered { message_id }),
                        None => append_result::Kind::Duplicate(Duplicate {}),
                    }
                };
                results.push(AppendResult { tag: append.tag, kind: Some(result) });
            }
            responses.send(&AppendResponse { hello: None, results }).await.unwrap();
        }
        Ok(())
    }
}
