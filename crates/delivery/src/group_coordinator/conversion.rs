//! Changes the type of a consumer group while its members keep their partitions (KIP-848, "online upgrade").

use std::collections::BTreeSet;

use trunkline_api::consumer_groups::{CONSUMER_PROTOCOL_TYPE, encode_assignment};
use trunkline_api::v1::{ConsumerGroupState, GroupError, GroupType, Member, MemberState, Membership};

use super::assigning::PART_BYTES_MAX;
use super::members;

/// Returns `old` with the type `group_type`, for the first member of that type.
///
/// A classic member owns its assignment. It may also still use the partitions that it named in its last join, because a
/// cooperative assignor revokes a partition by omitting it.
pub(super) fn to_assigning(old: &Membership, group_type: GroupType) -> Result<Membership, GroupError> {
    let is_possible = match (old.group_type(), group_type) {
        (GroupType::Unspecified, GroupType::Share) => old.protocol_type.is_empty(),
        (GroupType::Unspecified, GroupType::Consumer) => {
            old.subscribed_topics().is_some() && !old.members.iter().any(Member::has_user_data)
        }
        _ => false,
    };
    if !is_possible {
        return Err(GroupError::WrongGroupType);
    }
    let mut new = Membership {
        protocol_type: group_type.label().to_owned(),
        group_type: group_type.into(),
        generation: old.generation + i32::from(!old.members.is_empty()),
        settings: old.settings.clone(),
        ..Membership::default()
    };
    // A member that has not completed its first join has no epoch, and must join again.
    for member in old.members.iter().filter(|_| old.generation > 0) {
        let state = MemberState {
            epoch: old.generation,
            topics: members::classic_topics(member),
            ..Default::default()
        };
        new.members.push(Member { assignment: Vec::new().into(), state: Some(state), ..member.clone() });
    }
    let mut taken = BTreeSet::new();
    for is_assignment in [true, false] {
        for (member, state) in old.members.iter().zip(new.members.iter_mut().flat_map(|new| &mut new.state)) {
            let topics = match &member.properties {
                Some(properties) if !is_assignment => properties.owned_partitions(),
                _ => old.assigned_partitions(member).unwrap_or_default(),
            };
            for one in topics {
                let is_free = |partition: &u32| taken.insert((one.topic.clone(), *partition));
                let free = BTreeSet::from_iter(one.partitions.iter().copied().filter(is_free));
                let own = state.partitions.entry(one.topic).or_default();
                own.owned.extend(free.iter().map(|partition| (*partition, old.generation)));
                let list = if is_assignment { &mut own.target } else { &mut own.revoking };
                list.extend(free);
                list.sort_unstable();
            }
        }
    }
    if new.counted_bytes() > PART_BYTES_MAX { Err(GroupError::GroupMaxSizeReached) } else { Ok(new) }
}

/// Returns whether only classic members are left, and none is in the middle of a change.
pub(super) fn should_be_classic(membership: &Membership) -> bool {
    membership.group_type() == GroupType::Consumer
        && membership.state() == ConsumerGroupState::Stable
        && membership.members.iter().all(Member::is_classic)
}

/// Returns `old` as a classic consumer group. It must be empty, or [should be classic](should_be_classic).
pub(super) fn to_classic(old: &Membership) -> Membership {
    let members = old.members.iter().map(|member| Member {
        member_id: member.member_id.clone(),
        properties: member.properties.clone(),
        assignment: encode_assignment(&old.assigned_partitions(member).unwrap_or_default()),
        state: None,
    });
    let new = Membership {
        state: old.state,
        generation: old.generation,
        protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
        members: members.collect(),
        settings: old.settings.clone(),
        ..Membership::default()
    };
    Membership { protocol: members::choose_protocol(&new), ..new }
}
