//! The rules of consumer groups that the group coordinator, the position groups and the tools share: the check of a member's
//! identity, sizes, and the parts of Kafka's consumer protocol that name topics.

use std::collections::BTreeSet;

use bytes::{BufMut as _, Bytes};
use trunkline_types::limits::{MEMBER_OVERHEAD_BYTES, OFFSET_OVERHEAD_BYTES};

use crate::v1::{
    CommittedOffset, ConsumerGroupState, GroupError, GroupType, Member, MemberIdentity, MemberPartitions,
    MemberProperties, MemberProtocol, Membership, TopicPartitions,
};

/// The protocol type of Kafka's consumers. The metadata and assignments of other types are never decoded.
pub const CONSUMER_PROTOCOL_TYPE: &str = "consumer";
/// The counted size of an entry of a membership's maps, without its strings.
pub const MAP_ENTRY_BYTES: usize = 24;

impl ConsumerGroupState {
    /// Returns the name that the command line and the console show.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Empty => "empty",
            Self::PreparingRebalance => "preparing rebalance",
            Self::CompletingRebalance => "completing rebalance",
            Self::Stable => "stable",
            Self::Assigning => "assigning",
            Self::Reconciling => "reconciling",
        }
    }
}

impl GroupType {
    /// Returns Kafka's name of the type.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "classic",
            Self::Consumer => CONSUMER_PROTOCOL_TYPE,
            Self::Share => "share",
        }
    }
}

impl Membership {
    /// Returns the member that `identity` names. Ignores its generation.
    ///
    /// # Errors
    /// [`GroupError::FencedInstanceId`] if another member has its instance ID, and otherwise [`GroupError::UnknownMemberId`].
    pub fn member(&self, identity: &MemberIdentity) -> Result<&Member, GroupError> {
        let found = self.members.iter().find(|member| match identity.instance_id.as_deref() {
            Some(instance_id) => member.instance_id() == Some(instance_id),
            None => member.member_id == identity.member_id,
        });
        match found {
            Some(member) if member.member_id == identity.member_id => Ok(member),
            Some(_) => Err(GroupError::FencedInstanceId),
            None => Err(GroupError::UnknownMemberId),
        }
    }

    /// Returns the member that `identity` names, if it is in the current generation or, if the server assigns, has its
    /// current epoch.
    ///
    /// # Errors
    /// Those of [`Self::member`], and then [`GroupError::IllegalGeneration`].
    pub fn current_member(&self, identity: &MemberIdentity) -> Result<&Member, GroupError> {
        let member = self.member(identity)?;
        let current = member.state.as_ref().map_or(self.generation, |state| state.epoch.max(1));
        if identity.generation == current { Ok(member) } else { Err(GroupError::IllegalGeneration) }
    }

    /// Checks that `identity` may commit `offsets`. A member of KIP-848 can use an earlier epoch for the partitions that it has
    /// owned since then (KIP-1251).
    ///
    /// # Errors
    /// Those of [`Self::current_member`], or for such a member [`GroupError::StaleMemberEpoch`].
    pub fn check_commit<'a>(
        &self,
        identity: &MemberIdentity,
        mut offsets: impl Iterator<Item = &'a CommittedOffset>,
    ) -> Result<(), GroupError> {
        let member = self.member(identity)?;
        let Some(state) = member.state.as_ref().filter(|_| !member.is_classic()) else {
            return self.current_member(identity).map(drop);
        };
        let is_kept = |offset: &CommittedOffset| {
            let since = state.partitions.get(&offset.topic).and_then(|own| own.owned.get(&offset.partition));
            since.is_some_and(|since| *since <= identity.generation)
        };
        let is_allowed = (1..=state.epoch).contains(&identity.generation)
            && (identity.generation == state.epoch || offsets.all(is_kept));
        if is_allowed { Ok(()) } else { Err(GroupError::StaleMemberEpoch) }
    }

    /// Returns the consumer name of the subscriptions, if this is the share group `name`.
    pub fn share_consumer(&self, name: &str) -> Option<String> {
        crate::share_groups::consumer_name(name).ok().filter(|_| self.group_type() == GroupType::Share)
    }

    /// Returns the bytes that count toward the size limits. They do not depend on the phase or the generation.
    pub fn counted_bytes(&self) -> usize {
        let topics = self.topics.keys().map(|name| name.len() + MAP_ENTRY_BYTES);
        let settings = self.settings.iter().map(|(name, value)| name.len() + value.len() + MAP_ENTRY_BYTES);
        let members = self.members.iter().map(Member::counted_bytes);
        self.protocol_type.len() + members.chain(topics).chain(settings).sum::<usize>()
    }

    /// Returns the topics to which any member subscribes. Returns `None` if that is unknown, because a member is not a
    /// consumer or has malformed metadata. Every topic then counts as subscribed.
    pub fn subscribed_topics(&self) -> Option<BTreeSet<&str>> {
        if !self.members.is_empty() && self.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return None;
        }
        let mut topics = BTreeSet::new();
        for properties in self.members.iter().filter_map(|member| member.properties.as_ref()) {
            topics.extend(properties.subscribed_topics()?);
        }
        for state in self.members.iter().filter_map(|member| member.state.as_ref()) {
            topics.extend(state.topics.iter().chain(state.partitions.keys()).map(String::as_str));
        }
        Some(topics)
    }

    /// Returns the partitions that are assigned to `member`. Returns `None` if it is not a consumer, or if its assignment is
    /// absent or malformed.
    pub fn assigned_partitions(&self, member: &Member) -> Option<Vec<TopicPartitions>> {
        let Some(state) = &member.state else {
            let is_consumer = self.protocol_type == CONSUMER_PROTOCOL_TYPE;
            return Reader::after_version(&member.assignment).filter(|_| is_consumer)?.partitions();
        };
        let topics = state.partitions.iter().filter_map(|(name, own)| {
            let partitions = match self.group_type() {
                GroupType::Share => Vec::from_iter(0..self.topics.get(name)?.partitions),
                _ => own.assigned().collect(),
            };
            (!partitions.is_empty()).then(|| TopicPartitions { topic: name.clone(), partitions })
        });
        Some(topics.collect())
    }
}

impl MemberPartitions {
    /// Returns the owned partitions that the member may keep, in order.
    pub fn assigned(&self) -> impl Iterator<Item = u32> {
        self.owned.keys().copied().filter(|partition| self.revoking.binary_search(partition).is_err())
    }
}

/// Encodes version 0 of Kafka's `ConsumerProtocolAssignment`, which classic consumers of all versions can read.
///
/// # Panics
/// If a topic's name has 32 KiB.
pub fn encode_assignment(topics: &[TopicPartitions]) -> Bytes {
    let count = |items: usize| i32::try_from(items).expect("a membership is small");
    let mut bytes = vec![0, 0];
    bytes.put_i32(count(topics.len()));
    for TopicPartitions { topic, partitions } in topics {
        bytes.put_i16(topic.len().try_into().expect("a topic's name is short"));
        bytes.put_slice(topic.as_bytes());
        bytes.put_i32(count(partitions.len()));
        partitions.iter().for_each(|partition| bytes.put_u32(*partition));
    }
    // The user data is null.
    bytes.put_i32(-1);
    bytes.into()
}

impl Member {
    /// Returns the instance ID of a static member.
    pub fn instance_id(&self) -> Option<&str> {
        self.properties.as_ref()?.instance_id.as_deref()
    }

    /// Returns the protocols that the member supports, the preferred one first.
    pub fn protocols(&self) -> &[MemberProtocol] {
        self.properties.as_ref().map_or(&[], |properties| properties.protocols.as_slice())
    }

    /// Returns whether the member uses the classic protocol.
    pub fn is_classic(&self) -> bool {
        self.state.is_none() || !self.protocols().is_empty()
    }

    /// Returns whether the assignment of a classic consumer has data of its assignor, as that of Kafka Streams does.
    pub fn has_user_data(&self) -> bool {
        Reader::after_version(&self.assignment).is_some_and(|mut reader| {
            reader.partitions().is_none() || reader.number().is_some_and(|length| length > 0)
        })
    }

    /// Returns the bytes that count toward the size limits.
    pub fn counted_bytes(&self) -> usize {
        prost::Message::encoded_len(self) + MEMBER_OVERHEAD_BYTES * (1 + self.protocols().len())
    }
}

impl MemberProperties {
    /// Returns the topics to which a consumer subscribes, or `None` if its metadata is malformed.
    pub fn subscribed_topics(&self) -> Option<BTreeSet<&str>> {
        let mut topics = BTreeSet::new();
        for protocol in &self.protocols {
            let mut reader = Reader::after_version(&protocol.metadata)?;
            for _ in 0..reader.number()? {
                topics.insert(reader.string()?);
            }
        }
        Some(topics)
    }

    /// Returns the partitions that a classic consumer keeps during a cooperative rebalance (KIP-429).
    pub fn owned_partitions(&self) -> Vec<TopicPartitions> {
        let read = |metadata: &[u8]| {
            let mut reader = Reader::after_version(metadata).filter(|_| !metadata.starts_with(&[0, 0]))?;
            (0..reader.number()?).try_for_each(|_| reader.string().map(drop))?;
            let user_data_bytes = reader.number().unwrap_or(0);
            Reader(reader.0.get(user_data_bytes as usize..)?).partitions()
        };
        self.protocols.first().and_then(|protocol| read(&protocol.metadata)).unwrap_or_default()
    }
}

impl CommittedOffset {
    /// Returns the bytes that count toward the size limits.
    pub fn counted_bytes(&self) -> usize {
        self.topic.len() + self.metadata.len() + OFFSET_OVERHEAD_BYTES
    }
}

/// Reads the first fields of Kafka's `ConsumerProtocolSubscription` or `ConsumerProtocolAssignment`. Later versions only append
/// others.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn after_version(bytes: &'a [u8]) -> Option<Self> {
        bytes.get(2..).map(Self)
    }

    /// Reads an `INT32` that is not negative.
    fn number(&mut self) -> Option<u32> {
        let (number, rest) = self.0.split_first_chunk::<4>()?;
        self.0 = rest;
        u32::try_from(i32::from_be_bytes(*number)).ok()
    }

    fn partitions(&mut self) -> Option<Vec<TopicPartitions>> {
        let mut topics = Vec::new();
        for _ in 0..self.number()? {
            let (topic, count) = (self.string()?.to_owned(), self.number()?);
            let partitions = (0..count).map(|_| self.number()).collect::<Option<_>>()?;
            topics.push(TopicPartitions { topic, partitions });
        }
        Some(topics)
    }

    fn string(&mut self) -> Option<&'a str> {
        let (length, rest) = self.0.split_first_chunk::<2>()?;
        let (text, rest) = rest.split_at_checked(usize::try_from(i16::from_be_bytes(*length)).ok()?)?;
        self.0 = rest;
        std::str::from_utf8(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns generation 3 of a consumer group with the member `m`, whose instance ID is `i`.
    fn membership(protocol_type: &str, metadata: &'static [u8]) -> Membership {
        let protocols = vec![MemberProtocol { name: "range".into(), metadata: metadata.into() }];
        let properties = MemberProperties { instance_id: Some("i".into()), protocols, ..Default::default() };
        let assignment = b"\0\0\0\0\0\x01\0\x01a\0\0\0\x01\0\0\0\x07".as_slice().into();
        let members =
            vec![Member { member_id: "m".into(), properties: Some(properties), assignment, state: None }];
        Membership { generation: 3, protocol_type: protocol_type.into(), members, ..Default::default() }
    }

    #[test]
    fn identity_is_checked_before_the_generation() {
        for (member_id, instance_id, generation, error) in [
            ("m", None, 3, None),
            ("m", Some("i"), 2, Some(GroupError::IllegalGeneration)),
            ("old", Some("i"), 2, Some(GroupError::FencedInstanceId)),
            ("old", None, 2, Some(GroupError::UnknownMemberId)),
            ("m", Some("other"), 3, Some(GroupError::UnknownMemberId)),
        ] {
            let (member_id, instance_id) = (String::from(member_id), instance_id.map(String::from));
            let identity = MemberIdentity { member_id, instance_id, generation };
            assert_eq!(membership("consumer", b"").current_member(&identity).err(), error, "{identity:?}");
        }
    }

    #[test]
    fn earlier_epoch_commits_only_the_partitions_that_were_kept() {
        let own = MemberPartitions { owned: [(0, 2), (1, 4)].into(), ..Default::default() };
        let state =
            crate::v1::MemberState { epoch: 4, partitions: [("a".into(), own)].into(), ..Default::default() };
        let members = vec![Member { member_id: "m".into(), state: Some(state), ..Default::default() }];
        let membership = Membership { generation: 5, members, ..Default::default() };
        for (generation, partition, is_allowed) in
            [(4, 9, true), (2, 0, true), (1, 0, false), (3, 1, false), (3, 9, false), (5, 0, false)]
        {
            let identity = MemberIdentity { member_id: "m".into(), instance_id: None, generation };
            let offset = CommittedOffset { topic: "a".into(), partition, ..Default::default() };
            let error = membership.check_commit(&identity, [&offset].into_iter()).err();
            assert_eq!(
                error,
                (!is_allowed).then_some(GroupError::StaleMemberEpoch),
                "{generation} {partition}"
            );
        }
    }

    #[test]
    fn only_well_formed_consumers_name_topics() {
        let metadata = b"\0\x03\0\0\0\x01\0\x01a\xff\xff\xff\xff";
        let (consumers, workers) = (membership("consumer", metadata), membership("connect", metadata));
        assert_eq!(consumers.subscribed_topics(), Some(BTreeSet::from(["a"])));
        let assigned = TopicPartitions { topic: "a".into(), partitions: vec![7] };
        assert_eq!(consumers.assigned_partitions(&consumers.members[0]), Some(vec![assigned]));
        assert_eq!(workers.subscribed_topics(), None);
        assert_eq!(workers.assigned_partitions(&workers.members[0]), None);
        assert_eq!(membership("consumer", b"\0\0\x7f\xff\xff\xff").subscribed_topics(), None);
        let negative_length = [b"\x80\0".as_slice(), &[b'a'; 1 << 15]].concat();
        assert_eq!(Reader(&negative_length).string(), None);
    }
}
