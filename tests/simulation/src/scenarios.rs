//! The table of scenarios. The tests run each with the correct build, and `make mutants` with a deliberate bug.
//!
//! A script returns a sentence for each violation of its guarantee. It panics if the cluster fails in another way, or does
//! not reach a state that the script needs. To add one, give it a variant, a row in [`Scenario::run`] and a test.

mod acknowledgements;
mod archive;
mod assigned_groups;
mod bit_rot;
mod buffering_clients;
mod cut_off;
pub mod early_commits;
pub mod failed_writes;
mod lost_payload;
pub mod overload;
mod paused_gateway;
mod recovery;
mod replaced_dispatcher;
pub mod resending;
mod revoked_credentials;
mod revoked_owner;
mod setup;
mod slow_clients;
pub mod stranded_writes;
mod third_replica;
pub mod transactions;
mod upgrade;
mod webhooks;
mod wrong_clocks;

use std::sync::Arc;

use futures::future::{FutureExt as _, LocalBoxFuture};
use trunkline_types::invariants::{COMMITTED_OFFSETS, CONDITIONAL_WRITES, Invariant, PRODUCER_ORDER};

use self::setup::Setup;
use crate::oracle::Violation;
use crate::plan::Profile;
use crate::services::PortHooks;
use crate::simulation::World;
use crate::{check, run};

/// The randomized run, or a script that needs something which that run lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scenario {
    /// The randomized run.
    Faults(Profile),
    /// Needs exact timing between Raft nodes.
    EarlyCommits(early_commits::Script),
    /// Needs a producer that waits for each write, and moves after a failure.
    FailedWrites(failed_writes::Fault),
    /// Needs a CPU, disks and links that take time.
    Overload(overload::Script),
    /// Needs the Rust client.
    Resending(resending::Outage),
    /// Needs keys that are not written again.
    StrandedWrites(stranded_writes::Stranded),
    /// Needs a fault at an exact point of a transaction.
    Transactions(transactions::Script),
    /// Needs uploads that stay uncommitted, and a store that misses a new topic.
    Archive,
    /// Needs messages that are never read.
    BitRot,
    /// Needs a dispatcher that stays.
    BufferingClients,
    /// Needs a replaced dispatcher that commits nothing.
    ConfirmedAcks,
    /// Needs the long sessions of KIP-848.
    ConsumerProtocol,
    /// Needs idle readers.
    CutOff,
    /// Needs workers that restart.
    ImplicitAcks,
    /// Needs a fault in the middle of a transfer.
    LostPayload,
    /// Needs an offset that is not committed again.
    PausedGateway,
    /// Needs the permanent loss of the quorum.
    Recovery {
        /// The number of datacenters before the loss: 2 or 3.
        datacenters: usize,
    },
    /// The same for three datacenters that archive, and lose their locations too.
    RecoveryWithArchive,
    /// Needs a large backlog.
    ReplacedDispatcher,
    /// Needs a full list of revocations.
    RevokedCredentials,
    /// Needs to know when a revoke has reached every server.
    RevokedOwner,
    /// Needs the long locks of KIP-932.
    ShareGroup,
    /// Needs the real transport.
    SlowClients,
    /// Needs two primaries that take turns.
    ThirdReplica,
    /// Needs nodes with different binaries.
    Upgrade,
    /// Needs HTTP endpoints, and to know when a revoke has reached every server.
    Webhooks,
    /// Needs times that are exact to the millisecond.
    WrongClocks,
}

impl Scenario {
    /// Runs the scenario with `hooks` applied to every node, and returns its violations.
    pub fn run(self, world: World, hooks: Arc<dyn PortHooks>) -> LocalBoxFuture<'static, Vec<String>> {
        let setup = Setup { world: world.clone(), hooks: hooks.clone() };
        match self {
            // These name the violated guarantees themselves.
            Self::Faults(profile) => {
                run::explore(world, profile, hooks).map(|run| run.failures).boxed_local()
            }
            Self::Archive => archive::run(setup).boxed_local(),
            Self::EarlyCommits(script) => early_commits::run(setup, script).boxed_local(),
            Self::Overload(script) => overload::run(setup, script).boxed_local(),
            Self::StrandedWrites(place) => stranded_writes::run(setup, place).boxed_local(),
            Self::Transactions(script) => transactions::run(setup, script).boxed_local(),

            Self::BitRot => checks(check::CORRUPTION_IS_REPAIRED, bit_rot::run(setup)),
            Self::BufferingClients => checks(check::BUFFERING_IS_SAFE, buffering_clients::run(setup)),
            Self::ConfirmedAcks => {
                checks(check::CONFIRMED_ACKS_ARE_FINAL, acknowledgements::confirmed(setup))
            }
            Self::ConsumerProtocol => {
                checks(check::PARTITIONS_HAVE_ONE_OWNER, assigned_groups::consume(setup))
            }
            Self::FailedWrites(fault) => checks(CONDITIONAL_WRITES, failed_writes::run(setup, fault)),
            Self::CutOff => checks(check::CUT_OFF_IS_REPORTED, cut_off::run(setup)),
            Self::ImplicitAcks => {
                checks(check::ONLY_RECEIVERS_ACKNOWLEDGE, acknowledgements::implicit(setup))
            }
            Self::LostPayload => checks(check::DELETIONS_REACH_THE_STORAGE, lost_payload::run(setup)),
            Self::PausedGateway => checks(COMMITTED_OFFSETS, paused_gateway::run(setup)),
            Self::Recovery { datacenters } => {
                checks(check::ONE_DATACENTER_IS_ENOUGH, recovery::run(setup, datacenters, false))
            }
            Self::RecoveryWithArchive => {
                checks(check::ONE_DATACENTER_IS_ENOUGH, recovery::run(setup, 3, true))
            }
            Self::ReplacedDispatcher => {
                checks(check::DUPLICATES_ARE_BOUNDED, replaced_dispatcher::run(setup))
            }
            Self::Resending(outage) => checks(PRODUCER_ORDER, resending::run(setup, outage)),
            Self::RevokedCredentials => checks(check::REVOCATIONS_HOLD, revoked_credentials::run(setup)),
            Self::RevokedOwner => checks(check::ACCESS_FOLLOWS_POLICY, revoked_owner::run(setup)),
            Self::ShareGroup => checks(check::SHARE_GROUPS_LOSE_NOTHING, assigned_groups::share(setup)),
            Self::SlowClients => checks(check::SLOW_CLIENTS_ARE_BOUNDED, slow_clients::run(setup)),
            Self::ThirdReplica => checks(PRODUCER_ORDER, third_replica::run(setup)),
            Self::Upgrade => checks(check::UPGRADES_ARE_SAFE, upgrade::run(setup)),
            Self::Webhooks => checks(check::ACCESS_FOLLOWS_POLICY, webhooks::run(setup)),
            Self::WrongClocks => checks(check::NOTHING_IS_EARLY, wrong_clocks::run(setup)),
        }
    }
}

/// Reports the findings of `script` as violations of `invariant`.
fn checks(
    invariant: Invariant,
    script: impl Future<Output = Vec<String>> + 'static,
) -> LocalBoxFuture<'static, Vec<String>> {
    let violation = move |description| Violation { invariant, description }.to_string();
    script.map(move |findings| findings.into_iter().map(violation).collect()).boxed_local()
}
