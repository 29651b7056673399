//! The overview: the problems of the cluster and of its subscriptions, and then the datacenters.

use std::collections::BTreeSet;

use axum::Extension;
use maud::{Markup, html};
use trunkline_api::Status;
use trunkline_health::{
    LAG_MS, LastBackup, copied_percent, disk_left, disk_severity, is_damaged, scrub_state, segment_space,
    used_percent,
};
use trunkline_wire::internal::{
    DiskStatus, GetChangeResponse, GroupSummary, NodeState, NodeStatus, ProblemSeverity, ReplicationSummary,
    StatusRequest, StatusResponse, admin_service,
};

use super::subscriptions::{self, Filter, Lagging};
use crate::format::{self, NONE};
use crate::layout::{Page, Section, Tone, badge, failure, figure, heading, is_denied, meter, notice, table};
use crate::session::Session;
use crate::urls;

/// The number of subscriptions that the overview lists, and for which it shows each kind of notice.
const SUBSCRIPTIONS_MAX: usize = 5;

pub(super) async fn show(Extension(session): Extension<Session>) -> Page {
    let filter = Filter::default();
    let (status, lagging) = tokio::join!(
        session.admin(admin_service::STATUS, StatusRequest {}),
        subscriptions::most_lagging(&session, &filter)
    );
    let is_live = !status.as_ref().is_err_and(is_denied) && !lagging.as_ref().is_err_and(is_denied);
    let subtitle = match &status {
        Ok(status) => format!("The cluster as seen from {}", status.datacenter),
        Err(_) => "The topics and subscriptions that you have access to".to_owned(),
    };
    let body = html! {
        (heading("Overview", subtitle, ""))
        div.notices id="problems" data-live[is_live] { (problems(&status, &lagging)) }
        div.stack id="cluster" data-live[is_live] {
            @if let Ok(status) = &status {
                @if let Some(running) = &status.change { (change(running)) }
                div.columns { @for name in datacenters(status) { (datacenter(status, name)) } }
            }
            @if let Ok(lagging) = &lagging {
                section.card {
                    header { h2 { "Subscriptions with the most lag" } a href="/subscriptions" { "All subscriptions →" } }
                    (subscriptions::rows(&lagging.rows[..lagging.rows.len().min(SUBSCRIPTIONS_MAX)]))
                }
            }
            @if let Ok(status) = &status {
                div.columns { (replication(&status.replication)) (groups(&status.groups)) }
                (storage(&status.nodes))
                (last_backup(&status.nodes))
            }
        }
    };
    Page::new(Section::Overview, "Overview", body)
}

fn problems(status: &Result<StatusResponse, Status>, lagging: &Result<Lagging, Status>) -> Markup {
    let cluster = status.as_ref().map_or(&[][..], |status| &status.problems);
    let rows = lagging.as_ref().map_or(&[][..], |lagging| &lagging.rows);
    let stalled: Vec<_> = rows
        .iter()
        .filter_map(|(subscription, status)| Some((subscription, status.stall.as_ref()?)))
        .collect();
    let unknown = rows.iter().filter(|(_, status)| status.error.is_some()).count() as u64;
    let dead_lettering = rows.iter().filter(|(_, status)| status.dead_letters > 0);
    let blocked: Vec<_> = rows.iter().filter(|(_, status)| !status.dead_letters_blocked.is_empty()).collect();
    let is_healthy = status.as_ref().is_ok_and(trunkline_health::is_healthy);
    let all = Some(("/subscriptions", "Subscriptions"));
    html! {
        @if is_healthy && lagging.is_ok() && stalled.is_empty() && blocked.is_empty() && unknown == 0 {
            (notice(Tone::Good, "Healthy", "The cluster has no problems, and no subscription is stalled", "", None))
        }
        @for problem in cluster {
            @let (tone, label) = severity(problem.severity());
            (notice(tone, label, &format::capitalized(&problem.summary), &problem.next_step, None))
        }
        @for (subscription, stall) in stalled.iter().take(SUBSCRIPTIONS_MAX) {
            @let (topic, consumer) = (&subscription.topic, &subscription.consumer);
            @let title = format!("Subscription {consumer} of {topic}: {}", stall.reason().label());
            @let url = urls::subscription(topic, consumer);
            (notice(Tone::Warning, "Stalled", &title, &stall.cause, Some((&url, "Details"))))
        }
        @if stalled.len() > SUBSCRIPTIONS_MAX {
            (notice(Tone::Warning, "Stalled", "More subscriptions are stalled", "", all))
        }
        @for (subscription, status) in blocked.iter().take(SUBSCRIPTIONS_MAX) {
            @let (topic, consumer) = (&subscription.topic, &subscription.consumer);
            @let title = format!("The dead letters of subscription {consumer} of {topic} are blocked");
            @let url = urls::subscription(topic, consumer);
            (notice(Tone::Warning, "Warning", &title, &status.dead_letters_blocked, Some((&url, "Details"))))
        }
        @if unknown > 0 {
            @let title = format!("The status of {} is unknown", format::plural(unknown, "subscription"));
            (notice(Tone::Warning, "Warning", &title, "", all))
        }
        @for (subscription, status) in dead_lettering.take(SUBSCRIPTIONS_MAX) {
            @let (topic, consumer) = (&subscription.topic, &subscription.consumer);
            @let title = format!(
                "Subscription {consumer} of {topic} has moved {} to its dead-letter topic in the last {}",
                format::plural(status.dead_letters, "poison message"),
                format::period(status.dispatcher_age),
            );
            @let url = urls::dead_letters(topic, consumer);
            (notice(Tone::Neutral, "Notice", &title, "", Some((&url, "Dead letters"))))
        }
        @if let Err(error) = status { (failure("The datacenters cannot be shown", error)) }
        @if let Err(error) = lagging { (failure("The subscriptions cannot be shown", error)) }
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
