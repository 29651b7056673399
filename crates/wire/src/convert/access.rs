//! Conversions of permissions and grants.

use trunkline_types::access::{Grant, Grantee, Permission};

use crate::internal::{self, AccessGrant};

impl From<Permission> for internal::Permission {
    fn from(permission: Permission) -> Self {
        match permission {
            Permission::Push => Self::Push,
            Permission::Consume => Self::Consume,
            Permission::Manage => Self::Manage,
            Permission::Group => Self::Group,
            Permission::Admin => Self::Admin,
            Permission::Monitor => Self::Monitor,
            Permission::Backup => Self::Backup,
            Permission::Operate => Self::Operate,
        }
    }
}

/// Decodes a permission. Returns `None` if it is unspecified, or unknown to this version.
pub fn permission(number: i32) -> Option<Permission> {
    match internal::Permission::try_from(number).ok()? {
        internal::Permission::Unspecified => None,
        internal::Permission::Push => Some(Permission::Push),
        internal::Permission::Consume => Some(Permission::Consume),
        internal::Permission::Manage => Some(Permission::Manage),
        internal::Permission::Group => Some(Permission::Group),
        internal::Permission::Admin => Some(Permission::Admin),
        internal::Permission::Monitor => Some(Permission::Monitor),
        internal::Permission::Backup => Some(Permission::Backup),
        internal::Permission::Operate => Some(Permission::Operate),
    }
}

impl AccessGrant {
    /// Encodes one grant of `grantee`.
    pub fn new(grantee: &Grantee, grant: &Grant) -> Self {
        Self {
            principal: grantee.to_string(),
            permission: internal::Permission::from(grant.permission).into(),
            prefix: grant.prefix.to_string(),
            exact: grant.exact,
        }
    }
}
