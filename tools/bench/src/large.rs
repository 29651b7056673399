//! The `large` case: measures how payloads of the maximum size affect small messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_cli::bench::{Interrupted, LoadSpec, run_load};
use trunkline_cli::{Context, Failure};
use trunkline_client::Client;
use trunkline_client::api::{AckLevel, Message};
use trunkline_ports::process::TaskGuard;
use trunkline_types::limits::PAYLOAD_BYTES_MAX;

use crate::outcome::Outcome;

/// Number of concurrent large pushes, all to the first datacenter.
const CONCURRENT_PUSHES: usize = 4;
const TOPIC: &str = "bench-large";
/// Delay after a failed push. The client has already retried by then.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs the load `small` without and then with concurrent large pushes.
pub(crate) async fn run(
    outcome: &mut Outcome,
    small: &LoadSpec,
    context: &mut Context,
    interrupted: &mut Interrupted,
) -> Result<(), Failure> {
    let baseline = run_load(small, context, interrupted).await?;
    let (started, pushed) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let payloads = payloads(context, small, &pushed)?;
    let contended = run_load(small, context, interrupted).await?;
    let seconds = started.elapsed().as_secs_f64();
    drop::<Vec<TaskGuard>>(payloads);
    outcome.record_report(&contended, small.sizes);
    #[allow(clippy::cast_precision_loss, reason = "informational value")]
    for (name, value) in [
        ("large_mb_per_s", pushed.load(Ordering::Relaxed) as f64 / 1e6 / seconds),
        ("push_p99_alone_ms", baseline.push.p99_ms),
        ("push_p99_slowdown", contended.push.p99_ms / baseline.push.p99_ms),
        ("visible_p99_alone_ms", baseline.visible.p99_ms),
        ("visible_p99_slowdown", contended.visible.p99_ms / baseline.visible.p99_ms),
    ] {
        outcome.put(name, value);
    }
    Ok(())
}

fn payloads(context: &Context, small: &LoadSpec, pushed: &Arc<AtomicU64>) -> Result<Vec<TaskGuard>, Failure> {
    let all = context.client(&small.connection)?;
    let first = all.datacenters().into_iter().next().unwrap_or_default();
    let client = all.only(&first)?;
    // A constant payload is fine, because payloads are never compressed.
    let payload = Bytes::from(vec![7; usize::try_from(PAYLOAD_BYTES_MAX).unwrap_or(0)]);
    let pushes = (0..CONCURRENT_PUSHES).map(|_| {
        let pushing = push(client.clone(), payload.clone(), pushed.clone());
        context.process.spawn("bench-large", pushing).abort_on_drop()
    });
    Ok(pushes.collect())
}

/// Pushes `payload` in a loop, waiting each time until all datacenters have it.
async fn push(client: Client, payload: Bytes, pushed: Arc<AtomicU64>) {
    loop {
        let outcome =
            client.push_large(TOPIC, Message::default(), payload.clone(), AckLevel::Everywhere).await;
        match outcome {
            Ok(_) => {
                pushed.fetch_add(payload.len() as u64, Ordering::Relaxed);
            }
            Err(why) => {
                tracing::debug!(why = %why.status, "a large push failed");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
