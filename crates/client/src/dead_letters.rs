//! Client methods that list the dead letters of a subscription and return them to it.

use std::mem;

use trunkline_api::Status;
use trunkline_api::v1::{
    ListDeadLettersRequest, ListDeadLettersResponse, RedriveDeadLettersRequest, RedriveDeadLettersResponse,
    pop_service,
};
use trunkline_rpc::TrafficClass;
use trunkline_types::limits::PAGE_SIZE_MAX;

use crate::client::{CallParams, Client, IDEMPOTENT};
use crate::subscriptions::WAIT_MAX;

impl Client {
    /// Returns the next dead letters of a subscription, oldest first. The page is empty only if it is the last one.
    ///
    /// # Errors
    /// Returns the status of the failed call: `NOT_FOUND` if the topic, the subscription or the dead-letter topic does
    /// not exist.
    pub async fn list_dead_letters(
        &self,
        request: &ListDeadLettersRequest,
    ) -> Result<ListDeadLettersResponse, Status> {
        let mut request = request.clone();
        loop {
            let page = self.call_idempotent(pop_service::LIST_DEAD_LETTERS, &request).await?;
            if !page.dead_letters.is_empty() || page.next_page_token.is_empty() {
                return Ok(page);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Returns the dead letters in `request.ids`, which may be any number, to the subscription in which they failed.
    /// The response's `remaining` is empty.
    ///
    /// Each dead letter is redriven only once, so it is safe to repeat the call.
    ///
    /// # Errors
    /// Returns the status of the failed call. Some of the dead letters may have been redriven.
    pub async fn redrive_dead_letters(
        &self,
        request: &RedriveDeadLettersRequest,
    ) -> Result<RedriveDeadLettersResponse, Status> {
        let (mut request, mut total) = (request.clone(), RedriveDeadLettersResponse::default());
        let mut ids = mem::take(&mut request.ids);
        ids.sort_unstable();
        ids.dedup();
        for chunk in ids.chunks(PAGE_SIZE_MAX) {
            request.ids = chunk.to_vec();
            while !request.ids.is_empty() {
                // The server may have to copy a large payload, which takes longer than an ordinary call.
                let (wait, deadline) = (WAIT_MAX, self.deadline(WAIT_MAX));
                let params = CallParams { class: TrafficClass::Records, kind: IDEMPOTENT, deadline, wait };
                let mut response = self.call(pop_service::REDRIVE_DEAD_LETTERS, &request, params).await?;
                request.ids = mem::take(&mut response.remaining);
                merge(&mut total, response);
            }
        }
        Ok(total)
    }

    /// Like [`Client::redrive_dead_letters`], for all dead letters that the subscription has now. `request.ids` is
    /// ignored. Messages that fail again during the call are not redriven a second time.
    ///
    /// # Errors
    /// Returns the status of the failed call. Some of the dead letters may have been redriven.
    pub async fn redrive_all_dead_letters(
        &self,
        request: &RedriveDeadLettersRequest,
    ) -> Result<RedriveDeadLettersResponse, Status> {
        let (mut request, mut total) = (request.clone(), RedriveDeadLettersResponse::default());
        let mut list = ListDeadLettersRequest {
            topic: request.topic.clone(),
            consumer: request.consumer.clone(),
            dead_letter_topic: request.dead_letter_topic.clone(),
            ..ListDeadLettersRequest::default()
        };
        loop {
            let page = self.list_dead_letters(&list).await?;
            request.ids.clear();
            for dead_letter in page.dead_letters {
                let ids = if dead_letter.redriven { &mut total.already_redriven } else { &mut request.ids };
                ids.extend(dead_letter.message.map(|message| message.message_id));
            }
            // The IDs belong to this topic, even if the subscription's policy changes in the meantime.
            request.dead_letter_topic.clone_from(&page.dead_letter_topic);
            list.dead_letter_topic = page.dead_letter_topic;
            merge(&mut total, self.redrive_dead_letters(&request).await?);
            if page.next_page_token.is_empty() {
                return Ok(total);
            }
            list.page_token = page.next_page_token;
        }
    }
}

fn merge(total: &mut RedriveDeadLettersResponse, part: RedriveDeadLettersResponse) {
    total.redriven.extend(part.redriven);
    total.already_redriven.extend(part.already_redriven);
    total.unverified.extend(part.unverified);
    total.not_found.extend(part.not_found);
}
