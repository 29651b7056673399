//! The [`Group`] handle through which services use a Raft group.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::{Committed, Group, Leadership, ProposeError};
use trunkline_types::{DatacenterName, GroupId, NodeId};

use crate::confirm::confirm;
use crate::member::Member;
use crate::propose::propose;

/// The implementation of [`Group`] that services receive.
#[derive(Clone, Debug)]
pub(crate) struct GroupHandle(pub(crate) Arc<Member>);

impl Group for GroupHandle {
    fn id(&self) -> GroupId {
        self.0.id()
    }

    fn propose(
        &self,
        entry: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Committed, ProposeError>> {
        let member = self.0.clone();
        Box::pin(async move { propose(&member, entry, deadline).await })
    }

    fn confirm(&self, deadline: Instant) -> BoxFuture<'static, Result<u64, ProposeError>> {
        let member = self.0.clone();
        Box::pin(async move { confirm(&member, deadline).await })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }

    fn is_current(&self) -> bool {
        self.0.is_current()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.0.applied()
    }

    fn applied_hash(&self, index: u64) -> Option<u64> {
        self.0.hashes().at(index)
    }

    fn is_behind(&self) -> bool {
        self.0.hashes().is_behind()
    }

    fn has_diverged(&self) -> bool {
        self.0.has_diverged()
    }

    fn transfer(&self, to: NodeId) {
        self.0.transfer(to);
    }

    fn prefer_datacenter(&self, datacenter: Option<DatacenterName>) {
        self.0.prefer_datacenter(datacenter);
    }

    fn voters(&self) -> Vec<NodeId> {
        self.0.voters()
    }
}
