//! Implements `trunkline cluster add`: collects the new nodes' IDs, submits the datacenters to group 0, and
//! waits until they have copied all data and count toward durability.
//!
//! The cluster completes the expansion on its own, so the command is safe to repeat and to interrupt.

use trunkline_runtime::map_sync::encode;
use trunkline_wire::internal::AddDatacentersRequest;
use trunkline_wire::internal::map_service::ADD_DATACENTERS;
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

use super::{Bootstrapper, differences};
use crate::map_file::MapFile;
use crate::map_voters;
use crate::startup_error::StartupError;

impl Bootstrapper {
    /// Adds the datacenters in `file` that the cluster lacks. Returns the map version in which all of them
    /// are active.
    ///
    /// # Errors
    /// Fails if no cluster exists, `file` conflicts with it, a node is unreachable, or the deadline passes.
    pub async fn add(&self, file: &MapFile) -> Result<u64, StartupError> {
        let no_cluster =
            || StartupError::new("these nodes do not form a cluster yet; run `trunkline cluster init` first");
        let map = self.existing_map(file).await?.ok_or_else(no_cluster)?;
        differences::check(file, &map)?;
        let wanted = self.first_map(file, map.cluster).await?;
        differences::check_identities(&wanted, &map)?;
        let request = AddDatacentersRequest { cluster: map.cluster.0, map: encode(&wanted).into() };
        let mut backoff = self.backoff();
        loop {
            let options = || self.call_options();
            let call =
                map_voters::call_any(&self.network, &map, ADD_DATACENTERS, &request, options, is_final);
            let why = match call.await {
                Ok(response) if response.done => return Ok(response.map_version),
                Ok(_) => "they are still copying data in the background".to_owned(),
                Err(error) if is_final(&error) => return Err(StartupError::new(error.message())),
                Err(error) => error.message().to_owned(),
            };
            let timed_out = |()| {
                StartupError::new(format!(
                    "not all datacenters are active yet: {why}. Repeat this command to keep waiting"
                ))
            };
            self.pause(&mut backoff).await.map_err(timed_out)?;
        }
    }
}

fn is_final(error: &Status) -> bool {
    let is_stale = status::reason_of(error).as_deref() == Some(reason::STALE);
    error.code() == Code::InvalidArgument || (error.code() == Code::FailedPrecondition && !is_stale)
}
