//! Client methods that describe and manage topics and their delayed messages.

use std::ops::Range;
use std::time::Duration;

use trunkline_api::v1::{
    CancelDelayedMessagesRequest, CancelDelayedMessagesResponse, CreateTopicRequest, DeleteTopicRequest,
    GetTopicRequest, GetTopicResponse, ListDelayedMessagesRequest, ListDelayedMessagesResponse,
    ListSlowProducersRequest, ListTopicsRequest, ListTopicsResponse, SlowProducer, Topic, TopicOptions,
    TrimPartitionRequest, UpdateTopicRequest, log_service, pop_service, topic_service,
};
use trunkline_api::{Message, Status, method::Unary, partitions};
use trunkline_rpc::TrafficClass;
use trunkline_types::limits::CANCEL_IDS_MAX;
use trunkline_types::{Partition, PartitionCount};

use crate::client::Client;
use crate::retry::with_progress;

impl Client {
    /// Returns one page of topics, sorted by name.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn list_topics(&self, request: &ListTopicsRequest) -> Result<ListTopicsResponse, Status> {
        self.call_idempotent(topic_service::LIST_TOPICS, request).await
    }

    /// Creates a topic, or returns it if it already exists.
    ///
    /// # Errors
    /// Returns the status of the failed call: `ALREADY_EXISTS` if the topic exists, and has another value for an
    /// option that is set in `options`.
    pub async fn create_topic(&self, topic: &str, options: TopicOptions) -> Result<Topic, Status> {
        let request = CreateTopicRequest { topic: topic.to_owned(), options: Some(options) };
        let response = self.call_idempotent(topic_service::CREATE_TOPIC, &request).await?;
        response.topic.ok_or_else(|| Status::internal("the response contains no topic"))
    }

    /// Changes a topic's options, and returns the updated topic.
    ///
    /// `paths` names the fields of `options` to apply, as in a protobuf field mask. A path such as `labels.team`
    /// names one entry. Without paths, the options and entries that are set are changed.
    ///
    /// # Errors
    /// Returns the status of the failed call: `NOT_FOUND` if the topic does not exist, and `FAILED_PRECONDITION` if it is
    /// compacted and would get more partitions.
    pub async fn update_topic(
        &self,
        topic: &str,
        options: TopicOptions,
        paths: &[&str],
    ) -> Result<Topic, Status> {
        self.send_update(topic, options, paths, false).await
    }

    /// Like [`Self::update_topic`], but may add partitions to a compacted topic. See
    /// [`UpdateTopicRequest::confirm_moved_keys`] for the consequences.
    ///
    /// # Errors
    /// Fails like [`Self::update_topic`].
    pub async fn update_topic_moving_keys(
        &self,
        topic: &str,
        options: TopicOptions,
        paths: &[&str],
    ) -> Result<Topic, Status> {
        self.send_update(topic, options, paths, true).await
    }

    async fn send_update(
        &self,
        topic: &str,
        options: TopicOptions,
        paths: &[&str],
        confirm_moved_keys: bool,
    ) -> Result<Topic, Status> {
        let paths = paths.iter().map(|&path| path.to_owned()).collect();
        let update_mask = Some(prost_types::FieldMask { paths });
        let request = UpdateTopicRequest {
            topic: topic.to_owned(),
            options: Some(options),
            update_mask,
            confirm_moved_keys,
        };
        let response = self.call_idempotent(topic_service::UPDATE_TOPIC, &request).await?;
        response.topic.ok_or_else(|| Status::internal("the response contains no topic"))
    }

    /// Returns a topic's description, and for each partition the range of message IDs that can be read in the datacenter
    /// that answers the call.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn topic(&self, topic: &str) -> Result<GetTopicResponse, Status> {
        self.call_idempotent(topic_service::GET_TOPIC, &GetTopicRequest { topic: topic.to_owned() }).await
    }

    /// Like [`Self::topic`], but leaves a datacenter that is cut off, for this call and the following ones. The result has
    /// `cut_off` set only if no other datacenter has returned a current one.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn current_topic(&self, topic: &str) -> Result<GetTopicResponse, Status> {
        let found = self.topic(topic).await?;
        let Some(endpoint) = self.inner.serving().filter(|_| found.cut_off && self.can_fail_over()) else {
            return Ok(found);
        };
        self.inner.record_cut_off(endpoint);
        Ok(self.topic(topic).await.unwrap_or(found))
    }

    /// Like [`Self::current_topic`], for a caller that relies on the message IDs. Fails while a restore is adding to them.
    pub(crate) async fn readable_topic(&self, topic: &str) -> Result<GetTopicResponse, Status> {
        let found = self.current_topic(topic).await?;
        if found.topic.as_ref().is_some_and(Topic::is_restoring) {
            return Err(trunkline_api::status::topic_restoring(topic));
        }
        Ok(found)
    }

    /// Returns the number of a topic's partitions.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn partition_count(&self, topic: &str) -> Result<PartitionCount, Status> {
        Ok(self.topic(topic).await?.topic.unwrap_or_default().partition_count())
    }

    /// Returns [this client's partition](Self::in_partition) of the topic `found`, and its retained IDs.
    ///
    /// # Errors
    /// `WRONG_PARTITION`, as a read would return it.
    pub(crate) fn own_partition(&self, found: &GetTopicResponse) -> Result<(Partition, Range<u64>), Status> {
        let mut all = retained_ids(found);
        let count =
            u32::try_from(all.len()).ok().and_then(PartitionCount::new).unwrap_or(PartitionCount::MAX);
        let partition = partitions::named("partition", self.partition_number(), count)?;
        Ok((partition, all.swap_remove(partition.index()).1))
    }

    /// Deletes a topic, and returns whether it existed.
    ///
    /// The result can also be `false` if this call deleted the topic, but the response was lost and the client
    /// retried.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn delete_topic(&self, topic: &str) -> Result<bool, Status> {
        self.call_idempotent(
            topic_service::DELETE_TOPIC,
            &DeleteTopicRequest { topic: topic.to_owned(), if_drained: false },
        )
        .await
        .map(|response| response.deleted)
    }

    /// Makes the messages of a partition below the ID `below` expire, even if they are not acknowledged. Returns the lowest
    /// ID that has not expired.
    ///
    /// # Errors
    /// `OUT_OF_RANGE` if `below` is above the partition's next ID. `CHANGE_PENDING` while a datacenter lacks some of the
    /// messages; they then expire later.
    pub async fn trim_partition(&self, topic: &str, partition: u32, below: u64) -> Result<u64, Status> {
        // In the request, 0 would mean all messages.
        let request = TrimPartitionRequest { topic: topic.to_owned(), partition, below: below.max(1) };
        Ok(self.call_idempotent(topic_service::TRIM_PARTITION, &request).await?.earliest)
    }

    /// Returns the Kafka producers of a topic that the round trip between datacenters has limited in the last minute.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn slow_producers(&self, topic: &str) -> Result<Vec<SlowProducer>, Status> {
        let request = ListSlowProducersRequest { topic: topic.to_owned() };
        Ok(self.call_idempotent(log_service::LIST_SLOW_PRODUCERS, &request).await?.producers)
    }

    /// Makes an idempotent unary call with the default deadline and no long poll.
    pub(crate) async fn call_idempotent<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        self.call(method, request, self.idempotent(TrafficClass::Calls, Duration::ZERO)).await
    }

    /// Repeats a list call until `visit` accepts a page or the page is the last one, and returns that page. `visit` also
    /// returns the page's `next_page_token`.
    pub(crate) async fn list_until<Q: Message + Clone, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
        page_token: fn(&mut Q) -> &mut String,
        mut visit: impl FnMut(&A) -> (bool, &String),
    ) -> Result<A, Status> {
        let mut request = request.clone();
        loop {
            let page = self.call_idempotent(method, &request).await?;
            let (is_accepted, next_page_token) = visit(&page);
            if is_accepted || next_page_token.is_empty() {
                return Ok(page);
            }
            page_token(&mut request).clone_from(next_page_token);
        }
    }

    /// Returns the next delayed messages that are waiting, by partition and then in the order of their arrival. The page
    /// is empty only if it is the last one.
    ///
    /// # Errors
    /// Returns the status of the failed call. It needs the `manage` permission.
    pub async fn list_delayed_messages(
        &self,
        request: &ListDelayedMessagesRequest,
    ) -> Result<ListDelayedMessagesResponse, Status> {
        self.list_until(
            pop_service::LIST_DELAYED_MESSAGES,
            request,
            |request| &mut request.page_token,
            |page| (!page.messages.is_empty(), &page.next_page_token),
        )
        .await
    }

    /// Cancels the delayed messages with these delay IDs, which may be any number. It is safe to repeat the call.
    ///
    /// # Errors
    /// Returns the status of the failed call. Some of the messages may have been cancelled.
    pub async fn cancel_delayed_messages(
        &self,
        topic: &str,
        delay_ids: &[u64],
    ) -> Result<CancelDelayedMessagesResponse, Status> {
        let mut total = CancelDelayedMessagesResponse::default();
        for chunk in delay_ids.chunks(CANCEL_IDS_MAX) {
            let request = CancelDelayedMessagesRequest {
                topic: topic.to_owned(),
                delay_ids: chunk.to_vec(),
                all: false,
            };
            let response = self.call_idempotent(pop_service::CANCEL_DELAYED_MESSAGES, &request).await;
            let response = response.map_err(|error| with_progress(error, "cancelled", total.cancelled))?;
            total.cancelled += response.cancelled;
            total.not_waiting.extend(response.not_waiting);
        }
        Ok(total)
    }

    /// Cancels all delayed messages of `topic` that are waiting, and returns their number.
    ///
    /// # Errors
    /// Returns the status of the failed call. The messages may have been cancelled.
    pub async fn cancel_all_delayed_messages(&self, topic: &str) -> Result<u64, Status> {
        let request =
            CancelDelayedMessagesRequest { topic: topic.to_owned(), delay_ids: Vec::new(), all: true };
        Ok(self.call_idempotent(pop_service::CANCEL_DELAYED_MESSAGES, &request).await?.cancelled)
    }
}

/// Returns each partition of a topic, with the IDs that can be read in the datacenter that has responded.
pub(crate) fn retained_ids(found: &GetTopicResponse) -> Vec<(Partition, Range<u64>)> {
    let further = found.partitions.iter().skip(1).map(|info| (info.earliest, info.watermark));
    let all = std::iter::once((found.earliest, found.watermark)).chain(further);
    PartitionCount::MAX
        .partitions()
        .zip(all.map(|(earliest, watermark)| earliest.max(1)..watermark + 1))
        .collect()
}
