//! The search among the messages of a topic, which affects no subscription.
//!
//! Each partition is searched for a whole page of matches. The page then takes them in the order of their push times, and
//! its links have the ID at which each partition continues. A message thus appears on exactly one page.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use maud::{Markup, html};
use serde::Deserialize;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_client::api::ReceivedMessage;
use trunkline_client::{Client, MessageFilter, SearchOrder, StartAt};
use trunkline_types::limits::READ_MESSAGES_MAX;
use trunkline_types::{Partition, PartitionCount};

use crate::form::{self, Input};
use crate::layout::{Tone, empty, failure, is_denied, notice, table};
use crate::{format, payload, urls};

const ROWS_DEFAULT: usize = 20;
const ROWS_MAX: usize = 500;
/// A request stops its search when it has reached one of these limits, and offers a link that continues it.
const MESSAGES_MAX: u64 = 100_000;
const BYTES_MAX: u64 = 64 << 20;
const TIME_MAX: Duration = Duration::from_secs(10);
/// A page is not live if it reads more than this, because reads count toward the user's quota.
const LIVE_BYTES_MAX: u64 = 1 << 20;

/// The fields of the search form, of which empty ones select everything, and the position within its results.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Browse {
    pub(super) topic: String,
    pub(super) partition: String,
    key: String,
    attribute: String,
    text: String,
    from: String,
    until: String,
    /// The number of rows. With it, or without `from`, the search starts at the newest message.
    last: String,
    /// The IDs at which the search continues, exclusive. There is one for each searched partition, with dots between them.
    before: String,
    after: String,
}

/// The messages that the form selects, apart from its filter.
struct Selection {
    /// `None` for all partitions.
    partition: Option<Partition>,
    from: Option<StartAt>,
    until: StartAt,
    last: Option<usize>,
}

impl Browse {
    fn inputs(&self) -> [Input<'_>; 6] {
        [
            ("Key", "key", &self.key, "customer-7"),
            ("Attribute", "attribute", &self.attribute, "name=value"),
            ("Payload contains", "text", &self.text, "any text"),
            ("From", "from", &self.from, "ID, time or 2h ago"),
            ("Until", "until", &self.until, "ID, time or 1h ago"),
            ("Last", "last", &self.last, "20"),
        ]
        .map(|(label, name, value, placeholder)| Input {
            label,
            name,
            value,
            placeholder,
            is_required: false,
        })
    }

    fn filter(&self) -> MessageFilter {
        let stated = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let pair = form::pair(&self.attribute).map(|(name, value)| format!("{name}={value}"));
        let attributes = pair.or_else(|| stated(self.attribute.trim())).into_iter().collect();
        MessageFilter { key: stated(&self.key), attributes, text: self.text.clone() }
    }

    fn selection(&self) -> Result<Selection, Status> {
        let (mut partition, mut bounds) = (form::partition(&self.partition)?, [None; 2]);
        for (bound, (label, text)) in bounds.iter_mut().zip([("From", &self.from), ("Until", &self.until)]) {
            if !matches!(text.trim(), "" | "latest") {
                let (named, at) = form::position(label, text, partition)?;
                (partition, *bound) = (named, Some(at));
            }
        }
        // The pages show the IDs of partition 0 without its number.
        if bounds.iter().any(|bound| matches!(bound, Some(StartAt::MessageId(_)))) {
            partition = partition.or(Some(Partition::FIRST));
        }
        let last = match self.last.trim().parse::<usize>() {
            Ok(last @ 1..=ROWS_MAX) => Some(last),
            _ if self.last.trim().is_empty() => None,
            _ => return Err(form::invalid("Last", format!("expected a number from 1 to {ROWS_MAX}"))),
        };
        let [from, until] = bounds;
        Ok(Selection { partition, from, until: until.unwrap_or(StartAt::Latest), last })
    }

    /// Returns the address of the same search, with `ids` in the parameter `cursor`. Without IDs, it starts again.
    fn url(&self, cursor: &str, ids: impl IntoIterator<Item = u64>) -> String {
        let ids = Vec::from_iter(ids.into_iter().map(|id| id.to_string())).join(".");
        let mut parameters = vec![
            ("topic", self.topic.as_str()),
            ("partition", self.partition.as_str()),
            (cursor, ids.as_str()),
        ];
        parameters.extend(self.inputs().map(|input| (input.name, input.value)));
        urls::with_query("/topic", &parameters)
    }
}

/// A matching message.
struct Row {
    id: u64,
    /// In seconds and nanoseconds.
    push_time: (i64, i32),
    cells: Markup,
}

impl Row {
    fn new(topic: &str, received: &ReceivedMessage) -> Self {
        let (id, time) = (received.partitioned_id(), received.push_time.unwrap_or_default());
        let cells = html! {
            td.nowrap { a href=(urls::message(topic, id)) { (id) } }
            td.nowrap.muted { (format::time(received.push_time)) }
            (payload::cells(received))
        };
        Self { id: received.message_id, push_time: (time.seconds, time.nanos), cells }
    }
}

/// One request's search in one partition.
struct PartitionSearch {
    partition: Partition,
    /// The IDs that the form selects.
    selected: Range<u64>,
    /// The part of `selected` that lies beyond the request's cursor.
    ahead: Range<u64>,
    /// The part of `ahead` that has not been examined.
    unexamined: Range<u64>,
    /// The matches that are not on the page, in the order of the search.
    matches: VecDeque<Row>,
}

impl PartitionSearch {
    fn needs_more(&self, rows_max: usize) -> bool {
        self.matches.len() < rows_max && !self.unexamined.is_empty()
    }

    /// Returns the IDs whose matches are all on the page.
    fn covered(&self, order: SearchOrder) -> Range<u64> {
        let next = self.matches.front().map(|row| row.id);
        match order {
            SearchOrder::NewestFirst => next.map_or(self.unexamined.end, |id| id + 1)..self.ahead.end,
            SearchOrder::OldestFirst => self.ahead.start..next.unwrap_or(self.unexamined.start),
        }
    }
}

/// The reads of one request.
struct Reader<'a> {
    client: &'a Client,
    browse: &'a Browse,
    order: SearchOrder,
    rows_max: usize,
    started: Instant,
    messages: u64,
    bytes: u64,
}

impl Reader<'_> {
    /// Searches each partition for a page of matches, within the request's limits.
    async fn read_all(&mut self, searches: &mut [PartitionSearch]) -> Result<(), Status> {
        // Each partition first gets an equal share, so that a large one cannot hide the recent matches of the others.
        let count = searches.len() as f64;
        for (index, search) in searches.iter_mut().enumerate() {
            self.read(search, (index + 1) as f64 / count).await?;
        }
        for search in searches {
            self.read(search, 1.0).await?;
        }
        Ok(())
    }

    /// Continues one search until the request has used the fraction `share` of a limit.
    async fn read(&mut self, one: &mut PartitionSearch, share: f64) -> Result<(), Status> {
        let topic = &self.browse.topic;
        let client = self.client.in_partition(one.partition);
        let mut search = client.search(topic, self.browse.filter(), one.unexamined.clone(), self.order);
        while one.needs_more(self.rows_max) && self.used_share() < share {
            let page = search.next((self.rows_max - one.matches.len()) as u64).await?.unwrap_or_default();
            let rest = search.remaining();
            let ids = (one.unexamined.end - one.unexamined.start).saturating_sub(rest.end - rest.start);
            // A read can cover many IDs that compaction has removed.
            self.messages += ids.min(READ_MESSAGES_MAX as u64);
            self.bytes += page.bytes_read;
            one.unexamined = rest;
            one.matches.extend(page.messages.iter().map(|received| Row::new(topic, received)));
        }
        Ok(())
    }

    fn used_share(&self) -> f64 {
        let time = self.started.elapsed().div_duration_f64(TIME_MAX);
        time.max(self.messages as f64 / MESSAGES_MAX as f64).max(self.bytes as f64 / BYTES_MAX as f64)
    }
}

/// Removes the first `rows_max` matches of all partitions, and returns them newest first.
fn merge(searches: &mut [PartitionSearch], order: SearchOrder, rows_max: usize) -> Vec<Markup> {
    let mut rows = Vec::new();
    while rows.len() < rows_max {
        let queues = searches.iter_mut().map(|search| &mut search.matches).filter(|queue| !queue.is_empty());
        let next = match order {
            SearchOrder::NewestFirst => queues.max_by_key(|queue| queue[0].push_time),
            SearchOrder::OldestFirst => queues.min_by_key(|queue| queue[0].push_time),
        };
        let Some(row) = next.and_then(VecDeque::pop_front) else { break };
        rows.push(row.cells);
    }
    if order == SearchOrder::OldestFirst {
        rows.reverse();
    }
    rows
}

/// The result of one request's search.
#[derive(Default)]
pub(super) struct Found {
    /// `None` for all partitions.
    partition: Option<Partition>,
    /// Newest first.
    rows: Vec<Markup>,
    /// For each searched partition, the IDs that the form selects and those that this page covers.
    selected: Vec<Range<u64>>,
    covered: Vec<Range<u64>>,
    bytes_read: u64,
    /// The direction in which the search must continue, if a limit or `error` has stopped it.
    unfinished: Option<SearchOrder>,
    error: Option<Status>,
}

/// Runs the search that `browse` describes. A failure is part of the result.
pub(super) async fn run(client: &Client, browse: &Browse) -> Found {
    try_run(client, browse).await.unwrap_or_else(|error| Found { error: Some(error), ..Found::default() })
}

async fn try_run(client: &Client, browse: &Browse) -> Result<Found, Status> {
    let Selection { partition, from, until, last } = browse.selection()?;
    let (start, client) = (from.unwrap_or(StartAt::Earliest), &client.by_timestamps());
    let selected = match partition {
        Some(one) => vec![client.in_partition(one).message_ids(&browse.topic, start, until).await?],
        None => client.message_ids_by_partition(&browse.topic, start, until).await?,
    };
    let (order, cursor) = match (browse.before.as_str(), browse.after.as_str()) {
        ("", "") if from.is_some() && last.is_none() => (SearchOrder::OldestFirst, ""),
        (before, "") => (SearchOrder::NewestFirst, before),
        (_, after) => (SearchOrder::OldestFirst, after),
    };
    let mut cursor_ids = cursor.split('.');
    let mut searches = Vec::new();
    for (number, ids) in PartitionCount::MAX.partitions().zip(&selected) {
        // A partition has no ID in the cursor if it has been added since.
        let ahead = match (cursor_ids.next().and_then(|id| id.parse::<u64>().ok()), order) {
            (None, _) => ids.clone(),
            (Some(id), SearchOrder::NewestFirst) => ids.start..id.clamp(ids.start, ids.end),
            (Some(id), SearchOrder::OldestFirst) => id.saturating_add(1).clamp(ids.start, ids.end)..ids.end,
        };
        searches.push(PartitionSearch {
            partition: partition.unwrap_or(number),
            selected: ids.clone(),
            unexamined: ahead.clone(),
            ahead,
            matches: VecDeque::new(),
        });
    }
    let rows_max = last.unwrap_or(ROWS_DEFAULT);
    let mut reader =
        Reader { client, browse, order, rows_max, started: Instant::now(), messages: 0, bytes: 0 };
    let error = reader.read_all(&mut searches).await.err();
    let unfinished = searches.iter().any(|search| search.needs_more(rows_max)).then_some(order);
    let rows = merge(&mut searches, order, rows_max);
    let (selected, covered) = searches.iter().map(|one| (one.selected.clone(), one.covered(order))).unzip();
    Ok(Found { partition, rows, selected, covered, bytes_read: reader.bytes, unfinished, error })
}

impl Found {
    /// Returns whether the search is cheap enough to be repeated every few seconds.
    pub(super) fn is_live(&self, browse: &Browse) -> bool {
        browse.filter().is_empty()
            && self.bytes_read <= LIVE_BYTES_MAX
            && !self.error.as_ref().is_some_and(is_denied)
    }

    /// Returns the form and the results, for a topic with `count` partitions.
    pub(super) fn card(&self, browse: &Browse, count: PartitionCount) -> Markup {
        let (error, is_partitioned) = (self.error.as_ref(), count > PartitionCount::ONE);
        let scope = match self.partition {
            _ if !is_partitioned => String::new(),
            Some(partition) => format!(" of partition {partition}"),
            None => " of all partitions".to_owned(),
        };
        html! {
            section.card {
                header { h2 { "Messages" (scope) } }
                form.search action="/topic" {
                    input type="hidden" name="topic" value=(browse.topic);
                    @if is_partitioned { (form::partition_choice(count.get(), &browse.partition, error)) }
                    @for input in browse.inputs() { (input.render(error)) }
                    button { "Find" }
                }
                div id="messages" data-live[self.is_live(browse)] { (self.results(browse, &scope)) }
            }
        }
    }

    /// Returns the address of the next page in this direction, if there are further messages.
    fn next_url(&self, browse: &Browse, order: SearchOrder) -> Option<String> {
        let mut pairs = self.covered.iter().zip(&self.selected);
        match order {
            SearchOrder::NewestFirst => pairs
                .any(|(covered, selected)| covered.start > selected.start)
                .then(|| browse.url("before", self.covered.iter().map(|ids| ids.start))),
            SearchOrder::OldestFirst => pairs
                .any(|(covered, selected)| covered.end < selected.end)
                .then(|| browse.url("after", self.covered.iter().map(|ids| ids.end.saturating_sub(1)))),
        }
    }

    fn results(&self, browse: &Browse, scope: &str) -> Markup {
        html! {
            @if let Some(error) = &self.error {
                (failure("The messages cannot be read", error))
            } @else if let Some(url) = self.unfinished.and_then(|order| self.next_url(browse, order)) {
                @let text = "One request examines a limited number of messages. `trunkline tail` has no such limit.";
                (notice(Tone::Neutral, "Incomplete", "The search has not reached its end", text, Some((&url, "Continue"))))
            } @else if self.rows.is_empty() {
                (self.nothing_found(browse, scope))
            }
            @if !self.rows.is_empty() { (table(&["ID", "Pushed (UTC)", "Key", ">Size", "Payload"], self.rows.iter().cloned())) }
            footer {
                span {
                    @if let [ids] = self.covered.as_slice() {
                        @if !browse.filter().is_empty() && !ids.is_empty() { "Searched IDs " (ids.start) " to " (ids.end - 1) ". " }
                    }
                    "Browsing does not affect subscriptions."
                }
                span.pager {
                    @if !browse.before.is_empty() || !browse.after.is_empty() { a href=(browse.url("", [])) { "First page" } }
                    @if let Some(url) = self.next_url(browse, SearchOrder::OldestFirst) { a href=(url) { "← Newer" } }
                    @if let Some(url) = self.next_url(browse, SearchOrder::NewestFirst) { a href=(url) { "Older →" } }
                }
            }
        }
    }

    /// Explains why a search that has reached its end has no rows.
    fn nothing_found(&self, browse: &Browse, scope: &str) -> Markup {
        let has_range = !browse.from.trim().is_empty() || !browse.until.trim().is_empty();
        let has_messages = self.selected.iter().any(|ids| !ids.is_empty());
        if !browse.before.is_empty() || !browse.after.is_empty() {
            empty("No further messages", "The search has reached its end.")
        } else if has_messages && !browse.filter().is_empty() {
            empty(
                &format!("No message{scope} matches"),
                "The key and the attribute must match exactly, and case matters.",
            )
        } else if has_range {
            empty(&format!("No message{scope} is in this range"), "Check From and Until. Times are in UTC.")
        } else if self.selected.iter().any(|ids| ids.end > 1) {
            empty(
                "No messages are left",
                "They have expired, were removed by compaction, or were not committed.",
            )
        } else {
            empty("No messages", "Messages appear here when they are pushed.")
        }
    }
}
