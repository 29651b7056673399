//! Further datacenters for a cluster that runs: asks their nodes for their ids, tells group 0, and waits until they count and
//! have what the others have. The cluster goes on with it by itself, so this is safe to repeat and to interrupt.

use trunkline_wire::internal::AddDatacentersRequest;
use trunkline_wire::internal::map_service::ADD_DATACENTERS;
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

use super::{Founder, differences};
use crate::follow_map::encode;
use crate::map_file::MapFile;
use crate::map_voters;
use crate::refusal::Refusal;

impl Founder {
    /// Returns the version of the map that counts all datacenters of the file.
    ///
    /// # Errors
    /// One line about what does not fit, who does not answer, or that it takes longer.
    pub async fn add(&self, file: &MapFile) -> Result<u64, Refusal> {
        let none = || Refusal::new("these nodes are no cluster yet: `trunkline cluster init` makes them one");
        let map = self.known_map(file).await?.ok_or_else(none)?;
        differences::check(file, &map)?;
        let wanted = self.first_map(file, map.cluster).await?;
        differences::check_identities(&wanted, &map)?;
        let request = AddDatacentersRequest { cluster: map.cluster.0, map: encode(&wanted).into() };
        let mut backoff = self.backoff();
        loop {
            let options = || self.question();
            let asked = map_voters::ask(&self.network, &map, ADD_DATACENTERS, &request, options, is_final);
            let why = match asked.await {
                Ok(answer) if answer.done => return Ok(answer.map_version),
                Ok(_) => "they copy what the others have, and go on by themselves".to_owned(),
                Err(error) if is_final(&error) => return Err(Refusal::new(error.message())),
                Err(error) => error.message().to_owned(),
            };
            let late = |()| {
                Refusal::new(format!("not all datacenters count yet: {why}. Repeat this command to wait on"))
            };
            self.pause(&mut backoff).await.map_err(late)?;
        }
    }
}

fn is_final(error: &Status) -> bool {
    let is_stale = status::reason_of(error).as_deref() == Some(reason::STALE);
    error.code() == Code::InvalidArgument || (error.code() == Code::FailedPrecondition && !is_stale)
}
