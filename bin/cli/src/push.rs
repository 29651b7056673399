//! `trunkline push`: pushes one message, a file, standard input, or each line of standard input.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::ArgGroup;
use serde::Serialize;
use tokio::sync::mpsc;
use trunkline_api::status::is_not_stored;
use trunkline_client::api::Message;
use trunkline_client::{Client, PendingPush, PushOutcome, StreamOptions};
use trunkline_types::ProducerId;
use trunkline_types::limits::{PAYLOAD_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX};

use crate::args::{AckArgs, Connection, StartAt, api_duration, duration, pair, producer};
use crate::context::Context;
use crate::failure::{Failure, code_name, describe_push};
use crate::files::FileSource;
use crate::{input, output};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline push orders 'hello'
  trunkline push orders --file order.json --key c7 --attribute kind=order
  trunkline push orders 'hello' --dc sea --ack ordered --json
  trunkline push prices '41.20' --ttl 30s
  echo hello | trunkline push orders
  seq 1000 | trunkline push numbers --lines
  trunkline push reminders 'call back' --delay 10m
  trunkline push reminders 'renew' --at 2027-01-15T08:00:00Z
  # up to 100,000,000 bytes
  trunkline push films --file film.mkv
  # safe to repeat in any datacenter
  trunkline push orders 'hello' --producer billing-1 --sequence 7";

/// Maximum number of failures that are printed individually.
const FAILURES_PRINTED_MAX: u64 = 10;

/// The arguments of `trunkline push`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "trunkline push <TOPIC> [MESSAGE] [--file FILE | --lines] [OPTIONS]")]
#[command(group = ArgGroup::new("what").args(["message", "file", "lines"]))]
pub struct Args {
    /// The topic, [A-Za-z0-9._-]{1,255}
    topic: String,
    /// The payload, as text. Without it, all of standard input is one message. If that input is a single line of
    /// text, its line ending (LF or CRLF) is removed
    message: Option<String>,
    /// Take the payload from a file
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Push each line of standard input, in order, over one stream. Line endings (LF or CRLF) are removed
    #[arg(long)]
    lines: bool,
    /// The message key. Messages with the same key are delivered in order, to one client at a time
    #[arg(long, default_value = "", hide_default_value = true)]
    key: String,
    /// Add an attribute; can be repeated
    #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = pair)]
    attributes: Vec<(String, String)>,
    /// The time to live: subscriptions skip the message once this time has passed [default: the topic's default TTL]
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    ttl: Option<prost_types::Duration>,
    /// The producer ID, for deduplication: messages with the same producer ID and sequence number are
    /// delivered once, however often and wherever they are pushed. A UUID, 32 hexadecimal digits, or a name
    /// of at most 16 bytes [default: random]
    #[arg(long, value_name = "ID", requires = "sequence", value_parser = producer)]
    producer: Option<ProducerId>,
    /// The producer's sequence number for this message, from 1, for deduplication. With --lines, it is the
    /// number of the first line
    #[arg(long, value_name = "N", requires = "producer", value_parser = clap::value_parser!(u64).range(1..))]
    sequence: Option<u64>,
    /// Deliver the message after this time, such as 30s or 10m, up to the topic's retention age. The message gets
    /// its ID only then
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    delay: Option<Duration>,
    /// Like --delay, but takes a time such as 2027-01-15T08:00:00Z, or a date (UTC). A past time means now
    #[arg(long, value_name = "TIME", conflicts_with = "delay", value_parser = time)]
    at: Option<SystemTime>,
    #[command(flatten)]
    acks: AckArgs,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    topic: &'a str,
    receipt: Option<&'a str>,
    message_id: Option<u64>,
    /// `true` if the message is a duplicate, in which case the ID is the original's. Absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicate: Option<bool>,
}

#[derive(Debug, Serialize)]
struct FailedLine<'a> {
    topic: &'a str,
    receipt: Option<&'a str>,
    message_id: Option<u64>,
    error: &'a str,
    code: &'a str,
    /// `"no"` if the message was definitely not stored. Absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    stored: Option<&'a str>,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    if args.lines {
        return lines(&args, &client, context).await;
    }
    let level = args.acks.level();
    let outcome = match (&args.message, &args.file) {
        (Some(text), _) => {
            client.push_one(&args.topic, args.build_message(text.clone().into_bytes(), 0), level).await
        }
        (None, Some(file)) => {
            let read_error = |error| Failure::Usage(format!("{}: {error}", file.display()));
            match FileSource::open(file, PAYLOAD_INLINE_BYTES_MAX as u64).map_err(read_error)? {
                Some(source) => {
                    client.push_large(&args.topic, args.build_message(Vec::new(), 0), source, level).await
                }
                None => {
                    let payload = std::fs::read(file).map_err(read_error)?;
                    client.push_one(&args.topic, args.build_message(payload, 0), level).await
                }
            }
        }
        (None, None) => {
            client.push_one(&args.topic, args.build_message(read_payload(context)?, 0), level).await
        }
    };
    let printed = print_outcome(context, &args, &outcome);
    let Err(failure) = outcome else { return printed };
    Err(match Failure::from(failure.status.clone()) {
        usage @ Failure::Usage(_) => usage,
        _ => Failure::Failed(describe_push(&failure)),
    })
}

/// Reads all of standard input as one payload.
fn read_payload(context: &mut Context) -> Result<Vec<u8>, Failure> {
    let mut payload = Vec::new();
    if let Some(input) = context.stdin.take().filter(|_| !context.stdin_is_terminal) {
        input.take(PAYLOAD_BYTES_MAX + 1).read_to_end(&mut payload)?;
    }
    // An unset shell variable or a failed command in a pipeline must not push an empty message.
    if payload.is_empty() {
        let problem = "a message is missing; give it as an argument, with --file, or on standard input";
        return Err(Failure::Usage(problem.to_owned()));
    }
    if payload.len() as u64 > PAYLOAD_BYTES_MAX {
        let problem =
            format!("standard input is above the limit of {PAYLOAD_BYTES_MAX} bytes for one message");
        return Err(Failure::Usage(format!("{problem}; --lines pushes each line as a message")));
    }
    let line = str::from_utf8(&payload).ok().and_then(|text| text.strip_suffix('\n'));
    if line.is_some_and(|line| !line.contains('\n')) {
        input::strip_line_ending(&mut payload);
    }
    Ok(payload)
}

fn time(text: &str) -> Result<SystemTime, &'static str> {
    match text.parse() {
        Ok(StartAt::Time(ms)) => Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(ms)),
        _ => Err("expected a time like 2027-01-15T08:00:00Z, or a date; for a duration, use --delay"),
    }
}

impl Args {
    /// Builds a message. `number` is its zero-based index, which is added to `--sequence`.
    fn build_message(&self, payload: Vec<u8>, number: u64) -> Message {
        let attributes: BTreeMap<_, _> = self.attributes.iter().cloned().collect();
        let message = Message {
            payload: payload.into(),
            key: self.key.clone(),
            attributes,
            ttl: self.ttl,
            ..Message::default()
        };
        let message = match (self.delay, self.at) {
            (Some(delay), _) => message.delayed_by(delay),
            (None, Some(at)) => message.delayed_until(at),
            (None, None) => message,
        };
        let Some((producer, first)) = self.producer.zip(self.sequence) else { return message };
        let producer_sequence = first.saturating_add(number);
        Message { producer_id: producer.0.to_vec().into(), producer_sequence, ..message }
    }
}

/// Prints the result of one push. For a failure in text mode, it prints only the receipt; the caller reports
/// the error.
fn print_outcome(context: &mut Context, args: &Args, outcome: &PushOutcome) -> Result<(), Failure> {
    let topic = args.topic.as_str();
    match outcome {
        Ok(pushed) if args.connection.json => {
            let receipt = Some(pushed.receipt.as_str()).filter(|receipt| !receipt.is_empty());
            output::json(
                context,
                &Line {
                    topic,
                    receipt,
                    message_id: pushed.message_id,
                    duplicate: pushed.duplicate.then_some(true),
                },
            )?;
        }
        Ok(_) if args.lines => {}
        Ok(pushed) => {
            let id = pushed.message_id.map(|id| format!(" as message {id}")).unwrap_or_default();
            let duplicate_note = if pushed.duplicate { " (a duplicate of an earlier push)" } else { "" };
            let is_scheduled = (args.delay.is_some() || args.at.is_some()) && !pushed.duplicate;
            let delay_note = if is_scheduled { "; the message gets its ID when it is due" } else { "" };
            writeln!(context.stdout, "pushed to {topic}{id}{duplicate_note}{delay_note}")?;
            if !pushed.receipt.is_empty() {
                writeln!(context.stdout, "receipt {}", pushed.receipt)?;
            }
        }
        Err(failure) if args.connection.json => {
            let (error, code) = (failure.status.message(), code_name(failure.status.code()));
            let stored = is_not_stored(&failure.status).then_some("no");
            let receipt = failure.receipt.as_deref();
            output::json(context, &FailedLine { topic, receipt, message_id: None, error, code, stored })?;
        }
        Err(failure) => {
            if let Some(receipt) = &failure.receipt {
                writeln!(context.stdout, "receipt {receipt}")?;
            }
        }
    }
    Ok(())
}

/// Pushes each line of standard input over one stream, and prints the results in input order.
async fn lines(args: &Args, client: &Client, context: &mut Context) -> Result<(), Failure> {
    let input =
        context.stdin.take().ok_or_else(|| Failure::Usage("standard input is not available".to_owned()))?;
    let options = StreamOptions { level: args.acks.level(), reopen: true, ..StreamOptions::default() };
    let stream = client.push_stream(&args.topic, options);
    let (sent, mut pending) = mpsc::channel::<PendingPush>(options.window);
    let mut lines = input::lines(input);
    let sending = async move {
        let mut numbers = 0..;
        while let Some(line) = lines.recv().await {
            let (line, number) = (line?, numbers.next().unwrap_or(u64::MAX));
            let push = stream.send(args.build_message(line, number)).await?;
            if sent.send(push).await.is_err() {
                break;
            }
        }
        Ok::<_, Failure>(())
    };
    let (mut pushed, mut failed, mut duplicates) = (0u64, 0u64, 0u64);
    let printing = async {
        // The remaining lines are pushed even if the output fails, because a closed output ends with exit code 0.
        let mut printed = Ok(());
        while let Some(push) = pending.recv().await {
            let outcome = push.outcome().await;
            printed = printed.and_then(|()| print_outcome(context, args, &outcome));
            match outcome {
                Ok(push) => {
                    pushed += 1;
                    duplicates += u64::from(push.duplicate);
                }
                Err(failure) => {
                    failed += 1;
                    if failed <= FAILURES_PRINTED_MAX {
                        let line = pushed + failed;
                        context.note(&format!("trunkline: line {line}: {}", describe_push(&failure)));
                    }
                }
            }
        }
        printed
    };
    // Run both to completion, so that messages sent before a failure still get their results.
    let (sending, mut printed) = futures::join!(sending, printing);
    if !args.connection.json {
        let duplicates_note =
            if duplicates > 0 { format!(", {duplicates} of them duplicates") } else { String::new() };
        let summary = writeln!(context.stdout, "pushed {pushed} messages to {}{duplicates_note}", args.topic);
        printed = printed.and(summary.map_err(Failure::from));
    }
    sending?;
    if failed > 0 {
        context.note(&format!("trunkline: {failed} of {} messages failed", pushed + failed));
        return Err(Failure::AlreadyReported);
    }
    printed
}
