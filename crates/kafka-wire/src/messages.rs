//! The requests and responses, without the fields of versions that [`ApiKey`](crate::ApiKey) does not list.
//!
//! Offsets and timestamps default to -1, which means "none". So do leader epochs, which Trunkline does not use.
//! The tagged fields that need such epochs (KIP-951), and those between brokers, are left out.

mod admin;
mod assigned_groups;
mod data;
mod groups;
mod management;
mod session;
mod transactions;

pub use self::admin::*;
pub use self::assigned_groups::*;
pub use self::data::*;
pub use self::groups::*;
pub use self::management::*;
pub use self::session::*;
pub use self::transactions::*;
