//! A reader without a subscription. It reads topics in its own datacenter and sometimes rewinds to an earlier
//! ID.

use std::sync::Arc;
use std::time::Duration;

use trunkline_api::v1::{ReadRequest, pop_service};

use super::{ERROR_BACKOFF, LoadContext, batches, large};
use crate::calls::CALL_TIMEOUT;
use crate::plan::index;

const PAUSE: Duration = Duration::from_millis(800);

pub(super) async fn run(shared: Arc<LoadContext>, datacenter: usize) {
    let random = shared.random(&format!("reader {datacenter}"));
    let client = shared.clients[datacenter][datacenter].clone();
    let mut next = vec![1; shared.plan.topics];
    loop {
        tokio::time::sleep(PAUSE).await;
        let topic = index(&random, shared.plan.topics);
        if random.one_in(20) {
            next[topic] = 1 + random.below(next[topic]);
        }
        let (name, from) = (shared.plan.topic(topic), next[topic]);
        let request = ReadRequest {
            topic: name,
            from,
            max_messages: 100,
            accept_batches: random.one_in(2),
            ..ReadRequest::default()
        };
        match client.call_with_timeout(CALL_TIMEOUT, pop_service::READ, &request).await {
            Ok(response) => {
                let by = format!("a read in {}", client.name());
                for received in response.messages.iter().flat_map(batches::single_messages) {
                    shared.oracle.record_received(topic, &received, &by);
                }
                if let Some(large_message) =
                    response.messages.iter().find(|received| received.large.is_some())
                {
                    large::fetch_and_verify(&shared, datacenter, topic, large_message).await;
                }
                for range in &response.expired {
                    let description = format!("[{}, {}) of topic {topic}", range.from, range.to);
                    shared.oracle.with(|record| record.expired.push(description));
                }
                next[topic] = response.next.max(1);
            }
            Err(_) => tokio::time::sleep(ERROR_BACKOFF).await,
        }
    }
}
