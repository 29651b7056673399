//! The handlers of `TopicService`, which list, create, get, update and delete topics.

mod updates;

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use prost_types::Timestamp;
use tokio::time::Instant;
use trunkline_placement::replicas;
use trunkline_ports::{NodeContext, Peer, TrafficClass};
use trunkline_runtime::respond_by;
use trunkline_types::limits::PAGE_BYTES_MAX;
use trunkline_types::{GroupId, TopicId, TopicName};
use trunkline_wire::internal::{OrderListTopicsResponse, ReadRequest, store_service};
use trunkline_wire::retry::is_retryable_elsewhere;
use trunkline_wire::status::{invalid, not_found, reason, unavailable};
use trunkline_wire::v1::{
    CreateTopicRequest, CreateTopicResponse, DeleteTopicResponse, GetTopicResponse, ListTopicsRequest,
    ListTopicsResponse, Topic, UpdateTopicRequest, UpdateTopicResponse,
};
use trunkline_wire::{Code, Message as _, Status};

use crate::handle::Server;
use crate::trace;
use crate::validate;

/// Maximum number of ordering groups that `ListTopics` queries concurrently.
const CONCURRENT_GROUPS_MAX: usize = 16;
/// Time to wait for a store's watermark before trying the next replica.
const WATERMARK_TIMEOUT: Duration = Duration::from_millis(500);
/// First character of every page token, so that a later version can change the format.
const TOKEN_VERSION: char = '1';

impl Server {
    /// Returns one page of topics in bytewise name order, merged from the tables of all ordering groups.
    pub(crate) async fn list_topics(
        &self,
        request: ListTopicsRequest,
        deadline: Instant,
    ) -> Result<ListTopicsResponse, Status> {
        let _call = self.admission.enter()?;
        let size = validate::page_size(request.page_size)?;
        validate::prefix(&request.prefix)?;
        let after = parse_page_token(&request.page_token)?;
        let (until, limit) = (respond_by(deadline), u32::try_from(size).unwrap_or(u32::MAX));
        let groups = (0..self.host.map().ordering_groups).map(GroupId::ordering);
        let requests = groups.map(|group| self.voters.list(group, &request.prefix, &after, limit, until));
        let mut responses = stream::iter(requests).buffer_unordered(CONCURRENT_GROUPS_MAX);
        let mut parts = Vec::new();
        while let Some(response) = responses.next().await {
            parts.push(response?);
        }
        Ok(merge(parts, size))
    }

    /// Creates a topic. Returns an existing topic if it has the same options, and `ALREADY_EXISTS` if its
    /// options differ.
    pub(crate) async fn create_topic(
        &self,
        request: CreateTopicRequest,
        deadline: Instant,
    ) -> Result<CreateTopicResponse, Status> {
        let _call = self.admission.enter()?;
        let name = validate::topic(request.topic)?;
        let options = request.options.unwrap_or_default();
        validate::topic_options(&options)?;
        let until = respond_by(deadline);
        let (topic, index) = self.voters.create(&name, options, false, until).await?;
        self.topics.remember(&name, &topic, index);
        self.voters.await_visible(&name, index, until).await?;
        Ok(CreateTopicResponse { topic: Some(topic) })
    }

    /// Returns a topic with its watermark and its earliest retained message ID.
    pub(crate) async fn get_topic(
        &self,
        name: String,
        deadline: Instant,
    ) -> Result<GetTopicResponse, Status> {
        let _call = self.admission.enter()?;
        let (name, until) = (validate::topic(name)?, respond_by(deadline));
        let found = self.voters.find_anywhere(&name, until).await?;
        let (topic, next_id) = found.ok_or_else(|| not_found(format!("there is no topic {name}")))?;
        let (watermark, earliest) =
            readable_range(&self.host, TopicId(topic.topic_id), next_id, until).await?;
        Ok(GetTopicResponse { topic: Some(topic), watermark, earliest })
    }

    /// Updates the options in the request's mask, or all options if the mask is empty.
    pub(crate) async fn update_topic(
        &self,
        request: UpdateTopicRequest,
        deadline: Instant,
    ) -> Result<UpdateTopicResponse, Status> {
        let _call = self.admission.enter()?;
        let name = validate::topic(request.topic)?;
        let mask = request.update_mask.map(|mask| mask.paths).unwrap_or_default();
        let (options, until) = (request.options.unwrap_or_default(), respond_by(deadline));
        let (topic, index, expired_below) = self.voters.update(&name, options, mask, until).await?;
        self.topics.remember(&name, &topic, index);
        self.voters.await_visible(&name, index, until).await?;
        self.await_stores(&topic, index, expired_below, until).await;
        Ok(UpdateTopicResponse { topic: Some(topic) })
    }

    /// Deletes a topic. Succeeds with `deleted: false` if the topic does not exist.
    pub(crate) async fn delete_topic(
        &self,
        name: String,
        deadline: Instant,
    ) -> Result<DeleteTopicResponse, Status> {
        let _call = self.admission.enter()?;
        let (name, until) = (validate::topic(name)?, respond_by(deadline));
        Ok(DeleteTopicResponse { deleted: self.voters.delete(&name, until).await? })
    }
}

/// Returns the topic's watermark and earliest retained ID, as reported by the nearest replica that responds.
async fn readable_range(
    host: &NodeContext,
    topic: TopicId,
    next_id: u64,
    until: Instant,
) -> Result<(u64, u64), Status> {
    let map = host.map();
    let mut stores = replicas(&map, topic.bucket());
    stores.sort_by_key(|store| map.round_trip(&host.identity.datacenter, &store.datacenter));
    // The read starts after the last message, so the response contains only the range of IDs.
    let request = ReadRequest {
        envelope: Some(host.envelope()),
        topic_id: topic.0,
        from: next_id.max(1),
        max_messages: 1,
        max_bytes: 1,
    };
    for store in stores {
        let round_trip = map.round_trip(&host.identity.datacenter, &store.datacenter);
        let options = trace::call_options(until.min(Instant::now() + WATERMARK_TIMEOUT + round_trip));
        let peer = Peer::new(store.address.as_str(), TrafficClass::Calls);
        match host.network.call(&peer, store_service::READ, &request, options).await {
            Ok(response) => return Ok((response.watermark, response.earliest)),
            Err(status) if is_retryable_elsewhere(&status) => {}
            // The replica does not have the topic yet, so there is nothing to read.
            Err(status) if status.code() == Code::NotFound => return Ok((0, 1)),
            Err(status) => return Err(status),
        }
    }
    Err(unavailable(reason::UNREACHABLE, format!("no store of topic {topic} can be reached")))
}

/// Merges the groups' responses into one page of at most `size` topics.
///
/// The page ends no later than the last name of any truncated response, because that group may have more
/// topics right after it.
fn merge(parts: Vec<OrderListTopicsResponse>, size: usize) -> ListTopicsResponse {
    let as_of = parts.iter().filter_map(|part| part.as_of).min_by_key(|at| (at.seconds, at.nanos));
    let complete_until = parts.iter().filter(|part| part.more).filter_map(|part| part.topics.last());
    let complete_until = complete_until.map(|topic| topic.name.clone()).min();
    let mut topics: Vec<Topic> = parts.into_iter().flat_map(|part| part.topics).collect();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let total = topics.len();
    if let Some(last) = &complete_until {
        topics.retain(|topic| topic.name <= *last);
    }
    let mut bytes = 0;
    let fitting = topics.iter().take(size).take_while(|topic| {
        bytes += topic.encoded_len();
        bytes <= PAGE_BYTES_MAX
    });
    // Always return at least one topic, because an empty page would end the listing.
    topics.truncate(fitting.count().max(1));
    let more = complete_until.is_some() || topics.len() < total;
    let next_page_token = topics.last().filter(|_| more).map(|last| format!("{TOKEN_VERSION}{}", last.name));
    ListTopicsResponse {
        topics,
        next_page_token: next_page_token.unwrap_or_default(),
        as_of: as_of.or(Some(Timestamp::default())),
    }
}

/// Decodes a page token into the name after which the page begins. An empty token selects the first page.
fn parse_page_token(token: &str) -> Result<String, Status> {
    if token.is_empty() {
        return Ok(String::new());
    }
    let name = token.strip_prefix(TOKEN_VERSION).and_then(|name| TopicName::new(name).ok());
    name.map(String::from).ok_or_else(|| invalid("page_token", "is not a token of ListTopics"))
}

#[cfg(test)]
mod tests {
    use trunkline_wire::v1::TopicOptions;

    use super::*;

    fn part(names: &[&str], more: bool, seconds: i64) -> OrderListTopicsResponse {
        let topics = names.iter().map(|&name| Topic { name: name.to_owned(), ..Topic::default() }).collect();
        OrderListTopicsResponse { topics, more, as_of: Some(Timestamp { seconds, nanos: 0 }) }
    }

    fn names(page: &ListTopicsResponse) -> Vec<&str> {
        page.topics.iter().map(|topic| topic.name.as_str()).collect()
    }

    #[test]
    fn merge_sorts_names_and_keeps_oldest_as_of() {
        let page = merge(vec![part(&["b", "d"], false, 7), part(&["B", "c"], false, 5)], 10);
        assert_eq!(names(&page), ["B", "b", "c", "d"]);
        assert_eq!((page.next_page_token.as_str(), page.as_of.expect("a time").seconds), ("", 5));
    }

    #[test]
    fn page_ends_at_truncated_group() {
        let page =
            merge(vec![part(&["a", "b"], true, 1), part(&["c", "d"], true, 1), part(&[], false, 1)], 3);
        assert_eq!(names(&page), ["a", "b"], "group one may have names between b and c");
        assert_eq!(parse_page_token(&page.next_page_token).expect("a token"), "b");
        let truncated = merge(vec![part(&["a", "b", "c"], false, 1)], 2);
        assert_eq!((names(&truncated), truncated.next_page_token.as_str()), (vec!["a", "b"], "1b"));
    }

    #[test]
    fn page_respects_byte_limit() {
        let large = |name: &str| {
            let labels = [("l".to_owned(), "x".repeat(16 << 10))].into();
            let options = Some(TopicOptions { labels, ..TopicOptions::default() });
            Topic { name: name.to_owned(), options, ..Topic::default() }
        };
        let part = |first: char| {
            let topics = (0..50).map(|n| large(&format!("{first}{n:02}"))).collect();
            OrderListTopicsResponse { topics, more: false, as_of: None }
        };
        let page = merge(vec![part('a'), part('b')], 1_000);
        assert!(page.encoded_len() <= PAGE_BYTES_MAX + 1_000, "{}", page.encoded_len());
        assert_eq!(page.next_page_token, format!("1{}", page.topics.last().expect("some").name));
        assert!(page.topics.len() > 50);
    }

    #[test]
    fn invalid_page_token_is_rejected() {
        assert!(
            parse_page_token("2orders").is_err()
                && parse_page_token("1").is_err()
                && parse_page_token("1a/b").is_err()
        );
        assert_eq!(parse_page_token("").expect("none"), "");
    }
}
