//! Reads by time at the end of a run, to show whether commit time has recovered from wrong clocks.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::v1::{AckLevel, ReadRequest, pop_service};
use trunkline_testkit::process::EPOCH_MS;
use trunkline_wire::convert::timestamp;

use super::{ERROR_BACKOFF, Load, PUSH_TIMEOUT};
use crate::oracle::TimeRead;

const TOPIC: &str = "times";
const RETRY_FOR: Duration = Duration::from_secs(30);

impl Load {
    /// Pushes a message, waits for `pause`, pushes another, and records where a read from the end of the pause starts.
    pub async fn read_by_time(&self, pause: Duration) {
        let until = Instant::now() + RETRY_FOR;
        let mut read = self.try_read_by_time(pause).await;
        while read.is_err() && Instant::now() < until {
            sleep(ERROR_BACKOFF).await;
            read = self.try_read_by_time(pause).await;
        }
        self.shared.oracle.with(|record| record.time_read = Some(read.map_err(|error| error.to_string())));
    }

    async fn try_read_by_time(&self, pause: Duration) -> Result<TimeRead, Status> {
        let client = &self.shared.clients[0][0];
        client.push(TOPIC, "before", AckLevel::Ordered, PUSH_TIMEOUT).await?;
        sleep(pause).await;
        let now_ms = EPOCH_MS + u64::try_from(self.shared.oracle.now().as_millis()).unwrap_or(0);
        let expected = client.push(TOPIC, "after", AckLevel::Ordered, PUSH_TIMEOUT).await?.message_id;
        let request = ReadRequest {
            topic: TOPIC.to_owned(),
            from_time: Some(timestamp::from_ms(now_ms)),
            wait: PUSH_TIMEOUT.try_into().ok(),
            ..ReadRequest::default()
        };
        let response = client.call(pop_service::READ, &request).await?;
        Ok(TimeRead { expected, found: response.messages.first().map(|first| first.message_id) })
    }
}
