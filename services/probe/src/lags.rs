//! Samples the lag of all clients' subscriptions, one page at a time, and counts them by trend.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use trunkline_client::api::{ListSubscriptionsRequest, ListSubscriptionsResponse};
use trunkline_slo::{Look, Pace};

use crate::metrics::Metrics;
use crate::world::World;

/// The number of subscriptions per request. Each one costs a call to a dispatcher and a store; four per
/// second are less than 0.1% of the planned pops.
const AT_ONCE: u32 = 20;
const EVERY: Duration = Duration::from_secs(5);
/// The minimum time between two samples of one subscription. A round takes longer if there are many
/// subscriptions.
const ROUND_MIN: Duration = Duration::from_secs(600);
/// The prefix of all probe topics. Their subscriptions are ignored, because a lagging one is only a leftover
/// of an earlier probe.
const OWN: &str = "trunkline-probe.";

type Looks = BTreeMap<(String, String), Look>;

/// Samples all subscriptions and updates the metrics, until the future is dropped.
pub(crate) async fn look(world: &World, metrics: &Metrics) {
    let mut before = Looks::new();
    loop {
        let begun = Instant::now();
        let now = round(world).await;
        let paces = now.iter().map(|(key, look)| look.pace(before.get(key).copied()));
        let paces: Vec<Pace> = paces.collect();
        for pace in Pace::ALL {
            metrics.subscriptions(pace, paces.iter().filter(|one| **one == pace).count());
        }
        before = now;
        sleep_until(begun + ROUND_MIN).await;
    }
}

/// Samples every subscription once.
async fn round(world: &World) -> Looks {
    let mut looks = Looks::new();
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (page_size, with_status) = (AT_ONCE, true);
    let mut request =
        ListSubscriptionsRequest { page_size, with_status, ..ListSubscriptionsRequest::default() };
    loop {
        ticks.tick().await;
        match world.anywhere.list_subscriptions(&request).await {
            Ok(page) => {
                request.page_token.clone_from(&page.next_page_token);
                looks.extend(seen(page));
                if request.page_token.is_empty() {
                    return looks;
                }
            }
            Err(why) => tracing::debug!(%why, "the probe could not list subscriptions"),
        }
    }
}

/// Returns the samples in a page, skipping probe topics and subscriptions with unknown lag.
fn seen(page: ListSubscriptionsResponse) -> impl Iterator<Item = ((String, String), Look)> {
    page.subscriptions.into_iter().zip(page.statuses).filter_map(|(one, status)| {
        let lag = status.lag_time.and_then(|lag| lag.try_into().ok())?;
        let look = Look { position: one.position, lag };
        (!one.topic.starts_with(OWN)).then_some(((one.topic, one.consumer), look))
    })
}
