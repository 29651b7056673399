//! Polls the cluster until a change has ended, and shows its progress.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::{Instant, sleep, timeout};
use trunkline_wire::internal::{GetChangeRequest, GetChangeResponse, admin_service};

use super::report::{Outcome, Watched, summarize_progress};
use super::{ChangeClient, is_transient};
use crate::admin::ADMIN_SETTING;
use crate::args::duration;
use crate::context::Context;
use crate::failure::{Failure, describe};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the progress within one phase is printed if there is no terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// The `--timeout` flag of a command that waits for a change.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Timeout {
    /// Stop waiting after this time. The change continues [default: no limit]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    timeout: Option<Duration>,
}

/// The condition that a command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The change with this ID has ended.
    Change(u64),
    /// The node with this name has caught up. Other nodes may be down, because they are replaced next.
    NodeComplete(String),
    /// All stores are complete, and all Raft groups have settled.
    AllComplete,
}

impl Goal {
    /// Returns `None` while the goal is not reached.
    fn outcome(&self, status: &GetChangeResponse) -> Result<Option<Outcome>, Failure> {
        let is_finished = match *self {
            Self::Change(id) if status.change_id == id => false,
            Self::Change(id) if status.last_cancelled_id == id => return Ok(Some(Outcome::Cancelled)),
            // The map records only the last cancellation.
            Self::Change(id) if status.last_cancelled_id > id => {
                return Err(Failure::Failed(format!(
                    "change {id} has ended, but its result is unknown because a later change was cancelled; \
                     repeat the command with --dry-run"
                )));
            }
            Self::Change(_) => true,
            Self::NodeComplete(ref name) => status.waiting_for.iter().all(|wait| wait.name != *name),
            Self::AllComplete => status.waiting_for.is_empty(),
        };
        Ok(is_finished.then_some(Outcome::Finished))
    }
}

/// Waits for `goal`. Ignores responses that describe a map before `map_version`, and continues while the cluster is
/// unavailable.
pub(crate) async fn watch(
    client: &ChangeClient,
    goal: &Goal,
    map_version: u64,
    limit: Timeout,
    context: &mut Context,
) -> Result<Watched, Failure> {
    let (mut last, mut copied_bytes) = (None, 0);
    let mut display = Display::new(context);
    let poll = async {
        loop {
            match client.call_once(admin_service::GET_CHANGE, &GetChangeRequest {}).await {
                Ok(status) if status.map_version < map_version => {}
                Ok(status) => {
                    let status = last.insert(status);
                    if !matches!(*goal, Goal::Change(id) if id != status.change_id) {
                        copied_bytes = status.copied_bytes.max(copied_bytes);
                    }
                    if let Some(outcome) = goal.outcome(status)? {
                        return Ok(outcome);
                    }
                    display.show(status, context);
                }
                Err(error) if is_transient(&error) => {
                    display.set_text("unavailable", format!("retrying: {}", describe(&error)), context);
                }
                Err(error) => return Err(Failure::from_status(&error, ADMIN_SETTING)),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let outcome = match limit.timeout {
        Some(limit) => timeout(limit, poll).await.unwrap_or(Ok(Outcome::Running)),
        None => poll.await,
    };
    display.bar.finish_and_clear();
    Ok(Watched { outcome: outcome?, last, copied_bytes })
}

/// Shows progress as a bar on a terminal, and otherwise as lines on standard error.
struct Display {
    bar: ProgressBar,
    /// The phase and the time of the last line.
    noted: Option<(String, Instant)>,
}

impl Display {
    fn new(context: &Context) -> Self {
        let target =
            if context.interactive { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let style = ProgressStyle::with_template("{bar:20} {elapsed_precise}  {wide_msg}");
        let bar = ProgressBar::with_draw_target(Some(1), target).with_style(style.expect("a valid template"));
        Self { bar, noted: None }
    }

    fn show(&mut self, status: &GetChangeResponse, context: &mut Context) {
        if status.total_bytes > 0 {
            self.bar.set_length(status.total_bytes);
            self.bar.set_position(status.copied_bytes.min(status.total_bytes));
        }
        self.set_text(&status.phase, summarize_progress(status), context);
    }

    fn set_text(&mut self, phase: &str, text: String, context: &mut Context) {
        let is_due =
            self.noted.as_ref().is_none_or(|(noted, at)| noted != phase || at.elapsed() >= NOTE_INTERVAL);
        if context.interactive {
            self.bar.set_message(text);
        } else if is_due {
            context.note(&text);
            self.noted = Some((phase.to_owned(), Instant::now()));
        }
    }
}
