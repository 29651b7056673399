//! Reads the dead-letter topic, and moves to the next datacenter after an error.

use std::sync::Arc;
use std::time::Duration;

use trunkline_api::v1::{ReadRequest, ReceivedMessage, pop_service};

use super::{ERROR_BACKOFF, LoadContext};
use crate::calls::CALL_TIMEOUT;

/// The dead-letter topic of all subscriptions in the run.
pub(super) const TOPIC: &str = "dead-letters";
const PAUSE: Duration = Duration::from_millis(800);

pub(super) async fn run(shared: Arc<LoadContext>) {
    let (mut datacenter, mut next) = (0, 1);
    loop {
        tokio::time::sleep(PAUSE).await;
        let request = ReadRequest { topic: TOPIC.to_owned(), from: next, ..ReadRequest::default() };
        match shared.clients[datacenter][datacenter]
            .call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request)
            .await
        {
            Ok(response) => {
                response.messages.iter().for_each(|dead_letter| record_dead_letter(&shared, dead_letter));
                next = response.next.max(1);
            }
            Err(_) => {
                datacenter = (datacenter + 1) % shared.clients.len();
                tokio::time::sleep(ERROR_BACKOFF).await;
            }
        }
    }
}

/// Records a dead letter's ID under its source subscription and original ID.
fn record_dead_letter(shared: &LoadContext, dead_letter: &ReceivedMessage) {
    let attribute = |name: &str| {
        let attributes = dead_letter.message.as_ref().map(|message| &message.attributes);
        attributes.and_then(|attributes| attributes.get(&format!("trunkline-dead-letter-{name}"))).cloned()
    };
    let topic =
        attribute("topic").and_then(|name| (0..shared.plan.topics).find(|&at| shared.plan.topic(at) == name));
    let id = attribute("message-id").and_then(|id| id.parse().ok());
    shared.oracle.with(|record| match (topic, attribute("consumer"), id) {
        (Some(topic), Some(consumer), Some(id)) => {
            let subscription = record.subscriptions.entry((topic, consumer)).or_default();
            subscription.dead_letters.entry(id).or_default().insert(dead_letter.message_id);
        }
        _ => {
            record.unexpected.push(format!("dead letter {} matches no subscription", dead_letter.message_id))
        }
    });
}
