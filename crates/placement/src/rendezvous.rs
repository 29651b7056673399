//! Rendezvous hashing of buckets and Raft groups to slots.

use std::cmp::Reverse;

use trunkline_types::{Bucket, GroupId, Node, NodeId, hash64};

/// The bucket or group for which nodes are ranked.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Subject {
    Bucket(Bucket),
    Group(GroupId),
}

impl Subject {
    /// Returns the `take` nodes with the highest scores, highest first.
    pub(crate) fn ranked<'a>(self, nodes: impl Iterator<Item = &'a Node>, take: u16) -> Vec<&'a Node> {
        let mut scored: Vec<_> = nodes.map(|node| (self.sort_key(node), node)).collect();
        scored.sort_unstable_by_key(|&(key, _)| key);
        scored.into_iter().take(usize::from(take)).map(|(_, node)| node).collect()
    }

    /// Returns `true` if [`Self::ranked`] would return `node`, which is one of `nodes`. It does not allocate.
    pub(crate) fn selects<'a>(self, node: &Node, nodes: impl Iterator<Item = &'a Node>, take: u16) -> bool {
        let own = self.sort_key(node);
        nodes.filter(|other| self.sort_key(other) < own).take(usize::from(take)).count() < usize::from(take)
    }

    fn sort_key(self, node: &Node) -> (Reverse<u64>, NodeId) {
        let (domain, number): (&[u8], u64) = match self {
            Self::Bucket(bucket) => (b"bucket", bucket.0.into()),
            Self::Group(group) => (b"group", group.to_u32().into()),
        };
        let (mut key, start) = ([0; 24], domain.len());
        key[..start].copy_from_slice(domain);
        key[start..start + 8].copy_from_slice(&number.to_be_bytes());
        key[start + 8..start + 16].copy_from_slice(&node.slot().0.to_be_bytes());
        (Reverse(hash64(&key[..start + 16])), node.slot())
    }
}
