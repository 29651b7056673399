//! Checks that each injected fault violates its own indicators within a minute, and no others.
//!
//! The tests use simulated time, so the results are the same on every machine. They are published in
//! docs/operations/slo.md.

use std::fmt::Write as _;
use std::{env, fs};

use super::*;

const PAGE: &str = "../../docs/operations/slo.md";
/// The markers that enclose the generated table.
const MARKS: [&str; 2] = ["<!-- `make faults` writes from here … -->\n", "<!-- … to here -->"];
/// Set by `make faults`.
const WRITE: &str = "TRUNKLINE_WRITE_FAULTS";

/// The healthy period before a fault. Each fault is tried with every extra delay in `EXTRA_DELAYS_SECS`, and
/// the slowest detection counts.
const BEFORE: Duration = WINDOW;
const LATER: [u64; 3] = [0, 7, 17];

struct Row {
    fault: Fault,
    /// The description in the generated table.
    what: &'static str,
    /// Exactly the indicators that must be violated. If empty, the probe must report that it cannot measure.
    red: &'static [&'static str],
}

const ROWS: [Row; 9] = [
    Row {
        fault: Fault::SlowLink,
        what: "a link at 1.2 s: what others push can be read at sea that much later",
        red: &["from nyc to sea", "from mci to sea"],
    },
    Row {
        fault: Fault::SlowStore,
        what: "a slow store: LOCAL pushes at nyc take 600 ms",
        red: &["push local at nyc", "push local at nyc or elsewhere"],
    },
    Row {
        fault: Fault::Refuses,
        what: "refused pushes: nyc takes no LOCAL ones",
        red: &["push local at nyc", "push local at nyc or elsewhere"],
    },
    Row { fault: Fault::Loses, what: "one message is acknowledged and lost", red: &["lost"] },
    Row { fault: Fault::Doubles, what: "one message gets two IDs", red: &["doubled"] },
    Row { fault: Fault::Swaps, what: "two messages stand the other way round at sea", red: &["reordered"] },
    Row { fault: Fault::Flips, what: "one byte is another at sea", red: &["altered"] },
    Row { fault: Fault::GoesBack, what: "a position is set back by one message", red: &["went_back"] },
    Row { fault: Fault::Starves, what: "the probe gets a fifth of the processor time", red: &[] },
];

/// Returns the number of seconds until all expected indicators are violated.
async fn seconds(row: &Row, later: u64) -> u64 {
    let world = world(Fault::None);
    let probe = begin(&service(&world.target)).await;
    let board = &probe.world().board;
    sleep(BEFORE + Duration::from_secs(later)).await;
    let report = board.report(WINDOW);
    assert_eq!(report.verdict, Verdict::Kept, "{report:?}");
    world.cluster.begin(row.fault);
    let mut red = None;
    for second in 1..=60 {
        if row.fault == Fault::Starves {
            world.process.pause();
            sleep(Duration::from_millis(800)).await;
            world.process.resume();
            sleep(Duration::from_millis(200)).await;
        } else {
            sleep(Duration::from_secs(1)).await;
        }
        let report = board.report(WINDOW);
        let broken = broken(&probe, &report);
        let others = broken.iter().find(|one| !row.red.contains(&one.as_str()));
        assert_eq!(others, None, "{}: {:?}", row.what, report.incidents);
        if broken.len() == row.red.len() && report.verdict != Verdict::Kept {
            red = red.or(Some(second));
        }
    }
    red.unwrap_or_else(|| panic!("{} does not show: {:?}", row.what, board.report(WINDOW)))
}

#[tokio::test(start_paused = true)]
async fn each_fault_turns_its_own_indicator_red_within_a_minute_and_no_other() {
    let mut table = "\n| fault | what turns red | after, at most |\n|---|---|---:|\n".to_owned();
    for row in ROWS {
        let mut worst = 0;
        for later in LATER {
            worst = worst.max(seconds(&row, later).await);
        }
        let red =
            if row.red.is_empty() { "“could not be measured”".to_owned() } else { row.red.join(", ") };
        let _ = writeln!(table, "| {} | {red} | {worst} s |", row.what);
    }
    table.push('\n');
    let page = fs::read_to_string(PAGE).expect(PAGE);
    let (before, rest) = page.split_once(MARKS[0]).expect("the table has its place");
    let (known, after) = rest.split_once(MARKS[1]).expect("the table has an end");
    if env::var_os(WRITE).is_some() {
        let page = [before, MARKS[0], &table, MARKS[1], after].concat();
        fs::write(PAGE, page).expect(PAGE);
    } else {
        assert!(known == table, "{PAGE} is out of date; run `make faults` to update it:\n{table}");
    }
}
