//! Runs the code of `trunkline backup` against a simulated cluster.

use std::any::Any;
use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::timeout;
use trunkline_api::method::Unary;
use trunkline_api::v1::{self, backup_service};
use trunkline_api::{Code, Message, Status};
use trunkline_backup::{Cluster, CreateOptions, Error, Location, RestoreOptions};
use trunkline_testkit::Client;
use trunkline_types::access::AccessPolicy;
use trunkline_types::limits::PAYLOAD_CHUNK_BYTES;
use trunkline_types::{FeatureState, FeatureVersion, checksum};

use super::clients::{Clients, non_empty, not_readable_yet};
use crate::calls::CALL_TIMEOUT;
use crate::plan::between;

/// The mean time that the listing of subscriptions takes, as in a cluster with many topics. Jobs fail meanwhile.
const LISTING_TIME: Duration = Duration::from_secs(4);
/// The same for the listing of offsets. Transactions commit meanwhile.
const OFFSETS_TIME: Duration = Duration::from_millis(500);
/// A restore sends at most this many messages at a time, and pauses between them. It thus meets several faults.
const BATCH_MESSAGES_MAX: usize = 8;
const BATCH_INTERVAL: Duration = Duration::from_millis(1_500);
const RESTORE_ATTEMPTS: usize = 3;

/// The data that a backup has received from the cluster.
#[derive(Debug, Default)]
pub(super) struct Saved {
    pub(super) subscriptions: Vec<v1::SavedSubscription>,
    pub(super) offsets: Vec<v1::SavedOffsets>,
    pub(super) messages: Vec<v1::SavedMessage>,
    pub(super) large_payloads: Vec<Vec<u8>>,
}

/// Backs up some topics to memory, and restores them. It sees no other topics, and no access policy.
pub(super) struct BackupTool<'a> {
    clients: &'a Clients,
    topics: &'a [&'a str],
    location: Location,
    saved: RefCell<Saved>,
    topic_ids: RefCell<Vec<u64>>,
}

impl<'a> BackupTool<'a> {
    pub(super) fn new(clients: &'a Clients, topics: &'a [&'a str]) -> Self {
        Self {
            clients,
            topics,
            location: Location::in_memory(),
            saved: RefCell::default(),
            topic_ids: RefCell::default(),
        }
    }

    /// Takes a backup. Fails unless it is complete.
    pub(super) async fn create(&self) -> Result<Saved, Status> {
        let options = CreateOptions { full: false, rate: None, now: || SystemTime::UNIX_EPOCH };
        let backup = Box::pin(trunkline_backup::create(self, &self.location, &options, &|_| {})).await;
        match backup.map_err(to_status)?.missing.first() {
            Some(gap) => Err(Status::data_loss(gap.to_string())),
            None => Ok(self.saved.take()),
        }
    }

    /// Restores `topic` as `name`. Repeats the restore if a fault has stalled it, or if another one has completed the topic.
    pub(super) async fn restore(&self, topic: &str, name: &str) -> Result<(), Status> {
        let (topic, rename) = (Some(topic.to_owned()), Some(name.to_owned()));
        let options = RestoreOptions { topic, rename, ..RestoreOptions::default() };
        let mut attempts = 0;
        loop {
            attempts += 1;
            let restored = Box::pin(trunkline_backup::restore(self, &self.location, &options, &|_| {})).await;
            let Err(error) = restored else { return Ok(()) };
            let is_repeated = match &error {
                Error::Cluster(status) => status.code() == Code::FailedPrecondition,
                other => matches!(other, Error::Stalled { .. }),
            };
            if !is_repeated || attempts == RESTORE_ATTEMPTS {
                return Err(to_status(error));
            }
        }
    }

    /// Makes a call take as long as it would with more data.
    async fn slow_down(&self, request: &mut dyn Any) {
        if request.is::<v1::ListSavedSubscriptionsRequest>() {
            self.clients.pause(LISTING_TIME).await;
        } else if request.is::<v1::ListSavedOffsetsRequest>() {
            self.clients.pause(OFFSETS_TIME).await;
        } else if let Some(request) = request.downcast_mut::<v1::RestoreMessagesRequest>() {
            request.messages.truncate(between(&self.clients.random, 1, BATCH_MESSAGES_MAX));
            if !self.clients.is_recovered() {
                self.clients.pause(BATCH_INTERVAL).await;
            }
        }
    }

    /// Records a response. Rejects an empty page, because a fault can last longer than a backup waits for a message.
    fn record(&self, request: &dyn Any, response: &dyn Any) -> Result<(), Status> {
        let mut saved = self.saved.borrow_mut();
        if let Some(page) = response.downcast_ref::<v1::ListSavedSubscriptionsResponse>() {
            saved.subscriptions.extend_from_slice(&page.subscriptions);
        } else if let Some(page) = response.downcast_ref::<v1::ListSavedOffsetsResponse>() {
            // A page has the offsets of all topics, and the last attempt counts.
            let (all, own) = (page.consumer_groups.iter().zip(&page.topic_ids), self.topic_ids.borrow());
            saved.offsets =
                all.filter(|(_, id)| own.contains(id)).map(|(offsets, _)| offsets.clone()).collect();
        } else if let Some(page) = response.downcast_ref::<v1::ReadSavedMessagesResponse>()
            && request.downcast_ref::<v1::ReadSavedMessagesRequest>().is_some_and(|read| !read.waiting)
        {
            saved.messages.extend(non_empty(page.messages.clone())?);
        }
        Ok(())
    }
}

fn to_status(error: Error) -> Status {
    match error {
        Error::Cluster(status) => status,
        other => Status::internal(other.to_string()),
    }
}

impl Cluster for BackupTool<'_> {
    async fn cluster_id(&self) -> Result<u64, Status> {
        Ok(self.clients.range(self.topics[0]).await?.cluster_id)
    }

    async fn features(&self) -> Result<FeatureState, Status> {
        Ok(FeatureState::finalized(FeatureVersion::LATEST))
    }

    async fn list_topics(&self) -> Result<Vec<v1::Topic>, Status> {
        let mut topics = Vec::new();
        for name in self.topics {
            topics.extend(self.clients.range(name).await?.topic);
        }
        self.topic_ids.replace(topics.iter().map(|topic| topic.topic_id).collect());
        Ok(topics)
    }

    async fn delete_topic(&self, name: &str) -> Result<(), Status> {
        Err(Status::internal(format!("the backup of topic {name} is damaged")))
    }

    async fn policy(&self) -> Result<AccessPolicy, Status> {
        Ok(AccessPolicy::default())
    }

    async fn add_policy(&self, _: &AccessPolicy) -> Result<(), Status> {
        Err(Status::internal("the restore of one topic has changed the access policy"))
    }

    async fn fetch(&self, topic: &v1::TopicReference, id: u64, _: bool) -> Result<Vec<u8>, Status> {
        let fetch = async |client: &Client| match client.fetch(&topic.name, id).await {
            Err(error) if error.code() == Code::NotFound => Err(not_readable_yet()),
            result => result,
        };
        let payload = self.clients.retry(fetch).await?;
        self.saved.borrow_mut().large_payloads.push(payload.clone());
        Ok(payload)
    }

    async fn restore_large_message(
        &self,
        topic: v1::TopicReference,
        message: v1::SavedMessage,
        gap_position: Option<v1::GapPosition>,
        payload: Bytes,
    ) -> Result<u64, Status> {
        let chunks = payload.chunks(PAYLOAD_CHUNK_BYTES as usize);
        let first = v1::RestoreLargeMessageRequest {
            topic: Some(topic),
            message: Some(message),
            chunk_checksums: chunks.clone().map(checksum).collect(),
            chunk: Bytes::new(),
            gap_position,
        };
        let upload = async |client: &Client| -> Result<u64, Status> {
            let (requests, mut responses) = client.open(backup_service::RESTORE_LARGE_MESSAGE).await?;
            // The response stream reports a failed send.
            let _ = requests.send(&first).await;
            for chunk in chunks.clone().map(|chunk| payload.slice_ref(chunk)) {
                let _ = requests.send(&v1::RestoreLargeMessageRequest { chunk, ..Default::default() }).await;
            }
            Ok(responses.next().await?.ok_or_else(|| Status::unknown("the stream has ended"))?.next_id)
        };
        let attempt = async |client: &Client| {
            let uploaded = timeout(2 * CALL_TIMEOUT, upload(client)).await;
            uploaded.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
        };
        self.clients.retry(attempt).await
    }

    async fn call<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        method: Unary<Q, A>,
        mut request: Q,
    ) -> Result<A, Status> {
        self.slow_down(&mut request).await;
        let attempt = async |client: &Client| -> Result<A, Status> {
            let response = client.call_with_timeout(CALL_TIMEOUT, method, &request).await?;
            self.record(&request, &response)?;
            Ok(response)
        };
        self.clients.retry(attempt).await
    }
}
