//! Decides whether a webhook or a dead-letter policy may move messages.
//!
//! The parameter `authority` is the text of an [`Authority`], as the subscription stores it. It is empty if the option was set
//! without authentication.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use trunkline_cluster::access::Authorizer;
use trunkline_rpc::{Authentication, Caller};
use trunkline_types::access::{Authority, AuthorityHolder, IssuedCredential, Permission, Principal};
use trunkline_types::{ClusterMap, TopicName};

use crate::error::{AccessError, PopError};

/// The time between two checks of a credential's signer, whose withdrawal does not change the cluster map.
const SIGNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of authentication that a pop server needs to act on behalf of a principal outside of a call.
#[derive(Default)]
pub struct Trust {
    /// The names of the principals that need no grants.
    pub superusers: Vec<String>,
    /// Returns whether the process still trusts an [`IssuedCredential::signer`]. With `None`, it trusts all.
    pub trusts_signer: Option<Box<dyn Fn(u64) -> bool + Send + Sync>>,
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("superusers", &self.superusers).finish_non_exhaustive()
    }
}

/// Checks stored authorities against the current policy and keys.
pub(crate) struct OwnerChecks {
    map: watch::Receiver<Arc<ClusterMap>>,
    authorizer: Authorizer,
    /// `None` if the process authenticates no callers.
    trust: Option<Trust>,
}

impl OwnerChecks {
    pub(super) fn new(map: watch::Receiver<Arc<ClusterMap>>, trust: Option<Trust>) -> Self {
        Self { authorizer: Authorizer::new(map.clone()), map, trust }
    }

    /// Returns the owner and the editor as callers without identity groups. Returns none if no check applies.
    pub(super) fn callers(&self, authority: &str) -> Vec<Caller> {
        let Some(trust) = self.trust.as_ref().filter(|_| !authority.is_empty()) else { return Vec::new() };
        let Ok(authority) = authority.parse::<Authority>() else {
            return vec![Caller::new(Authentication::Anonymous)];
        };
        let caller = |holder: &AuthorityHolder| {
            let is_superuser = trust.superusers.iter().any(|name| name == holder.principal.as_str());
            let principal = Arc::new(Principal::new(holder.principal.clone(), is_superuser));
            Caller { credential: holder.credential, ..Caller::new(Authentication::Principal(principal)) }
        };
        authority.holders().iter().map(caller).collect()
    }

    fn is_revoked(&self, holder: &AuthorityHolder) -> bool {
        let trusts = self.trust.as_ref().and_then(|trust| trust.trusts_signer.as_ref());
        let signer = holder.credential.map(|one| one.signer).filter(|signer| *signer != 0);
        trusts.zip(signer).is_some_and(|(trusts, signer)| !trusts(signer))
            || self.map.borrow().policy.revocations.stops(holder)
    }

    /// Checks that `authority` may send the messages of the topic `from` to the topic `to`, or else to a webhook.
    pub(crate) fn check(
        &self,
        authority: &str,
        from: &TopicName,
        to: Option<&TopicName>,
    ) -> Result<(), AccessError> {
        for caller in self.callers(authority) {
            if holder_of(&caller).is_some_and(|holder| self.is_revoked(&holder)) {
                return Err(AccessError::CredentialRevoked(caller.authentication));
            }
            for (permission, topic) in
                [(Permission::Consume, from)].into_iter().chain(to.map(|to| (Permission::Push, to)))
            {
                self.authorizer
                    .check(&caller, permission, topic)
                    .map_err(|denied| AccessError::Denied(Box::new(denied)))?;
            }
        }
        Ok(())
    }

    /// Waits until [`Self::check`] succeeds for a webhook.
    pub(crate) async fn until_allowed(&self, authority: &str, from: &TopicName) {
        self.until(|| self.check(authority, from, None).ok()).await;
    }

    /// Runs `work` while [`Self::check`] succeeds.
    pub(crate) async fn while_allowed<T>(
        &self,
        authority: &str,
        from: &TopicName,
        to: Option<&TopicName>,
        work: impl Future<Output = Result<T, PopError>>,
    ) -> Result<T, PopError> {
        tokio::select! {
            biased;
            denied = self.until(|| self.check(authority, from, to).err()) => Err(denied.into()),
            result = work => result,
        }
    }

    /// Calls `find` now and whenever the policy or the keys may have changed, and returns its first result.
    async fn until<T>(&self, find: impl Fn() -> Option<T>) -> T {
        let mut map = self.map.clone();
        let has_signers = self.trust.as_ref().is_some_and(|trust| trust.trusts_signer.is_some());
        loop {
            map.mark_unchanged();
            if let Some(found) = find() {
                return found;
            }
            tokio::select! {
                biased;
                Ok(()) = map.changed() => {}
                () = sleep(SIGNER_CHECK_INTERVAL), if has_signers => {}
                else => pending::<()>().await,
            }
        }
    }

    /// Returns whether `caller` is the owner, and its credential should replace a stored one that is revoked or has another signer.
    pub(crate) fn needs_renewal(&self, authority: &str, caller: &Caller) -> bool {
        let (Ok(authority), Some(new)) = (authority.parse::<Authority>(), holder_of(caller)) else {
            return false;
        };
        let signer = |holder: &AuthorityHolder| holder.credential.map(|one| one.signer);
        authority.owner().principal == new.principal
            && authority.holders().iter().any(|old| self.is_revoked(old) || signer(old) != signer(&new))
    }

    /// Marks the revoked credentials in `authority` for a backup, because the cluster that restores it may not know them.
    pub(crate) fn mark_revoked(&self, authority: &mut String) {
        let Ok(mut parsed) = authority.parse::<Authority>() else { return };
        for holder in parsed.holders_mut() {
            if self.is_revoked(holder)
                && let Some(credential) = &mut holder.credential
            {
                credential.signer = IssuedCredential::REVOKED_SIGNER;
            }
        }
        *authority = parsed.to_string();
    }
}

fn holder_of(caller: &Caller) -> Option<AuthorityHolder> {
    Some(AuthorityHolder { principal: caller.principal()?.name().clone(), credential: caller.credential })
}

/// Returns the authority that has `caller` as its owner.
pub(crate) fn owned_by(caller: &Caller) -> String {
    holder_of(caller).map(|owner| Authority::new(owner).to_string()).unwrap_or_default()
}

/// Returns the authority after `caller` has chosen the destination. If there was no owner, `caller` becomes it.
pub(crate) fn with_destination_by(authority: &str, caller: &Caller) -> String {
    let Ok(mut authority) = authority.parse::<Authority>() else { return owned_by(caller) };
    if let Some(holder) = holder_of(caller) {
        authority.set_destination_by(holder);
    }
    authority.to_string()
}

/// Returns the names of the owner and the editor. Each is empty if there is none.
pub(crate) fn holder_names(authority: &str) -> (String, String) {
    let Ok(authority) = authority.parse::<Authority>() else { return Default::default() };
    let editor = authority.editor().map(|editor| editor.principal.to_string());
    (authority.owner().principal.to_string(), editor.unwrap_or_default())
}
