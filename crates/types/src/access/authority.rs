//! The authority under which a webhook or a dead-letter policy moves messages after the call that set it has ended.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{IssuedCredential, PrincipalName};

const REVOKED: &str = "\trevoked";

/// The principals whose permissions and credentials a webhook or a dead-letter policy depends on.
///
/// Its text has a line for each, with tabs between the name, the two fields of the credential, and `revoked` if that applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Authority {
    /// The owner, and then the editor if there is one.
    holders: Vec<AuthorityHolder>,
}

/// The owner or the editor of an [`Authority`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorityHolder {
    /// The name of the principal.
    pub principal: PrincipalName,
    /// The credential with which it made its call, if that is known.
    pub credential: Option<IssuedCredential>,
    /// Whether it was revoked when a backup saved it. The cluster that restores it may not have the revocation.
    pub was_revoked: bool,
}

/// The error for a text that is not an [`Authority`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("must be a principal's name, or an owner as a backup has saved it")]
pub struct InvalidAuthority;

impl Authority {
    /// Creates an authority without an editor.
    pub fn new(owner: AuthorityHolder) -> Self {
        Self { holders: vec![owner] }
    }

    /// Returns the principal to whose quotas and audit records the messages belong.
    pub fn owner(&self) -> &AuthorityHolder {
        &self.holders[0]
    }

    /// Returns the principal that has chosen the destination, unless that is the owner.
    pub fn editor(&self) -> Option<&AuthorityHolder> {
        self.holders.get(1)
    }

    /// Returns the owner and the editor.
    pub fn holders(&self) -> &[AuthorityHolder] {
        &self.holders
    }

    /// Like [`Self::holders`], for changes.
    pub fn holders_mut(&mut self) -> &mut [AuthorityHolder] {
        &mut self.holders
    }

    /// Records that `caller` has chosen the destination, so that revoking its credential stops the messages. The same
    /// principal remains the owner.
    pub fn set_destination_by(&mut self, caller: AuthorityHolder) {
        let keeps_owner = self.owner().principal != caller.principal;
        self.holders.truncate(usize::from(keeps_owner));
        self.holders.push(caller);
    }
}

impl AuthorityHolder {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.trim_end_matches(REVOKED).splitn(3, '\t').collect();
        let credential = match fields[1..] {
            [] => None,
            [id, issued_at] => {
                Some(IssuedCredential { id: id.parse().ok()?, issued_at: issued_at.parse().ok()? })
            }
            _ => return None,
        };
        Some(Self { principal: fields[0].parse().ok()?, credential, was_revoked: line.ends_with(REVOKED) })
    }
}

impl fmt::Display for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (separator, holder) in ["", "\n"].into_iter().zip(&self.holders) {
            write!(f, "{separator}{}", holder.principal)?;
            if let Some(IssuedCredential { id, issued_at }) = holder.credential {
                write!(f, "\t{id}\t{issued_at}")?;
            }
            if holder.was_revoked {
                f.write_str(REVOKED)?;
            }
        }
        Ok(())
    }
}

impl FromStr for Authority {
    type Err = InvalidAuthority;

    fn from_str(text: &str) -> Result<Self, InvalidAuthority> {
        let holders: Option<Vec<_>> = text.splitn(2, '\n').map(AuthorityHolder::parse).collect();
        Ok(Self { holders: holders.ok_or(InvalidAuthority)? })
    }
}

impl From<Authority> for String {
    fn from(authority: Authority) -> Self {
        authority.to_string()
    }
}

impl TryFrom<String> for Authority {
    type Error = InvalidAuthority;

    fn try_from(text: String) -> Result<Self, InvalidAuthority> {
        text.parse()
    }
}
