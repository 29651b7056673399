//! Backups of a running cluster in an object store or a directory, and topics as JSON Lines.
//!
//! - [`create`], [`list`], [`list_topics`], [`verify`], [`prune`] and [`restore`] work on the backups in a
//!   [`Location`].
//! - [`plan_policy`] lists the saved grants, quotas and revocations, for a review before a restore.
//! - [`export`] and [`import`] convert one topic to and from JSON Lines.
//! - The caller implements [`Cluster`], through which all calls to the cluster go.
//!
//! A location holds these objects. None is ever changed. With [`Keys`], each is an age file.
//!
//! ```text
//! recipients.json              the public keys to which all objects are encrypted, if any
//! manifests/<N>.json           commit number N: a backup or a prune
//! data/<N>/<sha256>.contents   the access policy, and a reference to each partition's index
//! data/<N>/<sha256>.topic      a partition's index, which refers to the two kinds below
//! data/<N>/<sha256>.messages   consecutive messages of one partition
//! data/<N>/<sha256>.payload    one large payload
//! data/<N>/<sha256>.progress   the objects of an unfinished partition, from which the next run resumes
//! ```
//!
//! A run that starts from manifest N − 1 writes only under `data/<N>/`, and commits by creating manifest N. If
//! another run has taken that number, it has committed nothing. This needs no lock and no clock.

mod boundary;
mod cluster;
mod create;
mod error;
mod format;
mod gaps;
mod keys;
mod lines;
mod location;
mod manifest;
mod pins;
mod policy;
mod producers;
mod prune;
mod reader;
mod restore;
mod selection;
#[cfg(test)]
mod tests;
mod transfer;
mod verify;
mod writer;

pub use cluster::Cluster;
pub use create::{CreateOptions, create};
pub use error::{Damage, Error};
pub use format::{CompactedPart, IdRange};
pub use keys::read_keys;
pub use lines::{ExportReport, ImportReport, export, import};
pub use location::Location;
pub use manifest::{Backup, Gap, SavedTopic, list, list_topics};
pub use policy::{PolicyPlan, plan_policy};
pub use prune::{PruneOptions, PruneReport, prune};
pub use restore::{RestoreOptions, RestoreReport, restore};
pub use transfer::{OnProgress, Progress, Stage};
pub use trunkline_objects::Keys;
pub use verify::{VerifyReport, verify};
pub use writer::RestoredTopic;
