//! A machine with one simulated core, on which running a task and sending bytes take time.

use std::time::Duration;

use trunkline_ports::{Batching, Load};

use crate::bandwidth::Bandwidth;
use crate::fixture::SimulatedNode;
use crate::process::{POLL_COST_BYTES, SimulatedProcess};

/// A core that several nodes share, like those of `trunkline dev`. Their tasks run in the order in which they became
/// ready. The tasks of a node that is on no machine take no time.
#[derive(Clone, Debug)]
pub struct Machine {
    cpu: Bandwidth,
    batching: Batching,
    load: Load,
}

impl Machine {
    /// Creates a machine that can poll `polls_per_second` tasks. `process` measures its load, as a real process does.
    pub fn start(process: &SimulatedProcess, polls_per_second: u64) -> Self {
        let cpu = Bandwidth::new(polls_per_second * POLL_COST_BYTES as u64);
        let load = Load::default();
        let machine = Self { cpu, batching: Batching::new(Batching::DEFAULT_INTERVAL_MAX, &load), load };
        process.run_on(machine.cpu.clone());
        process.process().spawn("cpu-pressure", machine.load.clone().measure_cpu());
        machine
    }

    /// Makes `node` run on this machine. Call it before the node's service starts.
    pub fn host(&self, node: &mut SimulatedNode) {
        node.process.run_on(self.cpu.clone());
        node.ctx.batching = self.batching.for_another_node();
        node.ctx.load = self.load.for_another_node();
    }

    /// Returns for how long the core has been busy so far.
    pub fn busy_time(&self) -> Duration {
        self.cpu.busy_time()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;
    use trunkline_ports::Resource;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_queue_for_the_core_and_cause_pressure() {
        let process = SimulatedProcess::standalone(1);
        let (machine, start) = (Machine::start(&process, 10_000), Instant::now());
        // Reading the pressure starts its measurement.
        assert_eq!(machine.load.pressure_on(Resource::Cpu).percent, 0);
        let tasks = (0..100).map(|_| {
            let work = async {
                for _ in 0..99 {
                    tokio::task::yield_now().await;
                }
            };
            process.process().spawn("work", work).join()
        });
        join_all(tasks).await;
        assert!((1_000..1_010).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
        let pressure = machine.load.pressure_on(Resource::Cpu);
        assert!((20..30).contains(&pressure.percent), "10 ms of 40, but {pressure:?}");
    }
}
