//! The rules of consumer groups that the group coordinator, the position groups and the tools share: the check of a member's
//! identity, sizes, and the parts of Kafka's consumer protocol that name topics.

use std::collections::BTreeSet;

use trunkline_types::limits::{MEMBER_OVERHEAD_BYTES, OFFSET_OVERHEAD_BYTES};

use crate::v1::{
    CommittedOffset, ConsumerGroupState, GroupError, Member, MemberIdentity, MemberProperties,
    MemberProtocol, Membership, TopicPartitions,
};

/// The protocol type of Kafka's consumers. The metadata and assignments of other types are never decoded.
pub const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

impl ConsumerGroupState {
    /// Returns the name that the command line and the console show.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Empty => "empty",
            Self::PreparingRebalance => "preparing rebalance",
            Self::CompletingRebalance => "completing rebalance",
            Self::Stable => "stable",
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

    /// Returns the member that `identity` names, if it is in the current generation.
    ///
    /// # Errors
    /// Those of [`Self::member`], and then [`GroupError::IllegalGeneration`].
    pub fn current_member(&self, identity: &MemberIdentity) -> Result<&Member, GroupError> {
        let member = self.member(identity)?;
        if identity.generation == self.generation { Ok(member) } else { Err(GroupError::IllegalGeneration) }
    }

    /// Returns the bytes that count toward the size limits. They do not depend on the phase or the generation.
    pub fn counted_bytes(&self) -> usize {
        self.protocol_type.len() + self.members.iter().map(Member::counted_bytes).sum::<usize>()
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
        Some(topics)
    }

    /// Returns the partitions that are assigned to `member`. Returns `None` if it is not a consumer, or if its assignment is
    /// absent or malformed.
    pub fn assigned_partitions(&self, member: &Member) -> Option<Vec<TopicPartitions>> {
        if self.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return None;
        }
        let (mut reader, mut topics) = (Reader::after_version(&member.assignment)?, Vec::new());
        for _ in 0..reader.number()? {
            let (topic, count) = (reader.string()?.to_owned(), reader.number()?);
            let partitions = (0..count).map(|_| reader.number()).collect::<Option<_>>()?;
            topics.push(TopicPartitions { topic, partitions });
        }
        Some(topics)
    }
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
}

impl CommittedOffset {
    /// Returns the bytes that count toward the size limits.
    pub fn counted_bytes(&self) -> usize {
        self.topic.len() + self.metadata.len() + OFFSET_OVERHEAD_BYTES
    }
}

/// Reads the first field of Kafka's `ConsumerProtocolSubscription` or `ConsumerProtocolAssignment`, which is the same in all
/// versions.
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

    fn string(&mut self) -> Option<&'a str> {
        let (length, rest) = self.0.split_first_chunk::<2>()?;
        let (text, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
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
        let members = vec![Member { member_id: "m".into(), properties: Some(properties), assignment }];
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
    fn only_well_formed_consumers_name_topics() {
        let metadata = b"\0\x03\0\0\0\x01\0\x01a\xff\xff\xff\xff";
        let (consumers, workers) = (membership("consumer", metadata), membership("connect", metadata));
        assert_eq!(consumers.subscribed_topics(), Some(BTreeSet::from(["a"])));
        let assigned = TopicPartitions { topic: "a".into(), partitions: vec![7] };
        assert_eq!(consumers.assigned_partitions(&consumers.members[0]), Some(vec![assigned]));
        assert_eq!(workers.subscribed_topics(), None);
        assert_eq!(workers.assigned_partitions(&workers.members[0]), None);
        assert_eq!(membership("consumer", b"\0\0\x7f\xff\xff\xff").subscribed_topics(), None);
    }
}
