//! Checks the store's locations and the growth of its disk.
//!
//! The store checks the markers whether or not it uploads. It thus reports a failing location or a wrong key before it has to
//! take over, and notices when the location works again.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};
use trunkline_api::admin_v1::LocationReport;
use trunkline_rpc::process::next_multiple;

use crate::archive::context::ArchiveContext;
use crate::archive::disk::{DiskSpace, Growth};
use crate::objects::marker;

/// The time between two reports, and between two checks of the markers. A check makes no request for a minute after a success.
const INTERVAL: Duration = Duration::from_secs(5);
/// A shorter failure is not logged, because object stores fail single requests, and a new cluster has no markers yet.
const LOGGED_AFTER: Duration = Duration::from_secs(30);

/// Runs until the process ends.
pub(super) async fn run(context: Arc<ArchiveContext>) {
    tokio::select! {
        biased;
        never = check_markers(&context) => match never {},
        never = report(&context) => match never {},
    }
}

/// Each location records the results of its requests.
async fn check_markers(context: &ArchiveContext) -> Infallible {
    let locations = &context.rpc.locations;
    loop {
        context.until_archiving().await;
        let required = locations.for_writing(&context.rpc.ctx.map());
        join_all(required.iter().map(|location| marker::verify_with_configuration(locations, location)))
            .await;
        sleep_until(next_multiple(INTERVAL)).await;
    }
}

async fn report(context: &ArchiveContext) -> Infallible {
    let (mut growth, mut failing) = (Growth::default(), BTreeSet::new());
    let mut reported_at = Instant::now();
    loop {
        context.until_archiving().await;
        let (space, now) = (DiskSpace::of(&*context.rpc.storage), Instant::now());
        context.limits.adapt_rate(now - reported_at, space.is_short(&context.options));
        reported_at = now;
        let locations = location_reports(context);
        log_changes(&mut failing, &locations);
        context.status.set_health(growth.update(space, now), locations);
        sleep_until(next_multiple(INTERVAL)).await;
    }
}

/// Returns a report for each datacenter that is not declared lost.
fn location_reports(context: &ArchiveContext) -> Vec<LocationReport> {
    let (map, mut reports) = (context.rpc.ctx.map(), Vec::new());
    for (datacenter, listed) in &map.archive {
        if map.any_datacenter(datacenter).is_some_and(|datacenter| datacenter.lost) {
            continue;
        }
        let failure = context.rpc.locations.open(datacenter, &listed.url).failure();
        reports.push(LocationReport {
            datacenter: datacenter.0.clone(),
            url: listed.url.clone(),
            error: failure.as_ref().map(|(error, _)| error.to_string()).unwrap_or_default(),
            failing_for_seconds: failure.map_or(0, |(_, duration)| duration.as_secs()),
        });
    }
    reports
}

/// Logs the start and the end of each failure. `failing` has the URLs whose failure has been logged.
fn log_changes(failing: &mut BTreeSet<String>, locations: &[LocationReport]) {
    failing.retain(|url| locations.iter().any(|location| location.url == *url));
    for LocationReport { url, error, failing_for_seconds, .. } in locations {
        if *failing_for_seconds >= LOGGED_AFTER.as_secs() && failing.insert(url.clone()) {
            tracing::warn!(%url, %error, "an archive location fails");
        } else if error.is_empty() && failing.remove(url) {
            tracing::info!(%url, "an archive location works again");
        }
    }
}
