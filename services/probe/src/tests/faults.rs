//! Checks that each injected fault violates its own indicators within a minute, and no others.
//!
//! The tests use simulated time, so the results are the same on every machine. They are published in
//! docs/operations/slo.md.

use std::fmt::Write as _;
use std::{env, fs};

use super::*;

const PAGE: &str = "../../docs/operations/slo.md";
/// The markers that enclose the generated table.
const MARKERS: [&str; 2] = ["<!-- `make reference` writes from here … -->\n", "<!-- … to here -->"];
/// Set by `make reference`.
const WRITE: &str = "TRUNKLINE_WRITE_REFERENCE";

/// The healthy period before a fault. Each fault is tried with every extra delay in `EXTRA_DELAYS_SECS`, and
/// the slowest detection counts.
const HEALTHY_PERIOD: Duration = WINDOW;
const EXTRA_DELAYS_SECS: [u64; 3] = [0, 7, 17];

struct FaultCase {
    fault: Fault,
    /// The description in the generated table.
    description: &'static str,
    /// Exactly the indicators that must be violated. If empty, the probe must report that it cannot measure.
    violated: &'static [&'static str],
}

const CASES: [FaultCase; 9] = [
    FaultCase {
        fault: Fault::SlowLink,
        description: "replication to sea is delayed by 1.2 s",
        violated: &["from nyc to sea", "from mci to sea"],
    },
    FaultCase {
        fault: Fault::SlowStore,
        description: "LOCAL pushes in nyc take 600 ms",
        violated: &["push local at nyc", "push local at nyc or elsewhere"],
    },
    FaultCase {
        fault: Fault::RejectsPushes,
        description: "nyc rejects LOCAL pushes",
        violated: &["push local at nyc", "push local at nyc or elsewhere"],
    },
    FaultCase {
        fault: Fault::LosesMessage,
        description: "one message is acknowledged and lost",
        violated: &["lost"],
    },
    FaultCase {
        fault: Fault::DuplicatesMessage,
        description: "one message gets two IDs",
        violated: &["duplicated"],
    },
    FaultCase {
        fault: Fault::SwapsMessages,
        description: "two messages are swapped in sea",
        violated: &["reordered"],
    },
    FaultCase {
        fault: Fault::CorruptsByte,
        description: "one byte is corrupted in sea",
        violated: &["corrupted"],
    },
    FaultCase {
        fault: Fault::ForgetsAck,
        description: "a committed acknowledgement is forgotten",
        violated: &["redelivered_after_ack"],
    },
    FaultCase {
        fault: Fault::StarvesProbe,
        description: "the probe gets only 20% of the CPU time",
        violated: &[],
    },
];

/// Returns the number of seconds until all expected indicators are violated.
async fn detection_seconds(case: &FaultCase, extra_delay: u64) -> u64 {
    let fixture = new_fixture(Fault::None);
    let probe = start_probe(&service(&fixture.target)).await;
    let recorder = &probe.ctx().recorder;
    sleep(HEALTHY_PERIOD + Duration::from_secs(extra_delay)).await;
    let report = recorder.report(WINDOW);
    assert_eq!(report.verdict, Verdict::Met, "{report:?}");
    fixture.cluster.inject(case.fault);
    let mut detected_after = None;
    for second in 1..=60 {
        if case.fault == Fault::StarvesProbe {
            fixture.process.pause();
            sleep(Duration::from_millis(800)).await;
            fixture.process.resume();
            sleep(Duration::from_millis(200)).await;
        } else {
            sleep(Duration::from_secs(1)).await;
        }
        let report = recorder.report(WINDOW);
        let broken = violated(&probe, &report);
        let others = broken.iter().find(|name| !case.violated.contains(&name.as_str()));
        assert_eq!(others, None, "{}: {:?}", case.description, report.incidents);
        if broken.len() == case.violated.len() && report.verdict != Verdict::Met {
            detected_after = detected_after.or(Some(second));
        }
    }
    detected_after
        .unwrap_or_else(|| panic!("{} was not detected: {:?}", case.description, recorder.report(WINDOW)))
}

#[tokio::test(start_paused = true)]
async fn each_fault_is_detected_precisely() {
    let mut table = "\n| fault | violated indicators | detected within |\n|---|---|---:|\n".to_owned();
    for case in CASES {
        let mut worst = 0;
        for extra_delay in EXTRA_DELAYS_SECS {
            worst = worst.max(detection_seconds(&case, extra_delay).await);
        }
        let indicators = if case.violated.is_empty() {
            "none; the verdict is not measured".to_owned()
        } else {
            case.violated.join(", ")
        };
        let _ = writeln!(table, "| {} | {indicators} | {worst} s |", case.description);
    }
    table.push('\n');
    let page = fs::read_to_string(PAGE).expect(PAGE);
    let (before, rest) = page.split_once(MARKERS[0]).expect("the page has the start marker");
    let (current, after) = rest.split_once(MARKERS[1]).expect("the page has the end marker");
    if env::var_os(WRITE).is_some() {
        let page = [before, MARKERS[0], &table, MARKERS[1], after].concat();
        fs::write(PAGE, page).expect(PAGE);
    } else {
        assert!(current == table, "{PAGE} is out of date; run `make reference` to update it:\n{table}");
    }
}
