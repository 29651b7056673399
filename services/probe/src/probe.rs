//! Starts and owns the tasks of a running probe.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use trunkline_client::Status;
use trunkline_client::api::ReceiptState;
use trunkline_rpc::process::TaskGuard;

use crate::context::{ProbeConfig, ProbeContext};
use crate::metrics::Metrics;
use crate::recorder::ReceiptLookup;
use crate::slo::{Event, HEARTBEAT_INTERVAL, ReceiptStatus, TopicEvent};
use crate::{consumers, large, readers, ticks};

/// The interval between checks for messages that readers have not seen.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A running probe. Dropping it stops its tasks.
#[derive(Debug)]
pub(crate) struct Probe {
    ctx: Arc<ProbeContext>,
    tick_task: Option<TaskGuard>,
    _tasks: Vec<TaskGuard>,
}

impl Probe {
    /// Creates the topics and starts the readers and consumers. Pushes start shortly afterwards.
    ///
    /// # Errors
    /// Returns the status of the call that failed to prepare a topic.
    pub(crate) async fn start(target: &ProbeConfig, metrics: Metrics) -> Result<Self, Status> {
        let ctx = Arc::new(ProbeContext::new(target, metrics).await?);
        let process = &ctx.process;
        let mut tasks = vec![
            process.spawn("probe-pulse", send_heartbeats(ctx.clone())).abort_on_drop(),
            process.spawn("probe-look", check_timeouts(ctx.clone())).abort_on_drop(),
        ];
        for topic in 0..ctx.topics.len() {
            for datacenter in 0..ctx.clients.len() {
                let (readable, readable_rx) = watch::channel(None);
                let reading = readers::read(ctx.clone(), topic, datacenter, readable);
                tasks.push(process.spawn("probe-reader", reading).abort_on_drop());
                let popped = ctx.subscriptions.iter();
                let popped =
                    popped.filter(|candidate| (candidate.topic, candidate.datacenter) == (topic, datacenter));
                for subscription in popped {
                    let consuming =
                        consumers::consume(ctx.clone(), subscription.clone(), readable_rx.clone());
                    tasks.push(process.spawn("probe-consumer", consuming).abort_on_drop());
                }
            }
        }
        if let Some(first) = target.first_large_transfer_at {
            tasks.push(process.spawn("probe-large", large::run(ctx.clone(), first)).abort_on_drop());
        }
        let tick_task = Some(process.spawn("probe-beats", ticks::run(ctx.clone())).abort_on_drop());
        Ok(Self { ctx, tick_task, _tasks: tasks })
    }

    pub(crate) fn ctx(&self) -> &ProbeContext {
        &self.ctx
    }

    /// Stops all tasks except calls that are in flight.
    pub(crate) fn stop(self) -> Arc<ProbeContext> {
        self.ctx
    }

    /// Stops pushing. Messages that were already pushed are still read and popped.
    pub(crate) fn stop_pushing(&mut self) {
        self.tick_task = None;
    }
}

async fn send_heartbeats(ctx: Arc<ProbeContext>) {
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    // One heartbeat is enough to reveal a stall, so missed ticks are skipped.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        ctx.recorder.record(Event::Heartbeat);
    }
}

async fn check_timeouts(ctx: Arc<ProbeContext>) {
    let mut ticks = interval(TIMEOUT_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        for topic in 0..ctx.topics.len() {
            for lookup in ctx.recorder.record(Event::Topic(topic, TopicEvent::Tick)) {
                ctx.process.spawn("probe-receipt", look_up_receipt(ctx.clone(), lookup));
            }
        }
        ctx.recorder.update_overdue_gauge();
    }
}

/// Looks up the receipt of an acknowledged message that readers have not seen, and records the result.
async fn look_up_receipt(ctx: Arc<ProbeContext>, lookup: ReceiptLookup) {
    let ReceiptLookup { topic, number, receipt } = lookup;
    let response = match ctx.failover_client.receipt(&receipt).await {
        Ok(response) => response,
        Err(error) => return tracing::debug!(%error, "the probe could not look up a receipt"),
    };
    let status = receipt_status(response.state(), response.message_id);
    ctx.recorder.record(Event::Topic(topic, TopicEvent::Receipt { number, status }));
}

fn receipt_status(state: ReceiptState, message_id: u64) -> ReceiptStatus {
    match state {
        ReceiptState::Ordered | ReceiptState::Duplicate if message_id > 0 => {
            ReceiptStatus::Ordered(message_id)
        }
        ReceiptState::Ordered => ReceiptStatus::Archived,
        ReceiptState::NeverStored => ReceiptStatus::NeverStored,
        ReceiptState::Expired | ReceiptState::TopicDeleted => ReceiptStatus::Deleted,
        // A duplicate also lacks its ID while the nodes that know it are unreachable.
        _ => ReceiptStatus::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordered_receipt_without_an_id_is_not_pending() {
        assert_eq!(receipt_status(ReceiptState::Ordered, 7), ReceiptStatus::Ordered(7));
        assert_eq!(receipt_status(ReceiptState::Ordered, 0), ReceiptStatus::Archived);
        assert_eq!(receipt_status(ReceiptState::Duplicate, 0), ReceiptStatus::Pending);
    }
}
