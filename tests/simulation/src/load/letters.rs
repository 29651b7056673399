//! Reads the dead-letter topic, and moves to the next datacenter after an error.

use std::sync::Arc;
use std::time::Duration;

use trunkline_wire::v1::{ReadRequest, ReceivedMessage, pop_service};

use super::{AFTER_ERROR, Shared};

/// The dead-letter topic of all subscriptions in the run.
pub(super) const TOPIC: &str = "dead-letters";
const ASK: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(800);

pub(super) async fn run(shared: Arc<Shared>) {
    let (mut at, mut next) = (0, 1);
    loop {
        tokio::time::sleep(PAUSE).await;
        let request = ReadRequest { topic: TOPIC.to_owned(), from: next, ..ReadRequest::default() };
        match shared.clients[at][at].call_within(ASK, pop_service::READ, &request).await {
            Ok(response) => {
                response.messages.iter().for_each(|letter| note(&shared, letter));
                next = response.next.max(1);
            }
            Err(_) => {
                at = (at + 1) % shared.clients.len();
                tokio::time::sleep(AFTER_ERROR).await;
            }
        }
    }
}

/// Records a dead letter's ID under its source subscription and original ID.
fn note(shared: &Shared, letter: &ReceivedMessage) {
    let said = |name: &str| {
        let attributes = letter.message.as_ref().map(|message| &message.attributes);
        attributes.and_then(|attributes| attributes.get(&format!("trunkline-dead-letter-{name}"))).cloned()
    };
    let topic =
        said("topic").and_then(|name| (0..shared.plan.topics).find(|&at| shared.plan.topic(at) == name));
    let id = said("message-id").and_then(|id| id.parse().ok());
    shared.oracle.with(|record| match (topic, said("consumer"), id) {
        (Some(topic), Some(consumer), Some(id)) => {
            let subscription = record.subscriptions.entry((topic, consumer)).or_default();
            subscription.letters.entry(id).or_default().insert(letter.message_id);
        }
        _ => record.foreign.push(format!("dead letter {} is nobody's", letter.message_id)),
    });
}
