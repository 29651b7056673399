//! Opens TCP connections through the emulated WAN.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use trunkline_channel::{Dial, Socket, connect_tcp};
use trunkline_rpc::Process;
use trunkline_types::DatacenterName;

use crate::delay_line::DelayLine;
use crate::wan::Wan;

/// Opens TCP connections for the nodes of one datacenter. It delays the traffic to other datacenters to emulate a
/// WAN.
#[derive(Debug)]
pub struct WanDialer {
    wan: Arc<Wan>,
    datacenter: DatacenterName,
    process: Process,
}

impl WanDialer {
    /// Creates a dialer for a caller in `datacenter`. The background tasks that delay traffic to other datacenters
    /// are spawned on `process`.
    pub fn new(wan: Arc<Wan>, datacenter: DatacenterName, process: Process) -> Self {
        Self { wan, datacenter, process }
    }
}

impl Dial for WanDialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        let links = self.wan.links(&self.datacenter, address);
        let (address, process) = (address.to_owned(), self.process.clone());
        Box::pin(async move {
            let Some((outbound, inbound)) = links else {
                return Ok(Box::new(connect_tcp(&address).await?) as Box<dyn Socket>);
            };
            outbound.handshake(&inbound).await;
            let (reader, writer) = connect_tcp(&address).await?.into_split();
            Ok(Box::new(DelayLine::over(reader, writer, outbound, inbound, &process)))
        })
    }
}
