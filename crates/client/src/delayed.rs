//! Client methods that list and cancel the delayed messages of a topic.

use trunkline_api::Status;
use trunkline_api::v1::{
    CancelDelayedMessagesRequest, CancelDelayedMessagesResponse, ListDelayedMessagesRequest,
    ListDelayedMessagesResponse, pop_service,
};
use trunkline_types::limits::CANCEL_IDS_MAX;

use crate::client::Client;

impl Client {
    /// Returns the next delayed messages that are waiting, by partition and then in the order of their arrival. The page
    /// is empty only if it is the last one.
    ///
    /// # Errors
    /// Returns the status of the failed call. It needs the `manage` permission.
    pub async fn list_delayed_messages(
        &self,
        request: &ListDelayedMessagesRequest,
    ) -> Result<ListDelayedMessagesResponse, Status> {
        let mut request = request.clone();
        loop {
            let page = self.call_idempotent(pop_service::LIST_DELAYED_MESSAGES, &request).await?;
            if !page.messages.is_empty() || page.next_page_token.is_empty() {
                return Ok(page);
            }
            request.page_token = page.next_page_token;
        }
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
            let response = self.call_idempotent(pop_service::CANCEL_DELAYED_MESSAGES, &request).await?;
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
