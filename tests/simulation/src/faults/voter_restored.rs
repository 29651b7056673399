//! A voter starts on a copy of its directory.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_types::Role;

use super::FaultKind;
use super::inject::Injector;
use crate::oracle::{RestoreOutcome, VoterRestore};

/// In this time without other faults, a voter reconnects and writes, and its peers record its progress.
const RECORDED_WITHIN: Duration = Duration::from_secs(6);
/// A quarantine needs a response from every peer, and other faults may keep some of them away.
const QUARANTINE_MAX: Duration = Duration::from_secs(60);

impl Injector {
    /// Restores a voter and records how its quarantine ends. Unless it rejoins on a current copy, it is replaced.
    pub(super) async fn voter_restored(&self) {
        let Some(_permit) = self.try_acquire_disk_loss() else { return };
        // A rollback that no peer has recorded is undetectable, so no other fault may prevent the recording.
        let healthy = self.healthy.write().await;
        let is_voter = |role| matches!(role, Role::MessageId | Role::SubscriptionPosition);
        // A voter that joins or leaves may have no peer that records its progress, and stops when it is retired.
        let stays = |id| {
            self.map().node(id).is_some() && self.map().other().is_none_or(|other| other.node(id).is_some())
        };
        let Some(name) = self.any_node(|node| is_voter(node.role) && stays(node.id)) else { return };
        let id = self.cluster().node(&name).id;
        let is_stale = !self.random.one_in(4);
        let fault = self.record_start(
            FaultKind::VoterRestored,
            [name.clone()],
            [],
            &format!("{name}, stale: {is_stale}"),
        );
        self.busy().insert(name.clone());
        let stale = is_stale.then(|| self.backup(&name));
        if is_stale {
            sleep(RECORDED_WITHIN).await;
        }
        drop(healthy);
        self.sleep_random(1, 4_000).await;
        let (process, mut is_copy) = {
            let mut cluster = self.cluster();
            cluster.crash(&name);
            let backup = stale.unwrap_or_else(|| cluster.backup(&name));
            cluster.restore(&name, backup);
            cluster.start_node(&name);
            (cluster.process(&name).cloned().expect("it was just started"), cluster.is_copy(&name))
        };
        let outcome = tokio::select! {
            biased;
            _ = process.ended() => RestoreOutcome::Stopped,
            _ = is_copy.wait_for(|is_copy| !is_copy) => RestoreOutcome::Rejoined,
            () = sleep(QUARANTINE_MAX) => RestoreOutcome::StillQuarantined,
        };
        self.world.log(format_args!("{name}: {outcome:?}"));
        if stays(id) {
            let restore = VoterRestore { node: name.clone(), is_stale, outcome };
            self.oracle.with(|record| record.voter_restores.push(restore));
        }
        if outcome == RestoreOutcome::Rejoined && !is_stale {
            self.busy().remove(&name);
        } else {
            self.cluster().crash(&name);
            self.replace_and_catch_up(&name).await;
        }
        self.record_end(fault);
    }
}
