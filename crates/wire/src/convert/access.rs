//! Conversions of permissions and grants.

use trunkline_types::access::{Grant, Permission, PrincipalName};

use crate::internal::{self, AccessGrant};

impl From<Permission> for internal::Permission {
    fn from(permission: Permission) -> Self {
        match permission {
            Permission::Push => Self::Push,
            Permission::Consume => Self::Consume,
            Permission::Manage => Self::Manage,
            Permission::Group => Self::Group,
            Permission::Admin => Self::Admin,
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
    }
}

impl AccessGrant {
    /// Encodes one grant of `principal`.
    pub fn new(principal: &PrincipalName, grant: &Grant) -> Self {
        Self {
            principal: principal.to_string(),
            permission: internal::Permission::from(grant.permission).into(),
            prefix: grant.prefix.to_string(),
        }
    }
}
