//! A subscriber that uses one Consume stream after another. It acks, nacks, extends deadlines, and sometimes
//! abandons the stream.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_api::v1::{ConsumeExtension, ConsumeNack, ConsumeRequest, ConsumeResponse};
use trunkline_rpc::Sender;

use super::subscriber::{ReceivedDelivery, Subscriber};
use super::{ERROR_BACKOFF, LoadContext, batches};
use crate::calls::consume;
use crate::plan;

/// The subscriber abandons a stream that is idle for this long. This is not an error, because there may be no
/// messages.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const CREDIT: u32 = 40;
const CREDIT_BYTES: u64 = 200_000;

pub(super) async fn run(shared: Arc<LoadContext>, plan: plan::Subscriber) {
    let mut subscriber = Subscriber::new(shared, plan);
    subscriber.start().await;
    loop {
        if !stream(&mut subscriber).await {
            subscriber.fail_over().await;
        }
        subscriber.check_position().await;
    }
}

/// Runs one stream. Returns `false` if it failed or the server closed it.
async fn stream(subscriber: &mut Subscriber) -> bool {
    let first = subscriber.consume_request(CREDIT, CREDIT_BYTES);
    let Ok((sender, mut receiver)) = consume(subscriber.client(), &first).await else { return false };
    let responses = 1 + subscriber.random.below(30);
    for _ in 0..responses {
        match timeout_at(Instant::now() + IDLE_TIMEOUT, receiver.next()).await {
            Ok(Ok(Some(response))) => {
                if !handle_response(subscriber, response, &sender).await {
                    return false;
                }
            }
            Ok(Ok(None) | Err(_)) => return false,
            Err(_) => break,
        }
    }
    tokio::time::sleep(ERROR_BACKOFF).await;
    true
}

/// Acks most deliveries in `response`. Nacks, extends or ignores the rest. Returns `false` if the stream has
/// closed.
async fn handle_response(
    subscriber: &mut Subscriber,
    response: ConsumeResponse,
    sender: &Sender<ConsumeRequest>,
) -> bool {
    let deliveries = batches::single_deliveries(&response.deliveries);
    let received: Vec<ReceivedDelivery> =
        deliveries.iter().filter_map(|delivery| subscriber.record_delivery(delivery, None)).collect();
    subscriber.record_expired(&response.expired);
    if received.is_empty() {
        return true;
    }
    let credit_messages = u32::try_from(received.len()).unwrap_or(0);
    let credit_bytes = deliveries.iter().map(bytes).sum();
    let mut request = ConsumeRequest { credit_messages, credit_bytes, ..ConsumeRequest::default() };
    let (mut acked, mut nacked) = (Vec::new(), Vec::new());
    for delivery in received {
        match subscriber.random.below(20) {
            0 => {
                let delay = Duration::from_millis(subscriber.random.below(1_000)).try_into().ok();
                request.nacks.push(ConsumeNack {
                    token: delivery.token.clone(),
                    delay,
                    error: String::new(),
                });
                nacked.push(delivery);
            }
            1 => {
                let deadline = Duration::from_secs(5).try_into().ok();
                request.extensions.push(ConsumeExtension { token: delivery.token, deadline });
            }
            2 => {}
            _ => acked.push(delivery),
        }
    }
    request.acks = subscriber.tokens(&acked);
    subscriber.record_acks(&acked);
    subscriber.release(&nacked);
    sender.send(&request).await.is_ok()
}

fn bytes(delivery: &trunkline_api::v1::Delivery) -> u64 {
    let message = delivery.message.as_ref().and_then(|received| received.message.as_ref());
    message.map_or(0, |message| (message.payload.len() + message.key.len()) as u64)
}
