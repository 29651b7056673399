//! Checks that a worker runs only the jobs of its kind, when they are due, and retries one that fails.

use std::fs;
use std::process::Command;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_integration::{TestCluster, eventually};

const DELAY_SECONDS: u64 = 3;
/// A script that records the job. It fails at the first attempt of each job.
const WORK: &str = r#"job=$(cat); mkdir "$WORK/$job" 2>/dev/null && exit 1; echo "$job" >> "$WORK/done""#;

fn scheduler(dev: &TestCluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_job-scheduler"));
    command.args(arguments).env("TRUNKLINE_ENDPOINTS", dev.endpoints()).env("WORK", dev.directory());
    command
}

#[tokio::test]
async fn jobs_of_one_kind_run_when_due_with_retries() {
    let mut dev = TestCluster::dev("none").await;
    let mut worker =
        scheduler(&dev, &["work", "mail", "sh", "-c", WORK]).spawn().expect("the example can be run");
    let (began, delay) = (Instant::now(), DELAY_SECONDS.to_string());
    for job in [["mail", "3600", "distant"], ["sms", "0", "other"], ["mail", &delay, "soon"]] {
        assert!(scheduler(&dev, &["submit"]).args(job).status().expect("the example can be run").success());
    }
    let done = eventually(Duration::from_secs(60), "a job to succeed", async || {
        fs::read_to_string(dev.directory().join("done")).ok().filter(|done| done.ends_with('\n'))
    })
    .await;
    assert_eq!(done, "soon\n");
    // The retry adds one second.
    assert!(began.elapsed() > Duration::from_secs(DELAY_SECONDS));
    worker.kill().expect("killed");
    worker.wait().expect("it has ended");
    dev.stop().await;
}
