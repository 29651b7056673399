//! The state and the problems of archiving, from the cluster map and the reports of the stores.

use std::collections::BTreeMap;

use trunkline_api::admin_v1::ProblemSeverity::{Critical, Notice, Warning};
use trunkline_api::admin_v1::{
    ArchiveReport, ArchiveSummary, DiskStatus, LocationReport, LocationState, LocationSummary, NodeReport,
    NodeStatus, Problem, StatusResponse,
};
use trunkline_types::{ByteSize, ClusterMap};

use crate::disk_left;
use crate::problems::{DISK_TIME_LEFT_MIN, list, located, problem};
use crate::summary::{DAY_SECONDS, is_running, reports};

/// A location whose requests have failed for this long is a problem. Single errors are normal in an object store.
const FAILING_SECONDS: u64 = 30;
/// A backlog below this size is normal, also while the disks fill for another reason.
const BACKLOG_BYTES_MIN: u64 = 1 << 30;

/// Returns `None` if the cluster has no locations.
pub(crate) fn summary(nodes: &[NodeStatus], map: &ClusterMap) -> Option<ArchiveSummary> {
    if map.archive.is_empty() {
        return None;
    }
    let mut locations = LocationSummary::all_of(map);
    for location in &mut locations {
        let failure = failures(nodes, &location.url).next();
        location.error = failure.map(|(_, report)| report.error.clone()).unwrap_or_default();
    }
    let times = archiving(nodes).map(|(_, report)| report.disk_full_in_seconds);
    Some(ArchiveSummary {
        locations,
        archived_bytes: total(nodes, map, |report| report.archived_bytes),
        objects: total(nodes, map, |report| report.objects),
        backlog_bytes: total(nodes, map, |report| report.backlog_bytes),
        disk_full_in_seconds: times.filter(|seconds| *seconds > 0).min().unwrap_or(0),
    })
}

/// Returns the stores that have responded, with their reports.
fn archiving(nodes: &[NodeStatus]) -> impl Iterator<Item = (&NodeReport, &ArchiveReport)> {
    let running = reports(nodes).filter(|(node, _)| is_running(node));
    running.filter_map(|(_, status)| Some((status, status.archive.as_ref()?)))
}

/// Returns the stores whose requests to `url` keep failing, each with its error.
fn failures<'a>(
    nodes: &'a [NodeStatus],
    url: &'a str,
) -> impl Iterator<Item = (&'a str, &'a LocationReport)> {
    archiving(nodes).filter_map(move |(store, report)| {
        let mut locations = report.locations.iter().filter(|location| location.url == url);
        let failing =
            locations.find(|found| !found.error.is_empty() && found.failing_for_seconds >= FAILING_SECONDS);
        Some((store.name.as_str(), failing?))
    })
}

/// Estimates a value for the whole cluster. Every replica of a bucket reports it, so this divides the sum of a datacenter by its
/// number of replicas.
fn total(nodes: &[NodeStatus], map: &ClusterMap, value: fn(&ArchiveReport) -> u64) -> u64 {
    let mut sums: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for (store, report) in archiving(nodes) {
        let (sum, stores) = sums.entry(&store.datacenter).or_default();
        (*sum, *stores) = (sum.saturating_add(value(report)), *stores + 1);
    }
    let replicas = u64::from(map.replicas_per_datacenter.max(1));
    sums.into_values().map(|(sum, stores)| sum.div_ceil(stores.min(replicas))).max().unwrap_or(0)
}

/// Returns the problems, with causes first. `is_down` accepts the datacenters in which no node has responded.
pub(crate) fn problems(
    response: &StatusResponse,
    map: &ClusterMap,
    is_down: impl Fn(&str) -> bool,
) -> Vec<Problem> {
    let (Some(summary), nodes) = (&response.archive, &response.nodes) else { return Vec::new() };
    let is_used = |location: &&LocationSummary| {
        matches!(location.state(), LocationState::Complete | LocationState::Filling)
    };
    let used = || summary.locations.iter().filter(is_used);
    // A datacenter that is down has its own problem, and its location is often down with it.
    let mut urls = Vec::from_iter(used().filter(|own| !is_down(&own.datacenter)).map(|own| own.url.as_str()));
    urls.sort_unstable();
    urls.dedup();
    let mut problems = Vec::from_iter(urls.into_iter().filter_map(|url| failing(nodes, url)));
    problems.extend(paused(summary, map, &is_down));
    problems.extend(backlog(summary, !problems.is_empty()));
    problems.extend(damage(nodes));
    problems.extend(used().filter(|location| location.state() == LocationState::Filling).map(filling));
    problems
}

fn failing(nodes: &[NodeStatus], url: &str) -> Option<Problem> {
    let stores = Vec::from_iter(failures(nodes, url).map(|(store, _)| store));
    let (_, LocationReport { datacenter, error, .. }) = failures(nodes, url).next()?;
    let summary =
        format!("{} cannot use {url}, the archive location of {datacenter}: {error}", list(&stores));
    let next_step = format!(
        "Archiving pauses, and old messages are read from any location that works. Repair the location, or the credentials and keys of \
         the stores. `trunkline archive set` tests them. To replace the location, run `trunkline archive set {datacenter}=URL`."
    );
    Some(located(datacenter, problem(Warning, "archive_location_failing", summary, next_step)))
}

/// Reports that no message is archived, once one is due, because a datacenter cannot receive it.
fn paused(summary: &ArchiveSummary, map: &ClusterMap, is_down: impl Fn(&str) -> bool) -> Option<Problem> {
    if summary.backlog_bytes == 0 {
        return None;
    }
    let counted = map.datacenters.iter().filter(|datacenter| !datacenter.lost);
    let (down, up): (Vec<&str>, Vec<&str>) =
        counted.map(|own| own.name.0.as_str()).partition(|name| is_down(name));
    let has_too_few = up.len() < map.datacenters_needed();
    let (cause, next_step) = match down[..] {
        [name] if !has_too_few => (
            format!("{name} is unreachable"),
            format!(
                "It resumes when {name} returns. If the disks would be full sooner, run `trunkline datacenters declare-lost {name}`."
            ),
        ),
        [] if !has_too_few => return None,
        [] => (
            "only one datacenter is not declared lost".to_owned(),
            "Bring another one back, or remove the lost ones (docs/operations/lost-datacenter.md)."
                .to_owned(),
        ),
        _ => (
            format!("it waits for {}", list(&down)),
            "Restore the network or the datacenters (docs/operations/lost-datacenter.md).".to_owned(),
        ),
    };
    Some(problem(Warning, "archive_paused", format!("archiving is paused, because {cause}"), next_step))
}

/// Reports the backlog if archiving `is_stopped`, or if it is too slow for the disks.
#[allow(clippy::cast_precision_loss, reason = "an estimate")]
fn backlog(summary: &ArchiveSummary, is_stopped: bool) -> Option<Problem> {
    let seconds_left = Some(summary.disk_full_in_seconds).filter(|seconds| *seconds > 0);
    let is_soon = seconds_left.is_some_and(|seconds| seconds < DISK_TIME_LEFT_MIN.as_secs());
    let is_too_slow = is_soon && summary.backlog_bytes >= BACKLOG_BYTES_MIN;
    if summary.backlog_bytes == 0 || !(is_stopped || is_too_slow) {
        return None;
    }
    let days_left = seconds_left.map(|seconds| seconds as f64 / DAY_SECONDS);
    let mut text = format!("archiving has a backlog of {}", ByteSize(summary.backlog_bytes));
    if days_left.is_some() {
        let left = disk_left(&DiskStatus { days_left, ..DiskStatus::default() });
        text = format!("{text}, and the first store's disk will be full in {left}");
    }
    let next_step = if is_stopped {
        "Pushes work until a disk is full. Before that, let archiving resume, add stores, or shorten the retention."
    } else {
        "Wait if the backlog shrinks. Otherwise, check the bandwidth to the locations, and `message-store.archive.upload-rate-limit`."
    };
    let severity = if days_left.is_some_and(|days| days < 1.0) { Critical } else { Warning };
    Some(problem(severity, "archive_backlog", text, next_step))
}

fn damage(nodes: &[NodeStatus]) -> Option<Problem> {
    // One replica or several can have found the same object.
    let count = archiving(nodes).map(|(_, report)| report.damaged_objects).max()?;
    let objects = if count == 1 { "object is" } else { "objects are" };
    let summary = format!("at least {count} archived {objects} missing or damaged in every location");
    let next_step = "Reads of those messages fail. The stores' logs name the objects. Put back a copy, or trim the messages \
                     (docs/operations/alerts.md).";
    (count > 0).then(|| problem(Critical, "archive_damaged", summary, next_step))
}

fn filling(LocationSummary { datacenter, url, previous_url, .. }: &LocationSummary) -> Problem {
    let summary =
        format!("the stores of {datacenter} are copying the objects that its archive location {url} lacks");
    let kept = if previous_url.is_empty() { "the other locations" } else { previous_url };
    let next_step = format!(
        "It continues automatically while all stores of {datacenter} run. Keep {kept} until it has ended."
    );
    located(datacenter, problem(Notice, "archive_filling", summary, next_step))
}
