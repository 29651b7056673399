//! The list of Kafka's consumer groups, and the page of one.

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_client::api::{
    CommittedOffset, ConsumerGroupState, ConsumerGroupSummary, ListConsumerGroupsRequest, Member, Membership,
    OffsetLag,
};

use super::reset::Reset;
use crate::format::{self, NONE, untrusted};
use crate::layout::{Page, Section, Tone, badge, empty, failure, figure, heading, notice, paged, table};
use crate::session::Session;
use crate::urls;

const ROWS_PER_PAGE: u32 = 100;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// Empty for all topics.
    topic: String,
    /// The page token.
    page: String,
    /// Whether the user has just deleted a consumer group.
    deleted: bool,
}

pub(super) async fn list(
    session: Session,
    Query(Filter { topic, page, deleted }): Query<Filter>,
) -> Result<Page, Page> {
    let topic = topic.trim();
    let request = ListConsumerGroupsRequest {
        topic: topic.to_owned(),
        page_size: ROWS_PER_PAGE,
        page_token: page,
        with_lag: true,
    };
    let listing = session.client()?.list_consumer_groups(&request).await?;
    let url = |page: &str| urls::with_query("/consumer-groups", &[("topic", topic), ("page", page)]);
    let controls = html! {
        form.row action="/consumer-groups" {
            input name="topic" value=(topic) placeholder="The name of a topic" aria-label="Topic";
            button { "Filter" }
        }
    };
    let headings = ["Consumer group", "Type", "State", ">Members", ">Lag (messages)", ">Oldest message"];
    let body = html! {
        (heading("Consumer groups", "Kafka's consumers, sorted by name", controls))
        @if deleted { (notice(Tone::Good, "Done", "The consumer group is deleted", "", None)) }
        section.card id="consumer-groups" data-live {
            @if !listing.consumer_groups.is_empty() {
                (table(&headings, listing.consumer_groups.iter().map(summary_cells)))
            } @else if session.principal().is_some() {
                (empty("No consumer groups that you may see", "You may not see one unless you have the group permission on it, or monitor."))
            } @else if topic.is_empty() {
                (empty("No consumer groups", "One appears when a Kafka client with a `group.id` joins it or commits an offset."))
            } @else {
                (empty("No consumer group has an offset in this topic", "The name must match exactly."))
            }
            @if !request.page_token.is_empty() || !listing.next_page_token.is_empty() {
                footer { span.pager {
                    @if !request.page_token.is_empty() { a href=(url("")) { "First page" } }
                    @if !listing.next_page_token.is_empty() { a href=(url(&listing.next_page_token)) { "Next →" } }
                } }
            }
        }
    };
    Ok(Page::new(Section::ConsumerGroups, "Consumer groups", body))
}

fn summary_cells(summary: &ConsumerGroupSummary) -> Markup {
    html! {
        td.name { a href=(urls::consumer_group("", &summary.name)) { (untrusted(&summary.name)) } }
        td { (summary.group_type().label()) }
        td { (state(summary.state())) }
        td.number { (summary.members) }
        (lag_cells(&summary.lag.unwrap_or_default()))
    }
}

fn state(state: ConsumerGroupState) -> Markup {
    let tone = match state {
        ConsumerGroupState::Stable => Tone::Good,
        ConsumerGroupState::PreparingRebalance
        | ConsumerGroupState::CompletingRebalance
        | ConsumerGroupState::Assigning
        | ConsumerGroupState::Reconciling => Tone::Warning,
        ConsumerGroupState::Empty | ConsumerGroupState::Unspecified => Tone::Neutral,
    };
    badge(tone, &format::capitalized(state.label()))
}

fn lag_cells(lag: &OffsetLag) -> Markup {
    html! {
        td.number { (lag.messages.map_or_else(|| NONE.to_owned(), format::count)) }
        td.number { (format::period(lag.time)) }
    }
}

#[derive(Deserialize)]
pub(super) struct Selection {
    name: String,
    /// The first row of the table of offsets.
    #[serde(default)]
    row: usize,
    /// Whether the user has just reset offsets.
    #[serde(default)]
    reset: bool,
}

pub(super) async fn show(
    session: Session,
    Query(Selection { name, row, reset }): Query<Selection>,
) -> Result<Page, Page> {
    let client = session.client()?;
    let found = client.consumer_group(&name).await?;
    let offsets = match client.offsets_with_lag(&name).await {
        Ok(offsets) => offset_table(&name, &offsets, row),
        Err(error) => failure("The offsets cannot be read", &error),
    };
    let (membership, title) = (found.membership.unwrap_or_default(), untrusted(&name));
    let consumer = membership.share_consumer(&name);
    let subtitle = html! { a href="/consumer-groups" { "Consumer groups" } " / " (title) };
    let controls = html! { a.button href=(urls::consumer_group("/delete", &name)) { "Delete" } };
    let body = html! {
        (heading(&title, subtitle, controls))
        @if reset { (notice(Tone::Good, "Done", "The offsets are reset", "", None)) }
        div.stack id="status" data-live {
            dl.card.figures {
                (figure("State", state(membership.state()), Tone::Neutral))
                (figure("Type", membership.group_type().label(), Tone::Neutral))
                (figure("Group generation", membership.generation, Tone::Neutral))
                (figure("Protocol", format::or_none(&untrusted(&membership.protocol)), Tone::Neutral))
                (figure("Coordinated in", format::or_none(&found.coordinator_datacenter), Tone::Neutral))
            }
            section.card { header { h2 { "Members" } } (member_table(&membership)) }
            @if let Some(consumer) = &consumer {
                section.card { header { h2 { "Progress" } } p { a href=(urls::with_query("/subscriptions", &[("consumer", consumer), ("exact", "true")])) {
                    "The lag, clients and dead letters of the subscriptions " (consumer)
                } } }
            } @else {
                section.card { header { h2 { "Offsets" } } (offsets) }
            }
        }
        @if consumer.is_none() { (Reset::default().card(&name, None)) }
    };
    Ok(Page::new(Section::ConsumerGroups, title, body))
}

fn member_table(membership: &Membership) -> Markup {
    if membership.members.is_empty() {
        return empty("No members", "Clients that assign partitions themselves are not members.");
    }
    let cells = |member: &Member| {
        let properties = member.properties.clone().unwrap_or_default();
        html! {
            td.name { (untrusted(&member.member_id)) }
            td.name { (format::or_none(&untrusted(member.instance_id().unwrap_or_default()))) }
            td.name { (untrusted(&properties.client_id)) }
            td.name { (untrusted(&properties.client_host)) }
            td.name {
                @for one in membership.assigned_partitions(member).unwrap_or_default() {
                    div { (untrusted(&one.topic)) ":" @for partition in &one.partitions { " " (partition) } }
                }
            }
        }
    };
    table(&["Member", "Instance", "Client", "Address", "Partitions"], membership.members.iter().map(cells))
}

fn offset_table(name: &str, offsets: &[(CommittedOffset, OffsetLag)], row: usize) -> Markup {
    if offsets.is_empty() {
        return empty("No offsets", "This page shows those in the topics that you may consume or manage.");
    }
    let url = |row: usize| format!("{}&row={row}", urls::consumer_group("", name));
    let (shown, footer) = paged(offsets, row, ROWS_PER_PAGE as usize, url);
    let rows = shown.iter().map(|(one, lag)| {
        html! {
            td.name { a href=(urls::topic(&one.topic)) { (one.topic) } }
            td.number { (one.partition) }
            td.number { (one.offset) }
            (lag_cells(lag))
        }
    });
    html! { (table(&["Topic", ">Partition", ">Offset", ">Lag (messages)", ">Oldest message"], rows)) (footer) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        let name = "<td>&\n\u{202e}".to_owned();
        let members = vec![Member { member_id: name.clone(), ..Member::default() }];
        let member = member_table(&Membership { members, ..Membership::default() }).into_string();
        let summary = summary_cells(&ConsumerGroupSummary { name, ..Default::default() }).into_string();
        for markup in [&member, &summary] {
            assert!(markup.contains(r"&lt;td&gt;&amp;\n\u{202e}<"), "{markup}");
        }
        assert!(summary.contains("/consumer-group?name=%3Ctd%3E%26%0A%E2%80%AE"), "{summary}");
    }
}
