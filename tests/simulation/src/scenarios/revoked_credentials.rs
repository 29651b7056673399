//! Checks G22: every connected server rejects a revoked credential within 5 s, and one that was cut off does when it
//! returns. The credential stays revoked, and no other is rejected.
//!
//! The simulator has no listeners, so the check makes their decision with the cluster map of each server. The first
//! revocation happens during a network cut, and fills the list. The second one therefore causes pruning, on a voter
//! whose clock is days ahead.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use trunkline_ports::NodeContext;
use trunkline_types::access::{
    CredentialId, IssuedCredential, PolicyChange, PrincipalName, Revocation, UNIX_SECONDS_MAX,
};
use trunkline_types::limits::REVOCATIONS_MAX;
use trunkline_types::{ClusterMap, DatacenterName, MutexExt as _, Role};

use super::setup::{Setup, commit, small_map};
use crate::cluster::Cluster;
use crate::plan::index;
use crate::services::{Options, PortHooks};

/// The time from a commit until every connected server rejects the credential.
const BOUND: Duration = Duration::from_secs(5);
/// The time in which the nodes adapt to the start or the end of a fault.
const SETTLE: Duration = Duration::from_secs(15);
const HOUR_SECONDS: u64 = 3_600;
const CLOCK_ERROR_MS: i64 = 3 * 24 * 3_600_000;

/// The cluster map of each node, by datacenter and name.
type Maps = BTreeMap<(DatacenterName, String), watch::Receiver<Arc<ClusterMap>>>;

/// Records the cluster maps that the nodes get from `hooks`, and uses no other hook.
struct Servers {
    hooks: Arc<dyn PortHooks>,
    maps: Mutex<Maps>,
}

impl PortHooks for Servers {
    fn ctx(&self, ctx: NodeContext) -> NodeContext {
        let ctx = self.hooks.ctx(ctx);
        self.maps
            .locked()
            .insert((ctx.identity.datacenter.clone(), ctx.identity.name.clone()), ctx.map.clone());
        ctx
    }
}

impl Servers {
    /// Returns a violation for each wrong decision of a server that is not in the datacenter `cut_off`.
    fn check(&self, revoked: &[&Token], valid: &[&Token], cut_off: Option<&DatacenterName>) -> Vec<String> {
        let mut violations = Vec::new();
        for ((datacenter, server), map) in &*self.maps.locked() {
            if Some(datacenter) == cut_off {
                continue;
            }
            let map = map.borrow().clone();
            for (tokens, is_revoked, decision) in [(revoked, true, "accepts"), (valid, false, "rejects")] {
                for Token { label, principal, issued } in tokens {
                    if map.policy.revocations.rejects(principal, issued) != is_revoked {
                        violations.push(format!("{server} {decision} the {label} token of {principal}"));
                    }
                }
            }
        }
        violations
    }
}

struct Token {
    label: String,
    principal: PrincipalName,
    issued: IssuedCredential,
}

impl Token {
    fn new(label: &str, principal: &str, issued_at: u64, hours: u64) -> Self {
        let id = CredentialId::new(label.as_bytes(), issued_at + hours * HOUR_SECONDS);
        let principal = principal.parse().expect("a valid name");
        Self { label: label.to_owned(), principal, issued: IssuedCredential { id, issued_at } }
    }

    fn revocation(&self) -> Revocation {
        Revocation::Credential(self.issued.id)
    }
}

/// Panics if a revocation cannot be committed.
pub(super) async fn run(Setup { world, hooks }: Setup) -> Vec<String> {
    let expired: Vec<Token> =
        (1..REVOCATIONS_MAX).map(|number| Token::new(&format!("expired {number}"), "alice", 0, 1)).collect();
    let mut map = small_map().build();
    map.policy.revocations = expired.iter().map(Token::revocation).collect();
    let servers = Arc::new(Servers { hooks, maps: Mutex::default() });
    let mut cluster = Cluster::start_with(&world, &map, servers.clone(), Options::default()).await;
    // `commit` calls this voter.
    let voter = map.members_of(Role::MessageId).next().expect("a cluster has voters");
    let origin = world.network.process("administrator", &voter.datacenter);
    let administrator = world.network.network(&origin);
    let now = || origin.process().wall_clock_ms() / 1_000;
    let (stolen, other) = (Token::new("stolen", "alice", now(), 2), Token::new("other", "alice", now(), 1));

    let mut others: Vec<_> = map.datacenters.iter().map(|datacenter| &datacenter.name).collect();
    others.retain(|name| **name != voter.datacenter);
    let cut_off = others[index(&world.random, others.len())];
    cluster.cut_off(&cut_off.0);
    sleep(SETTLE).await;
    commit(&administrator, &map, &PolicyChange::AddRevocation(stolen.revocation())).await;
    sleep(BOUND).await;
    let mut violations = servers.check(&[&stolen], &[&other], Some(cut_off));
    cluster.heal();
    sleep(SETTLE).await;
    violations.extend(servers.check(&[&stolen], &[&other], None));

    cluster.set_clock_offset_ms(&voter.name, CLOCK_ERROR_MS);
    sleep(SETTLE).await;
    let lost = Token::new("lost", "bob", now(), 1);
    let all_of_bob = Revocation::Principal(lost.principal.clone(), UNIX_SECONDS_MAX);
    commit(&administrator, &map, &PolicyChange::AddRevocation(all_of_bob)).await;
    sleep(BOUND).await;
    let replacement = Token::new("new", "bob", now(), 1);
    violations.extend(servers.check(&[&stolen, &lost, &expired[0]], &[&other, &replacement], None));
    assert_eq!(cluster.map().policy.revocations.count(), 2, "the expired entries are pruned");
    cluster.assert_alive();
    violations
}
