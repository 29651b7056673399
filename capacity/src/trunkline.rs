//! The capacity model of Trunkline's design. It also checks limits that the reference solution omits.
//!
//! - `archive` computes the time for which messages stay on disks, and the price of an object store.
//! - `space` computes the disk space, also that of the fullest store.
//! - `stores` sizes the disks by space and by seeks, and picks the cheaper medium.
//! - `frontends` sizes the machines of all other services.
//! - `groups` chooses the numbers of Raft groups, and computes their traffic.
//! - `latency` computes the latency budget of each operation and ack level.
//! - `resilience` computes the remaining capacity, the message loss and the repair time after a failure.

mod archive;
mod frontends;
mod groups;
mod latency;
mod resilience;
mod space;
mod stores;

use crate::demand::{Demand, demand};
use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::reference::wan_price;
use crate::sheet::{FEASIBLE, Worksheet};
use crate::term::Term;
use crate::unit::Unit;

/// The place where a cluster keeps its old messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// On the stores' disks.
    Disks,
    /// In an object store, with one location per datacenter.
    Archive,
}

/// The planned deployment, used for the failure simulation and for deployment files. Counts are per
/// datacenter, and units are seconds and bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fleet {
    pub(crate) stores: f64,
    pub(crate) frontends: f64,
    /// Whether one SSD machine has the disk space, cores and reads for all services of a datacenter.
    pub(crate) fits_one_machine: bool,
    /// The price of the whole cluster with one SSD machine per datacenter, in US dollars per month.
    pub(crate) compact_price: f64,
    /// The stores' disk type, `hdd` or `ssd`.
    pub(crate) medium: &'static str,
    /// The bytes on the disk of the fullest store.
    pub(crate) stored: f64,
    /// Whether those bytes fit on the disk.
    pub(crate) fits: bool,
    /// Whether each store can write its part of the largest topic at peak load.
    pub(crate) keeps_up: bool,
    /// The bytes in each location. `None` if the cluster does not archive.
    pub(crate) archived: Option<f64>,
    /// The memory of one store.
    pub(crate) memory: f64,
    /// The part of `memory` that is block cache.
    pub(crate) cache: f64,
    /// The cores in use at peak load while another datacenter is down.
    pub(crate) cores: f64,
    /// The bytes per second that a voter writes, for ordering and for positions.
    pub(crate) entries: [f64; 2],
    /// The numbers of Raft groups of the whole cluster, for ordering and for positions.
    pub(crate) groups: [f64; 2],
    /// The time to refill an empty disk.
    pub(crate) refill: f64,
    /// The peak push rate of all datacenters.
    pub(crate) pushed: f64,
    /// The interval between a store's group commits.
    pub(crate) commit: f64,
    /// The time until a push has reached another datacenter.
    pub(crate) lag: f64,
    /// The number of messages per second that may be lost.
    pub(crate) loss_budget: f64,
}

/// Computes the worksheet and the deployment of Trunkline's design.
pub(crate) fn compute(inputs: &Inputs, measured: &Measured, layout: Layout) -> (Worksheet, Fleet) {
    let mut sheet = Worksheet::new();
    let demand = demand(inputs, &mut sheet);
    let traffic = traffic(inputs, measured, &demand, &mut sheet);
    sheet.select_section(FEASIBLE);
    let archive = (layout == Layout::Archive).then(|| archive::compute(inputs, &demand, &mut sheet));
    let stores = stores::compute(inputs, measured, &demand, archive.as_ref(), &mut sheet);
    let frontends = frontends::compute(inputs, measured, &demand, &mut sheet);
    let groups = groups::compute(inputs, measured, &demand, &frontends.count, &mut sheet);
    let machines = sheet.line("machines per datacenter", Unit::Count, &frontends.count + &stores.count);
    sheet.line("machines", Unit::Count, machines * &inputs.datacenters.count);
    let mut services = wan_price(inputs, traffic, &mut sheet);
    if let Some(archive) = &archive {
        services = services + &archive.price;
    }
    let compact_price = inputs.datacenters.count.value * inputs.ssd.price.value + services.value;
    let frontends_price = &frontends.count * &inputs.datacenters.count * &inputs.ssd.price;
    sheet.line("price", Unit::PerMonth, &stores.price + frontends_price + services);
    latency::compute(inputs, measured, &stores, &mut sheet);
    let (losses, refill) = resilience::compute(inputs, measured, &demand, &stores, &frontends, &mut sheet);
    let (ssd, design) = (&inputs.ssd, &inputs.trunkline);
    let fleet = Fleet {
        fits_one_machine: stores.stored.value <= ssd.disk.value * design.full.value
            && frontends.cores.value <= ssd.cores.value * design.busy.value
            && stores.reads.value <= ssd.random_reads.value * design.reads.value,
        compact_price,
        stores: stores.count.value,
        frontends: frontends.count.value,
        medium: stores.machine.name,
        stored: stores.fullest.value,
        fits: stores.fits,
        keeps_up: stores.keeps_up,
        archived: archive.map(|archive| archive.stored.value),
        memory: stores.memory.value,
        cache: stores.cache.value,
        cores: frontends.cores.value,
        entries: groups.entries,
        groups: groups.counts,
        refill: refill.value,
        pushed: demand.pushed_peak.value,
        commit: stores.commit_interval.value,
        lag: losses.lag.value,
        loss_budget: losses.budget.value,
    };
    (sheet, fleet)
}

/// Writes the traffic lines. Returns the average total WAN traffic in bytes per second.
fn traffic(inputs: &Inputs, measured: &Measured, demand: &Demand, sheet: &mut Worksheet) -> Term {
    let (load, datacenters) = (&inputs.load, &inputs.datacenters);
    let push = &demand.pushed_peak * &load.message_size;
    sheet.line("push traffic, in and out", Unit::BitsPerSecond, push);
    sheet.line("pop traffic", Unit::BitsPerSecond, &demand.popped_peak * &load.message_size);
    // The constant was measured with three datacenters, where each byte goes to two others.
    let each = &measured.wan_per_payload / Term::number(2.0) * (&datacenters.count - Term::number(1.0));
    let wan = &demand.pushed * &load.message_size * &each;
    sheet.at_most("traffic between datacenters", Unit::BitsPerSecond, &wan * &load.peak, &datacenters.link);
    sheet.note("each payload is sent once to each other datacenter");
    let recent = &demand.pushed * &load.message_size * &load.recent;
    sheet.line("recent messages in memory", Unit::Bytes, recent);
    sheet.note("one copy, which serves recent reads without disk access");
    wan
}
