//! Validates the calls of members. The group coordinator checks the rules that have a `GroupError`.

use trunkline_api::v1;
use trunkline_types::limits::{CONSUMER_GROUP_NAME_BYTES_MAX, MEMBERS_MAX};

use crate::error::{PopError, invalid};
use crate::shared::calls::validate::at_most;

/// Checks that `value` fits in a string of Kafka's protocol, because another member may receive it there.
fn text(field: &str, value: &str) -> Result<(), PopError> {
    at_most(field, value.len(), CONSUMER_GROUP_NAME_BYTES_MAX, "bytes")
}

pub(super) fn identity(field: &str, member: &v1::MemberIdentity) -> Result<(), PopError> {
    text(&format!("{field}.member_id"), &member.member_id)?;
    text(&format!("{field}.instance_id"), member.instance_id())
}

/// Validates the required field `member`.
pub(super) fn member(member: Option<&v1::MemberIdentity>) -> Result<(), PopError> {
    identity("member", member.ok_or_else(|| invalid("member", "must be set"))?)
}

pub(super) fn join(request: &v1::JoinConsumerGroupRequest) -> Result<(), PopError> {
    let properties = request.properties.as_ref().ok_or_else(|| invalid("properties", "must be set"))?;
    text("member_id", &request.member_id)?;
    text("protocol_type", &request.protocol_type)?;
    text("properties.instance_id", properties.instance_id())?;
    text("properties.client_id", &properties.client_id)?;
    text("properties.client_host", &properties.client_host)?;
    properties.protocols.iter().try_for_each(|protocol| text("properties.protocols.name", &protocol.name))
}

pub(super) fn sync(request: &v1::SyncConsumerGroupRequest) -> Result<(), PopError> {
    member(request.member.as_ref())?;
    at_most("assignments", request.assignments.len(), MEMBERS_MAX, "entries")
}

pub(super) fn leave(request: &v1::LeaveConsumerGroupRequest) -> Result<(), PopError> {
    at_most("members", request.members.len(), MEMBERS_MAX, "entries")?;
    request.members.iter().try_for_each(|member| identity("members", member))
}
