//! Runs the scenario for G25, overload.

use std::sync::Arc;

use trunkline_simulation::Simulation;
use trunkline_simulation::overload::Bottleneck::{Cpu, Disk, Wan};
use trunkline_simulation::overload::{self, Script};
use trunkline_simulation::services::NoHooks;

fn check(script: Script) {
    Simulation::check(2, |world| async move {
        let findings = overload::explore_with(world, script, Arc::new(NoHooks)).await;
        assert_eq!(findings, Vec::<String>::new(), "{script:?}");
    });
}

#[test]
fn excess_is_shed_if_the_cpu_is_short() {
    check(Script::Excess(Cpu, 10));
}

#[test]
fn backlog_of_a_cut_rejects_no_push() {
    check(Script::Cut(Cpu, 4));
}

mod slow {
    use super::*;

    #[test]
    fn excess_is_shed_at_any_bottleneck() {
        for (bottleneck, factor) in [(Cpu, 3), (Disk, 3), (Disk, 10), (Wan, 3), (Wan, 10)] {
            check(Script::Excess(bottleneck, factor));
        }
    }

    #[test]
    fn excess_is_shed_at_150_ms() {
        for (bottleneck, factor) in [(Cpu, 10), (Wan, 3)] {
            check(Script::DistantExcess(bottleneck, factor));
        }
    }

    #[test]
    fn returning_datacenter_rejects_no_push() {
        for bottleneck in [Cpu, Disk, Wan] {
            check(Script::Cut(bottleneck, 4));
            check(Script::Cut(bottleneck, 15));
            check(Script::Outage(bottleneck));
        }
    }

    #[test]
    fn backlog_is_read_from_the_local_stores() {
        check(Script::Backlog);
    }
}
