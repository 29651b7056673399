//! Reads all pages of a list call.

use trunkline_client::Client;
use trunkline_client::api::{ListSubscriptionsRequest, ListTopicsRequest, Subscription};

use crate::failure::Failure;

/// Returns the matching subscriptions from all pages.
pub(crate) async fn all_subscriptions(
    client: &Client,
    topic: &str,
    consumer: &str,
) -> Result<Vec<Subscription>, Failure> {
    let (topic, consumer) = (topic.to_owned(), consumer.to_owned());
    let mut request = ListSubscriptionsRequest { topic, consumer, ..ListSubscriptionsRequest::default() };
    let mut subscriptions = Vec::new();
    loop {
        let page = client.list_subscriptions(&request).await?;
        subscriptions.extend(page.subscriptions);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(subscriptions);
        }
    }
}

/// Returns the names of the topics that start with `prefix`, from all pages.
pub(crate) async fn topic_names(client: &Client, prefix: &str) -> Result<Vec<String>, Failure> {
    let mut request = ListTopicsRequest { prefix: prefix.to_owned(), ..ListTopicsRequest::default() };
    let mut names = Vec::new();
    loop {
        let page = client.list_topics(&request).await?;
        names.extend(page.topics.into_iter().map(|topic| topic.name));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(names);
        }
    }
}
