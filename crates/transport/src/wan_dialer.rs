//! Opens TCP connections through the emulated WAN.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use trunkline_channel::{Dial, Socket, connect_tcp};
use trunkline_rpc::Process;
use trunkline_types::DatacenterName;

use crate::delay_line::DelayLine;
use crate::wan::Wan;

/// Dials TCP sockets from one datacenter. Connections to other datacenters pass through a delay line.
#[derive(Debug)]
pub struct WanDialer {
    wan: Arc<Wan>,
    datacenter: DatacenterName,
    process: Process,
}

impl WanDialer {
    /// Creates a dialer for a caller in `datacenter`. The tasks of the delay lines belong to `process`.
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
