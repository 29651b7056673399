//! Resolves a start position (latest, earliest, an ID or a time) to a message ID, for Subscribe, Seek and
//! Read.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_types::TopicId;
use trunkline_wire::convert::timestamp;
use trunkline_wire::v1::start_position::At;
use trunkline_wire::{Status, status};

use crate::stores::StoreClient;

/// Resolves start positions by querying the stores.
pub(crate) struct StartResolver {
    stores: Arc<StoreClient>,
}

impl StartResolver {
    pub(crate) fn new(stores: Arc<StoreClient>) -> Arc<Self> {
        Arc::new(Self { stores })
    }

    /// Returns the first ID to deliver. `field` is the request field to name in errors.
    ///
    /// `Latest` resolves to a store's watermark + 1, so it includes every message whose push starts after
    /// this call. An explicit ID may be at most one above the highest watermark of any reachable store.
    pub(crate) async fn resolve(
        &self,
        topic: TopicId,
        at: &At,
        field: &str,
        deadline: Instant,
    ) -> Result<u64, Status> {
        match at {
            At::Latest(_) => Ok(self.stores.bounds(topic, deadline).await?.watermark + 1),
            At::Earliest(_) => Ok(self.stores.bounds(topic, deadline).await?.earliest.max(1)),
            At::MessageId(id) => {
                let nearest_watermark = self.stores.bounds(topic, deadline).await?.watermark;
                if *id <= nearest_watermark + 1 {
                    return Ok(*id);
                }
                match self.stores.watermark_highest(topic, deadline).await.max(nearest_watermark) {
                    highest if *id <= highest + 1 => Ok(*id),
                    highest => Err(out_of_range(field, *id, highest)),
                }
            }
            At::Time(time) => {
                let at_ms = timestamp::to_ms(time).ok_or_else(|| invalid_time(&format!("{field}.time")))?;
                self.at_time(topic, at_ms, deadline).await
            }
        }
    }

    /// Returns the first ID that was ordered at or after `at_ms`, or the next ID if there is none. See
    /// [`StoreClient::first_at`] for the precision.
    pub(crate) async fn at_time(&self, topic: TopicId, at_ms: u64, deadline: Instant) -> Result<u64, Status> {
        self.stores.first_at(topic, at_ms, deadline).await
    }

    /// Returns the first ID to deliver in a topic that was just created, and so is empty.
    pub(crate) fn resolve_in_new_topic(at: &At, field: &str) -> Result<u64, Status> {
        match at {
            At::MessageId(id) if *id > 1 => Err(out_of_range(field, *id, 0)),
            _ => Ok(1),
        }
    }
}

pub(crate) fn invalid_time(field: &str) -> Status {
    status::invalid(field, "is before 1970, or is not a valid timestamp")
}

fn out_of_range(field: &str, id: u64, highest: u64) -> Status {
    Status::out_of_range(format!(
        "{field}.message_id is {id}, the highest message that can be read is {highest}: at most {} is allowed",
        highest + 1
    ))
}
