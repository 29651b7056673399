//! GetConsumerGroup and ListConsumerGroups. Both are linearizable reads of the position groups.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_api::{Message as _, v1};
use trunkline_rpc::Caller;
use trunkline_types::access::{NamePattern, Permission};
use trunkline_types::limits::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use trunkline_types::{ConsumerGroupName, TopicId};
use trunkline_wire::internal::{FindConsumerGroupRequest, ScanConsumerGroupsRequest};

use crate::error::PopError;
use crate::shared::Shared;
use crate::shared::calls::validate;
use crate::subscriptions::lag_scan::LagScans;

/// Handler of the calls that describe consumer groups.
pub(super) struct ListingHandler {
    pub(super) shared: Arc<Shared>,
    pub(super) lag_scans: LagScans,
}

impl ListingHandler {
    pub(super) async fn get(
        &self,
        name: ConsumerGroupName,
        deadline: Instant,
    ) -> Result<v1::GetConsumerGroupResponse, PopError> {
        let query = FindConsumerGroupRequest { confirmed: true, with_membership: true, ..Default::default() };
        let found = self.shared.offsets.find(&name, query, deadline).await?;
        let stored = found.ok_or(PopError::NoConsumerGroup(name))?;
        let has_members = stored.membership.as_ref().is_some_and(|membership| !membership.members.is_empty());
        let coordinator = stored.coordinator.filter(|_| has_members).unwrap_or_default();
        Ok(v1::GetConsumerGroupResponse {
            membership: stored.membership,
            coordinator_datacenter: coordinator.datacenter,
        })
    }

    /// Returns one page. The page token is the name after which the next page starts.
    pub(super) async fn list(
        &self,
        caller: &Caller,
        request: v1::ListConsumerGroupsRequest,
        deadline: Instant,
    ) -> Result<v1::ListConsumerGroupsResponse, PopError> {
        let patterns = self.shared.access.visible_consumer_groups(caller)?;
        validate::at_most("page_size", request.page_size as usize, PAGE_SIZE_MAX, "consumer groups")?;
        if !request.page_token.is_empty() {
            validate::consumer_group("page_token", &request.page_token)?;
        }
        let mut topic = None;
        if !request.topic.is_empty() {
            let name = validate::topic(&request.topic)?;
            self.shared.access.check_visible(caller, &[Permission::Manage], &name)?;
            topic = self.shared.topics.confirm(&name, deadline).await?;
            if topic.is_none() {
                return Ok(v1::ListConsumerGroupsResponse::default());
            }
        }
        let mut page = self.page(patterns, topic, &request, deadline).await?;
        if request.with_lag && !page.consumer_groups.is_empty() {
            let snapshot = self.lag_scans.recent(deadline).await.ok();
            for summary in &mut page.consumer_groups {
                let total = snapshot.as_ref().map(|snapshot| {
                    snapshot.offsets().total(&summary.name, |lag| match topic {
                        Some(id) => lag.topic_id == id,
                        None => self.shared.access.shows_offsets(caller, &lag.topic),
                    })
                });
                summary.lag = Some(total.unwrap_or_default());
            }
        }
        Ok(page)
    }

    /// Lists the `patterns` one after another. They are sorted and no name matches two, so the names are in order.
    async fn page(
        &self,
        patterns: Vec<NamePattern>,
        topic: Option<TopicId>,
        request: &v1::ListConsumerGroupsRequest,
        deadline: Instant,
    ) -> Result<v1::ListConsumerGroupsResponse, PopError> {
        let size = if request.page_size == 0 { PAGE_SIZE_MAX } else { request.page_size as usize };
        let (mut page, token) = (v1::ListConsumerGroupsResponse::default(), &request.page_token);
        for pattern in patterns {
            let is_resumed = !pattern.exact && pattern.matches(token);
            if !is_resumed && *token >= pattern.prefix {
                continue;
            }
            let room = size.saturating_sub(page.consumer_groups.len());
            if let Some(last) = page.consumer_groups.last()
                && (room == 0 || page.encoded_len() >= PAGE_BYTES_MAX)
            {
                page.next_page_token = last.name.clone();
                break;
            }
            let query = ScanConsumerGroupsRequest {
                prefix: pattern.prefix.clone(),
                after: if is_resumed { token.clone() } else { String::new() },
                // A name sorts before all others that start with it.
                limit: if pattern.exact { 1 } else { u32::try_from(room).unwrap_or(u32::MAX) },
                confirmed: true,
                topic_id: topic.map_or(0, |id| id.0),
                ..Default::default()
            };
            let scanned = self.shared.offsets.scan_all(query, deadline).await?;
            let summaries = scanned.consumer_groups.into_iter().filter_map(|stored| stored.summary);
            page.consumer_groups.extend(summaries.filter(|summary| pattern.matches(&summary.name)));
            if !pattern.exact && !scanned.next_after.is_empty() {
                page.next_page_token = scanned.next_after;
                break;
            }
        }
        Ok(page)
    }
}
