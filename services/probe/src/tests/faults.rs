//! Checks that each injected fault violates its own indicators within a minute, and no others.
//!
//! The tests use simulated time, so the results are the same on every machine. They are published in
//! docs/operations/slo.md.

use std::fmt::Write as _;
use std::{env, fs};

use super::*;

const PAGE: &str = "../../docs/operations/slo.md";
/// The markers that enclose the generated table.
const MARKERS: [&str; 2] = ["<!-- `make faults` writes from here … -->\n", "<!-- … to here -->"];
/// Set by `make faults`.
const WRITE: &str = "TRUNKLINE_WRITE_FAULTS";

/// The healthy period before a fault. Each fault is tried with every extra delay in `EXTRA_DELAYS_SECS`, and
/// the slowest detection counts.
const HEALTHY_PERIOD: Duration = WINDOW;
const EXTRA_DELAYS_SECS: [u64; 3] = [0, 7, 17];

struct FaultCase {
    fault: Fault,
    /// The description in the generated table.
    description: &'static str,
    /// Exactly the indicators that must be violated. If empty, the probe must report that it cannot measure.
    red: &'static [&'static str],
}

const CASES: [FaultCase; 9] = [
    FaultCase {
        fault: Fault::SlowLink,
        description: "a link at 1.2 s: what others push can be read at sea that much later",
        red: &["from nyc to sea", "from mci to sea"],
    },
    FaultCase {
        fault: Fault::SlowStore,
        description: "a slow store: LOCAL pushes at nyc take 600 ms",
        red: &["push local at nyc", "push local at nyc or elsewhere"],
    },
    FaultCase {
        fault: Fault::RejectsPushes,
        description: "refused pushes: nyc takes no LOCAL ones",
        red: &["push local at nyc", "push local at nyc or elsewhere"],
    },
    FaultCase {
        fault: Fault::LosesMessage,
        description: "one message is acknowledged and lost",
        red: &["lost"],
    },
    FaultCase {
        fault: Fault::DuplicatesMessage,
        description: "one message gets two IDs",
        red: &["duplicated"],
    },
    FaultCase {
        fault: Fault::SwapsMessages,
        description: "two messages stand the other way round at sea",
        red: &["reordered"],
    },
    FaultCase { fault: Fault::CorruptsByte, description: "one byte is another at sea", red: &["corrupted"] },
    FaultCase {
        fault: Fault::ForgetsAck,
        description: "a position is set back by one message",
        red: &["redelivered_after_ack"],
    },
    FaultCase {
        fault: Fault::StarvesProbe,
        description: "the probe gets a fifth of the processor time",
        red: &[],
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
    let mut red = None;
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
        let others = broken.iter().find(|name| !case.red.contains(&name.as_str()));
        assert_eq!(others, None, "{}: {:?}", case.description, report.incidents);
        if broken.len() == case.red.len() && report.verdict != Verdict::Met {
            red = red.or(Some(second));
        }
    }
    red.unwrap_or_else(|| panic!("{} does not show: {:?}", case.description, recorder.report(WINDOW)))
}

#[tokio::test(start_paused = true)]
async fn each_fault_is_detected_precisely() {
    let mut table = "\n| fault | what turns red | after, at most |\n|---|---|---:|\n".to_owned();
    for case in CASES {
        let mut worst = 0;
        for extra_delay in EXTRA_DELAYS_SECS {
            worst = worst.max(detection_seconds(&case, extra_delay).await);
        }
        let red =
            if case.red.is_empty() { "“could not be measured”".to_owned() } else { case.red.join(", ") };
        let _ = writeln!(table, "| {} | {red} | {worst} s |", case.description);
    }
    table.push('\n');
    let page = fs::read_to_string(PAGE).expect(PAGE);
    let (before, rest) = page.split_once(MARKERS[0]).expect("the table has its place");
    let (current, after) = rest.split_once(MARKERS[1]).expect("the table has an end");
    if env::var_os(WRITE).is_some() {
        let page = [before, MARKERS[0], &table, MARKERS[1], after].concat();
        fs::write(PAGE, page).expect(PAGE);
    } else {
        assert!(current == table, "{PAGE} is out of date; run `make faults` to update it:\n{table}");
    }
}
