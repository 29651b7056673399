//! Fails the calls that find no message in a datacenter that is cut off. Every API waits through this module.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trunkline_cluster::topics::TopicClient;
use trunkline_rpc::process::failure_timeout;
use trunkline_types::TopicName;

use crate::error::PopError;

/// Runs `call`, which waits up to `wait` for a message of `topic`. `is_empty` returns whether a response has none.
///
/// If the datacenter is cut off, the result is [`PopError::CutOff`] instead of an empty response or a long wait. The call
/// first gets most of the failure timeout to return the messages that the datacenter has.
pub(crate) async fn unless_cut_off<R>(
    topics: &TopicClient,
    topic: &TopicName,
    wait: Duration,
    call: Pin<&mut impl Future<Output = Result<R, PopError>>>,
    is_empty: impl FnOnce(&R) -> bool,
) -> Result<R, PopError> {
    let started = Instant::now();
    let cut_off = async {
        loop {
            topics.wait_until_cut_off(topic).await;
            sleep_until(started + failure_timeout() * 3 / 4).await;
            if topics.is_cut_off(topic) {
                return;
            }
        }
    };
    let response = tokio::select! {
        biased;
        result = call => result?,
        () = cut_off, if !wait.is_zero() => return Err(PopError::CutOff),
    };
    if is_empty(&response) && topics.is_cut_off(topic) {
        return Err(PopError::CutOff);
    }
    Ok(response)
}
