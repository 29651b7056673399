//! The `replay` case: measures how replays of old messages, which far exceed the caches, affect fresh
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_cli::bench::{Interrupted, LoadSpec, run_load};
use trunkline_cli::{Context, Failure};
use trunkline_client::Client;
use trunkline_client::api::ListTopicsRequest;
use trunkline_ports::process::TaskGuard;
use trunkline_types::limits::READ_MESSAGES_MAX;

use crate::outcome::Outcome;

/// Number of topics with old messages. Each replay cycles through all of them.
pub(crate) const TOPICS: u32 = 64;
pub(crate) const FILL_MAX: Duration = Duration::from_secs(900);
/// Number of concurrent replays in each datacenter.
const REPLAYS: usize = 2;
/// Delay after a failed read. The client has already retried by then.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Writes `bytes` of old messages with the load `fill`, then runs the load `fresh` without and with replays.
pub(crate) async fn run(
    outcome: &mut Outcome,
    bytes: u64,
    fill: LoadSpec,
    fresh: &LoadSpec,
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<(), Failure> {
    let size = fill.sizes.mean();
    let fill = LoadSpec { acked_max: Some(bytes / size as u64), keep_topics: true, ..fill };
    let filled = run_load(&fill, context, interrupted).await?;
    let old_topics = existing_topics(&context.client(&fill.connection)?).await?;
    let baseline = run_load(fresh, context, interrupted).await?;
    let (started, read) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let replays = replays(context, fresh, &old_topics, &read)?;
    let contended = run_load(fresh, context, interrupted).await?;
    let seconds = started.elapsed().as_secs_f64();
    drop::<Vec<TaskGuard>>(replays);
    outcome.record_report(&contended, fresh.sizes);
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    for (name, value) in [
        ("filled_gb", filled.acked as f64 * size as f64 / 1e9),
        ("replayed_mb_per_s", read.load(Ordering::Relaxed) as f64 / 1e6 / seconds),
        ("visible_p99_alone_ms", baseline.visible.p99_ms),
        ("visible_p99_beside_ms", contended.visible.p99_ms),
        ("visible_p99_slowdown", contended.visible.p99_ms / baseline.visible.p99_ms),
        ("pop_p99_alone_ms", baseline.pop.p99_ms),
        ("pop_p99_slowdown", contended.pop.p99_ms / baseline.pop.p99_ms),
    ] {
        outcome.put(name, value);
    }
    Ok(())
}

/// Returns the names of up to `TOPICS` existing topics.
pub(crate) async fn existing_topics(client: &Client) -> Result<Arc<Vec<String>>, Failure> {
    let request = ListTopicsRequest { page_size: TOPICS, ..ListTopicsRequest::default() };
    let listed = client.list_topics(&request).await?;
    Ok(Arc::new(listed.topics.into_iter().map(|topic| topic.name).collect()))
}

fn replays(
    context: &Context,
    fresh: &LoadSpec,
    old_topics: &Arc<Vec<String>>,
    read: &Arc<AtomicU64>,
) -> Result<Vec<TaskGuard>, Failure> {
    let all = context.client(&fresh.connection)?;
    let mut replays = Vec::new();
    for datacenter in all.datacenters() {
        for number in 0..REPLAYS {
            let (client, old_topics, read) = (all.only(&datacenter)?, old_topics.clone(), read.clone());
            let replay = async move {
                // Start each replay at a different topic.
                for topic in old_topics.iter().cycle().skip(number * old_topics.len() / REPLAYS) {
                    replay(&client, topic, &read).await;
                }
            };
            replays.push(context.process.spawn("bench-replay", replay).abort_on_drop());
        }
    }
    Ok(replays)
}

/// Reads a topic from its first message to its last.
async fn replay(client: &Client, topic: &str, read: &AtomicU64) {
    let batch_max = u32::try_from(READ_MESSAGES_MAX).unwrap_or(u32::MAX);
    let mut next = 1;
    loop {
        match client.read(topic, next, batch_max, Duration::ZERO).await {
            Ok(page) if page.messages.is_empty() => return,
            Ok(page) => {
                let payloads = page
                    .messages
                    .iter()
                    .filter_map(|received| Some(received.message.as_ref()?.payload.len()));
                read.fetch_add(payloads.sum::<usize>() as u64, Ordering::Relaxed);
                next = page.next.max(next);
            }
            Err(why) => {
                tracing::debug!(%why, "a replay's read failed");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
