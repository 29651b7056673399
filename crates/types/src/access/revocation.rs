//! The tokens and certificates that are rejected although they are valid otherwise (ADR 43).
//!
//! All times are in seconds since the Unix epoch. Whether a credential is revoked depends only on the times that it
//! states, and not on the clock of the server that checks it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use super::{AuthorityHolder, PrincipalName};
use crate::limits::{REVOCATION_KEPT_AFTER_EXPIRY, REVOCATIONS_MAX};

/// The end of the year 9999, which is the last time that RFC 3339 can express.
pub const UNIX_SECONDS_MAX: u64 = 253_402_300_799;

/// Identifies one token, key file or certificate. It is not a secret.
///
/// Its text is `EXPIRY-HASH`, such as `1800000000-9f86d081884c7d659a2feaa0c55ad015`. IDs are ordered by their expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct CredentialId {
    expires_at: u64,
    hash: [u8; 16],
}

/// The error for a text that is not a [`CredentialId`]. The message has no subject, so that the caller can put a field
/// name before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("must be a number, a hyphen and 32 hexadecimal digits, as in the audit log's field `credential`")]
pub struct InvalidCredentialId;

impl CredentialId {
    /// Returns the ID of the credential whose issuer has signed the bytes `signed`. They must not include the signature,
    /// because the holder can change a signature and its encoding without making it invalid.
    pub fn new(signed: &[u8], expires_at: u64) -> Self {
        let digest: [u8; 32] = Sha256::digest(signed).into();
        let hash = *digest.first_chunk::<16>().expect("a digest has 32 bytes");
        Self { expires_at: expires_at.min(UNIX_SECONDS_MAX), hash }
    }

    /// Returns the time at which the credential expires.
    pub fn expires_at(self) -> u64 {
        self.expires_at
    }
}

impl fmt::Display for CredentialId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:032x}", self.expires_at, u128::from_be_bytes(self.hash))
    }
}

impl FromStr for CredentialId {
    type Err = InvalidCredentialId;

    fn from_str(text: &str) -> Result<Self, InvalidCredentialId> {
        let (expiry, hash) = text.split_once('-').ok_or(InvalidCredentialId)?;
        let id = Self {
            expires_at: expiry.parse().map_err(|_| InvalidCredentialId)?,
            hash: u128::from_str_radix(hash, 16).map_err(|_| InvalidCredentialId)?.to_be_bytes(),
        };
        // An ID that was cut off would revoke nothing.
        let is_valid = id.expires_at <= UNIX_SECONDS_MAX && id.to_string() == text;
        is_valid.then_some(id).ok_or(InvalidCredentialId)
    }
}

impl From<CredentialId> for String {
    fn from(id: CredentialId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for CredentialId {
    type Error = InvalidCredentialId;

    fn try_from(text: String) -> Result<Self, InvalidCredentialId> {
        text.parse()
    }
}

/// The facts about a credential that decide whether it is revoked, apart from its principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuedCredential {
    /// The ID of the credential.
    pub id: CredentialId,
    /// The time at which it was issued, or at which its user signed in if that is earlier. 0 if it states neither.
    pub issued_at: u64,
}

/// One entry of [`Revocations`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Revocation {
    /// One credential.
    Credential(CredentialId),
    /// All credentials of a principal that were issued at or before a time.
    Principal(PrincipalName, u64),
    /// All credentials that expire at or before a time. It replaces the entries of those credentials.
    Expired(u64),
}

impl Revocation {
    /// Returns the time up to which the entry applies, unless it names one credential.
    pub fn until(&self) -> Option<u64> {
        match self {
            Self::Credential(_) => None,
            Self::Principal(_, until) | Self::Expired(until) => Some(*until),
        }
    }

    /// Lowers the entry's time so that it applies to no credential that is issued after `now`. The holder of the token key
    /// can therefore always issue a token that works.
    pub fn limit_to(&mut self, now: u64) {
        match self {
            Self::Credential(_) => {}
            Self::Principal(_, until) => *until = now.min(*until),
            Self::Expired(until) => *until = long_before(now).min(*until),
        }
    }
}

fn long_before(now: u64) -> u64 {
    now.saturating_sub(REVOCATION_KEPT_AFTER_EXPIRY.as_secs())
}

/// The revoked credentials of a cluster. Only [`Self::remove`] can make a credential valid again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Revocations {
    credentials: BTreeSet<CredentialId>,
    principals: BTreeMap<PrincipalName, u64>,
    expired_until: Option<u64>,
    /// The entries of `credentials` that pruning keeps. See [`Self::keep`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    kept: BTreeSet<CredentialId>,
}

impl Revocations {
    /// Returns whether `credential`, which names `principal`, is revoked.
    pub fn rejects(&self, principal: &PrincipalName, credential: &IssuedCredential) -> bool {
        self.includes_id(credential.id) || self.includes_principal(principal, credential.issued_at)
    }

    /// Returns whether the webhooks and dead-letter policies of `holder` must stop. They outlast the expiry of its
    /// credential, so the entry for expired credentials does not count.
    pub fn stops(&self, holder: &AuthorityHolder) -> bool {
        holder.credential.is_some_and(|one| self.lists(one.id))
            || self.includes_principal(&holder.principal, holder.credential.map_or(0, |one| one.issued_at))
    }

    /// Returns whether `id` has an entry of its own.
    pub fn lists(&self, id: CredentialId) -> bool {
        self.credentials.contains(&id)
    }

    /// Revokes `id` with an entry that is never pruned, because it [stops](Self::stops) something. Returns whether that is new.
    pub fn keep(&mut self, id: CredentialId) -> bool {
        self.credentials.insert(id);
        self.kept.insert(id)
    }

    /// Returns whether adding `revocation` would have no effect.
    pub fn includes(&self, revocation: &Revocation) -> bool {
        match revocation {
            Revocation::Credential(id) => self.includes_id(*id),
            Revocation::Principal(principal, until) => self.includes_principal(principal, *until),
            Revocation::Expired(until) => self.includes_expiry(*until),
        }
    }

    fn includes_id(&self, id: CredentialId) -> bool {
        self.includes_expiry(id.expires_at) || self.credentials.contains(&id)
    }

    fn includes_principal(&self, principal: &PrincipalName, issued_at: u64) -> bool {
        self.principals.get(principal).is_some_and(|until| issued_at <= *until)
    }

    fn includes_expiry(&self, expires_at: u64) -> bool {
        self.expired_until.is_some_and(|until| expires_at <= until)
    }

    /// Adds `revocation`, and returns whether that has an effect. Does not check any limit.
    pub fn add(&mut self, revocation: &Revocation) -> bool {
        if self.includes(revocation) {
            return false;
        }
        match revocation {
            Revocation::Credential(id) => {
                self.credentials.insert(*id);
            }
            Revocation::Principal(principal, until) => {
                self.principals.insert(principal.clone(), *until);
            }
            Revocation::Expired(until) => {
                self.expired_until = Some(*until);
                self.credentials.retain(|id| id.expires_at > *until || self.kept.contains(id));
            }
        }
        true
    }

    /// Removes the entry like `revocation`, whatever its [time](Revocation::until). Returns whether there was one.
    pub fn remove(&mut self, revocation: &Revocation) -> bool {
        match revocation {
            Revocation::Credential(id) => self.kept.remove(id) | self.credentials.remove(id),
            Revocation::Principal(principal, _) => self.principals.remove(principal).is_some(),
            Revocation::Expired(_) => self.expired_until.take().is_some(),
        }
    }

    /// Returns the number of entries that count toward [`REVOCATIONS_MAX`].
    pub fn count(&self) -> usize {
        self.credentials.len() + self.principals.len()
    }

    /// Returns all entries: first the one for expired credentials, then credentials by expiry, then principals by name.
    pub fn entries(&self) -> impl Iterator<Item = Revocation> {
        let credentials = self.credentials.iter().copied().map(Revocation::Credential);
        let principals =
            self.principals.iter().map(|(name, until)| Revocation::Principal(name.clone(), *until));
        self.expired_until.map(Revocation::Expired).into_iter().chain(credentials).chain(principals)
    }

    /// Returns the entry that makes room in a full list, by replacing those of the credentials that expired long before
    /// `now`. Returns `None` if the list has room, or has no such credential.
    ///
    /// If `now` is too late, the result rejects valid credentials. It is therefore not added before it is needed.
    pub fn pruning(&self, now: u64) -> Option<Revocation> {
        if self.count() < REVOCATIONS_MAX {
            return None;
        }
        let newest = self
            .credentials
            .iter()
            .rfind(|id| id.expires_at <= long_before(now) && !self.kept.contains(*id))?;
        Some(Revocation::Expired(newest.expires_at))
    }
}

impl FromIterator<Revocation> for Revocations {
    fn from_iter<I: IntoIterator<Item = Revocation>>(entries: I) -> Self {
        let mut revocations = Self::default();
        for revocation in entries {
            revocations.add(&revocation);
        }
        revocations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    fn name(text: &str) -> PrincipalName {
        text.parse().unwrap()
    }

    fn credential(number: usize, issued_at: u64, expires_at: u64) -> IssuedCredential {
        IssuedCredential { id: CredentialId::new(&number.to_be_bytes(), expires_at), issued_at }
    }

    #[test]
    fn only_complete_ids_are_parsed() {
        let text = "1800000000-9f86d081884c7d659a2feaa0c55ad015";
        assert_eq!(text.parse::<CredentialId>(), Ok(CredentialId::new(b"test", NOW)));
        let too_late = format!("999{text}");
        for invalid in ["", "1800000000", &text[..text.len() - 1], &text[10..], too_late.as_str()] {
            assert_eq!(invalid.parse::<CredentialId>(), Err(InvalidCredentialId), "{invalid}");
        }
    }

    #[test]
    fn each_entry_rejects_only_its_credentials() {
        let stolen = credential(1, NOW, NOW + DAY);
        let entries = [
            Revocation::Expired(NOW - DAY),
            Revocation::Credential(stolen.id),
            Revocation::Principal(name("bob"), NOW),
        ];
        let mut revocations = Revocations::from_iter(entries.clone());
        assert!(!revocations.add(&Revocation::Principal(name("bob"), NOW - 1)), "a time is never lowered");
        assert_eq!(Vec::from_iter(revocations.entries()), entries);
        for (principal, presented, is_rejected) in [
            ("alice", stolen, true),
            ("alice", credential(2, NOW, NOW + DAY), false),
            ("alice", credential(2, 0, NOW - DAY), true),
            ("alice", credential(2, 0, NOW - DAY + 1), false),
            ("bob", credential(2, NOW, NOW + DAY), true),
            ("bob", credential(2, 0, NOW + DAY), true),
            ("bob", credential(2, NOW + 1, NOW + DAY), false),
        ] {
            assert_eq!(
                revocations.rejects(&name(principal), &presented),
                is_rejected,
                "{principal} {presented:?}"
            );
        }
        assert!(entries.iter().all(|entry| revocations.remove(entry)));
        assert_eq!(revocations, Revocations::default());
    }

    #[test]
    fn pruning_neither_stops_nor_resumes_an_owner() {
        let [stolen, expired] = [1, 2].map(|number| credential(number, 0, NOW));
        let mut revocations = Revocations::default();
        revocations.keep(stolen.id);
        revocations.add(&Revocation::Expired(NOW));
        let stops = |one| {
            revocations.stops(&AuthorityHolder {
                principal: name("alice"),
                credential: Some(one),
                was_revoked: false,
            })
        };
        assert_eq!([stolen, expired].map(stops), [true, false]);
    }

    #[test]
    fn no_entry_applies_to_a_later_credential() {
        for mut entry in [Revocation::Principal(name("admin"), u64::MAX), Revocation::Expired(u64::MAX)] {
            entry.limit_to(NOW);
            assert!(
                !Revocations::from_iter([entry]).rejects(&name("admin"), &credential(1, NOW + 1, NOW + 2))
            );
        }
    }

    #[test]
    fn pruning_with_any_clock_keeps_every_credential_revoked() {
        let expiries = [NOW - DAY, NOW - DAY + 1, NOW + DAY, NOW + 2 * DAY].into_iter().cycle();
        let revoked: Vec<_> = (0..REVOCATIONS_MAX)
            .zip(expiries)
            .map(|(number, expiry)| credential(number, 0, expiry))
            .collect();
        let list = |part: &[IssuedCredential]| {
            Revocations::from_iter(part.iter().map(|one| Revocation::Credential(one.id)))
        };
        assert_eq!(list(&revoked[1..]).pruning(NOW), None);
        assert_eq!(list(&revoked).pruning(NOW - 1), None);
        for (now, left) in [(NOW, REVOCATIONS_MAX / 4 * 3), (NOW + 365 * DAY, 0)] {
            let mut revocations = list(&revoked);
            let pruning = revocations.pruning(now).unwrap();
            revocations.add(&pruning);
            assert_eq!(revocations.count(), left);
            assert!(revoked.iter().all(|one| revocations.rejects(&name("alice"), one)));
        }
    }
}
