//! The overview: the problems of the cluster and of its subscriptions, the charts, and then the datacenters.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::admin_v1::{
    ArchiveSummary, DiskStatus, GetChangeResponse, GroupSummary, LocationState, LocationSummary, NodeState,
    NodeStatus, ProblemSeverity, ReplicationSummary, StatusRequest, StatusResponse, admin_service,
};
use trunkline_client::api::{HistorySample, ListSubscriptionsResponse};
use trunkline_health::{
    LAG_MS, LastBackup, RankedProblem, Subject, copied_percent, disk_left, disk_severity, is_damaged,
    rank_problems, scrub_state, segment_space, used_percent,
};

use super::subscriptions::{self, Filter};
use crate::chart::{self, Measure};
use crate::format::{self, NONE};
use crate::layout::{Page, Section, Tone, badge, failure, figure, heading, is_denied, meter, notice, table};
use crate::session::Session;
use crate::urls;

/// The number of subscriptions in the overview's table.
const SUBSCRIPTIONS_MAX: usize = 5;
const NO_DATACENTERS: &str = "The datacenters cannot be shown";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Scope {
    /// Leaves out the status of the cluster. The updates of a user who may not see it have this, because the audit log would
    /// record each denial.
    without_cluster: bool,
}

pub(super) async fn show(session: Session, Query(scope): Query<Scope>) -> Page {
    let filter = Filter::default();
    let status = async {
        if scope.without_cluster {
            return Err(Status::permission_denied("this address leaves them out"));
        }
        session.admin(admin_service::STATUS, StatusRequest {}).await
    };
    let (status, listing, history) =
        tokio::join!(status, subscriptions::ranked(&session, &filter), history(&session));
    let is_live = !listing.as_ref().is_err_and(is_denied);
    let denial = status.as_ref().err().filter(|error| is_denied(error));
    let subtitle = match &status {
        Ok(StatusResponse { datacenter, upgrade: Some(upgrade), .. }) => {
            format!("The cluster as seen from {datacenter}, at feature version {}", upgrade.active)
        }
        Ok(status) => format!("The cluster as seen from {}", status.datacenter),
        Err(_) => "The topics and subscriptions that you have access to".to_owned(),
    };
    let body = html! {
        (heading("Overview", subtitle, ""))
        div.notices id="problems" data-live[is_live] data-source=[denial.map(|_| "/?without_cluster=true")] {
            (problems(&status, &listing))
        }
        @if let Some(error) = denial { (failure(NO_DATACENTERS, error)) }
        div.stack id="cluster" data-live[is_live] {
            @if listing.is_ok() || history.is_ok() { (chart::card("All topics in the last hour", &history, &Measure::ALL)) }
            @if let Ok(status) = &status {
                @if let Some(running) = &status.change { (change(running)) }
                div.columns { @for name in datacenters(status) { (datacenter(status, name)) } }
            }
            @if let Ok(listing) = &listing { (first_subscriptions(listing)) }
            @if let Ok(status) = &status {
                div.columns { (replication(&status.replication)) (groups(&status.groups)) }
                (storage(&status.nodes))
                @if let Some(summary) = &status.archive { (archive(summary)) }
                (last_backup(&status.nodes))
            }
        }
    };
    Page::new(Section::Overview, "Overview", body)
}

async fn history(session: &Session) -> Result<Vec<HistorySample>, Status> {
    session.client()?.history("", "").await
}

fn problems(
    status: &Result<StatusResponse, Status>,
    listing: &Result<ListSubscriptionsResponse, Status>,
) -> Markup {
    let (cluster, none) =
        (status.as_ref().map_or(&[][..], |status| &status.problems), ListSubscriptionsResponse::default());
    let problems = rank_problems(cluster, listing.as_ref().unwrap_or(&none));
    let is_healthy = problems.iter().all(|ranked| ranked.problem.severity() == ProblemSeverity::Notice);
    html! {
        @if is_healthy && status.is_ok() && listing.is_ok() {
            (notice(Tone::Good, "Healthy", "The cluster has no problems, and no active subscription is stalled", "", None))
        }
        @for ranked in &problems { (problem(ranked)) }
        @if let Some(error) = status.as_ref().err().filter(|error| !is_denied(error)) { (failure(NO_DATACENTERS, error)) }
        @if let Err(error) = listing { (failure("The subscriptions cannot be shown", error)) }
    }
}

fn problem(RankedProblem { problem, subject }: &RankedProblem) -> Markup {
    let (tone, label) = severity(problem.severity());
    let link = match subject {
        Subject::Cluster => None,
        Subject::Subscription { topic, consumer } => Some((urls::subscription(topic, consumer), "Details")),
        Subject::Subscriptions => Some(("/subscriptions".to_owned(), "Subscriptions")),
    };
    let link = link.as_ref().map(|(url, name)| (url.as_str(), *name));
    notice(tone, label, &format::sentence(&problem.summary), &problem.next_step, link)
}

/// Lists the subscriptions that most need attention.
fn first_subscriptions(listing: &ListSubscriptionsResponse) -> Markup {
    let rows = Vec::from_iter(listing.subscriptions.iter().zip(&listing.statuses).take(SUBSCRIPTIONS_MAX));
    let omitted = listing.total_size.saturating_sub(rows.len() as u64);
    html! {
        @if !rows.is_empty() {
            section.card {
                header { h2 { "Subscriptions" } a href="/subscriptions" { "All subscriptions →" } }
                (subscriptions::rows(&rows))
                @if omitted > 0 { footer { "Sorted by severity. Not shown: " (format::plural(omitted, "further subscription")) "." } }
            }
        }
    }
}

/// Shows the progress of the running change, and the conditions that delay its next phase.
fn change(change: &GetChangeResponse) -> Markup {
    let waits = change.waiting_for.iter().map(|wait| html! { td.name { (wait.name) } td { (wait.reason) } });
    html! {
        section.card.compact {
            header { h2 { "Change " (change.change_id) } (badge(Tone::Neutral, &format::capitalized(&change.phase))) }
            dl.figures {
                @if let Some(percent) = copied_percent(change) {
                    (figure("Progress", html! { (percent) "%" (meter(percent, Tone::Good)) }, Tone::Neutral))
                }
                (figure("Copied", format::bytes(change.copied_bytes), Tone::Neutral))
                (figure("Planned", format::bytes(change.total_bytes), Tone::Neutral))
                (figure("Limit per source", format!("{}/s", format::bytes(change.rate_limit)), Tone::Neutral))
            }
            @if !change.waiting_for.is_empty() { (table(&["Waiting for", "Reason"], waits)) }
        }
    }
}

fn archive(summary: &ArchiveSummary) -> Markup {
    let cells = |location: &LocationSummary| {
        let (tone, state) = match location.state() {
            LocationState::Lost => (Tone::Warning, "datacenter lost"),
            _ if !location.error.is_empty() => (Tone::Bad, "failing"),
            LocationState::Complete => (Tone::Good, "complete"),
            LocationState::Filling => (Tone::Neutral, "filling"),
            LocationState::Unused | LocationState::Unspecified => (Tone::Neutral, "unused"),
        };
        html! {
            td.nowrap { (location.datacenter) }
            td.name { (location.url) @if !location.previous_url.is_empty() { " (before: " (location.previous_url) ")" } }
            td.nowrap title=(location.error) { span.dot.(tone) { (state) } }
        }
    };
    let left = Some(Duration::from_secs(summary.disk_full_in_seconds)).filter(|left| !left.is_zero());
    html! {
        section.card.compact {
            header { h2 { "Archive" } }
            dl.figures {
                (figure("Archived", format::bytes(summary.archived_bytes), Tone::Neutral))
                (figure("Objects", format::count(summary.objects), Tone::Neutral))
                (figure("Backlog", format::bytes(summary.backlog_bytes), Tone::Neutral))
                (figure("Disks full in", left.map_or_else(|| NONE.to_owned(), format::duration), Tone::Neutral))
            }
            (table(&["Datacenter", "Location", "State"], summary.locations.iter().map(cells)))
        }
    }
}

fn last_backup(nodes: &[NodeStatus]) -> Markup {
    html! {
        section.card.compact {
            header { h2 { "Last backup" } }
            dl.figures {
                @if let Some(backup) = LastBackup::find(nodes).filter(|backup| backup.number > 0) {
                    @let tone = if backup.is_overdue() { Tone::Warning } else { Tone::Neutral };
                    (figure("Number", backup.number, Tone::Neutral))
                    (figure("Age", format::duration(backup.age), tone))
                    (figure("Size", format::bytes(backup.bytes), Tone::Neutral))
                } @else {
                    (figure("Number", "None recorded", Tone::Neutral))
                }
            }
        }
    }
}

fn severity(severity: ProblemSeverity) -> (Tone, &'static str) {
    match severity {
        ProblemSeverity::Notice => (Tone::Neutral, "Notice"),
        ProblemSeverity::Critical => (Tone::Bad, "Critical"),
        ProblemSeverity::Warning | ProblemSeverity::Unspecified => (Tone::Warning, "Warning"),
    }
}

fn datacenter_of(node: &NodeStatus) -> &str {
    node.status.as_ref().map_or("", |status| &status.datacenter)
}

fn datacenters(status: &StatusResponse) -> BTreeSet<&str> {
    status.nodes.iter().map(datacenter_of).collect()
}

fn datacenter(status: &StatusResponse, name: &str) -> Markup {
    let nodes: Vec<_> = status.nodes.iter().filter(|node| datacenter_of(node) == name).collect();
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up).count();
    let nodes_tone = if up == nodes.len() { Tone::Good } else { Tone::Warning };
    let leaders =
        status.groups.iter().filter(|group| nodes.iter().any(|node| node.name == group.leader)).count();
    // A broken stream says nothing about the speed of this datacenter. The replication table shows it.
    let incoming =
        status.replication.iter().filter(|pair| pair.to == name && pair.streams_up == pair.streams);
    let lag_ms = incoming.filter_map(|pair| pair.behind_ms).max();
    let days = |disk: &DiskStatus| if disk.full { -1.0 } else { disk.days_left.unwrap_or(f64::INFINITY) };
    let disk = nodes.iter().filter_map(|node| node.disk.as_ref()).min_by(|a, b| days(a).total_cmp(&days(b)));
    let problems = status.problems.iter().filter(|problem| problem.datacenter == name);
    let tones = problems.map(|problem| severity(problem.severity()).0);
    let worst = tones.chain(disk.map(disk_tone)).fold(nodes_tone, Tone::max);
    let (tone, state) = match worst {
        _ if nodes.iter().all(|node| node.state() == NodeState::Unreachable) => (Tone::Bad, "Unreachable"),
        Tone::Bad => (Tone::Bad, "Critical"),
        Tone::Warning => (Tone::Warning, "Degraded"),
        Tone::Good | Tone::Neutral => (Tone::Good, "Healthy"),
    };
    html! {
        section.card.compact {
            header { h2 { (name) } (badge(tone, state)) }
            dl.figures {
                (figure("Nodes up", format!("{up}/{}", nodes.len()), if up == 0 { Tone::Bad } else { nodes_tone }))
                (figure("Repl. lag", lag_ms.map_or_else(|| NONE.to_owned(), format::millis), lag_tone(lag_ms)))
                (figure("Leaders", leaders, Tone::Neutral))
                @match disk {
                    Some(disk) if !disk.full && !disk.steady && disk.days_left.is_none() => {
                        (figure("Disk left", "measuring", Tone::Neutral))
                    }
                    Some(disk) => { (figure("Disk left", disk_left(disk), disk_tone(disk))) }
                    None => { (figure("Disk left", NONE, Tone::Neutral)) }
                }
            }
            (table(&["Node", "State", ">Disk used"], nodes.iter().copied().map(node_cells)))
        }
    }
}

fn node_cells(node: &NodeStatus) -> Markup {
    let store = node.status.as_ref().and_then(|status| status.store);
    let (tone, state) = match node.state() {
        NodeState::Up => (Tone::Good, "up"),
        NodeState::NotReady if store.is_some_and(|store| store.catching_up) => (Tone::Warning, "catching up"),
        NodeState::NotReady => (Tone::Warning, "not ready"),
        NodeState::NeedsReplacement => (Tone::Bad, "to be replaced"),
        NodeState::Unreachable | NodeState::Unspecified => (Tone::Bad, "unreachable"),
    };
    let about =
        node.status.as_ref().map(|status| format!("{} at {} {}", status.role, node.address, status.version));
    html! {
        td.name title=[about] { (node.name) }
        td.nowrap title=(node.error) { span.dot.(tone) { (state) } }
        @match &node.disk {
            Some(disk) => {
                td.number.(disk_tone(disk)) title={ (format::bytes(disk.free_bytes)) " free; time left: " (disk_left(disk)) } {
                    (used_percent(disk)) "%" (meter(used_percent(disk), disk_tone(disk)))
                }
            }
            None => { td {} }
        }
    }
}

fn disk_tone(disk: &DiskStatus) -> Tone {
    disk_severity(disk).map_or(Tone::Neutral, |found| severity(found).0)
}

fn lag_tone(lag_ms: Option<u64>) -> Tone {
    if lag_ms.is_some_and(|lag_ms| lag_ms >= LAG_MS) { Tone::Warning } else { Tone::Neutral }
}

fn replication(pairs: &[ReplicationSummary]) -> Markup {
    let cells = |pair: &ReplicationSummary| {
        let tone = share_tone(pair.streams_up, pair.streams);
        html! {
            td.nowrap { @if pair.from == pair.to { "within " (pair.to) } @else { (pair.from) " → " (pair.to) } }
            td.nowrap { span.dot.(tone) { (pair.streams_up) " of " (pair.streams) " up" } }
            td.number { (pair.records_behind.map_or_else(|| NONE.to_owned(), format::count)) }
            td.number.(lag_tone(pair.behind_ms)) { (pair.behind_ms.map_or_else(|| NONE.to_owned(), format::millis)) }
        }
    };
    html! {
        section.card.compact {
            header { h2 { "Replication" } }
            (table(&["Direction", "Streams", ">Records behind", ">Lag"], pairs.iter().map(cells)))
        }
    }
}

fn storage(nodes: &[NodeStatus]) -> Markup {
    let cells = |node: &NodeStatus| {
        let status = node.status.as_ref()?;
        let (scrub, space) = (status.scrub.as_ref()?, segment_space(status));
        let sizes = space.map_or([None; 3], |space| [space.stored, space.live, space.reclaimable].map(Some));
        let tone = if is_damaged(scrub) { Tone::Warning } else { Tone::Good };
        Some(html! {
            td.name { (node.name) }
            td.nowrap { span.dot.(tone) { (scrub_state(scrub)) } }
            @for bytes in sizes { td.number { (bytes.map_or_else(|| NONE.to_owned(), format::bytes)) } }
        })
    };
    html! {
        section.card.compact {
            header { h2 { "Storage" } }
            (table(&["Store", "Scrubbing", ">Stored", ">Live", ">To reclaim"], nodes.iter().filter_map(cells)))
        }
    }
}

fn groups(groups: &[GroupSummary]) -> Markup {
    let cells = |group: &GroupSummary| {
        let tone = share_tone(group.voters_reachable, group.voters);
        html! {
            td.nowrap { (group.name) }
            @if group.leader.is_empty() { td.bad { "no leader" } } @else { td.name { (group.leader) } }
            td.nowrap { span.dot.(tone) { (group.voters_reachable) " of " (group.voters) " reachable" } }
            td.number { (format::count(group.term)) }
        }
    };
    html! {
        section.card.compact {
            header { h2 { "Raft groups" } }
            (table(&["Group", "Leader", "Voters", ">Term"], groups.iter().map(cells)))
        }
    }
}

fn share_tone(working: u32, all: u32) -> Tone {
    match working {
        0 => Tone::Bad,
        _ if working < all => Tone::Warning,
        _ => Tone::Good,
    }
}
