//! `trunkline consume`: prints a subscription's messages from a stream and acknowledges them.

use std::collections::VecDeque;
use std::future::ready;
use std::io;

use tokio::time::Instant;
use trunkline_api::check;
use trunkline_api::status::deadline_exceeded;
use trunkline_client::api::{AckMode, ExpiredRange, KeyShard};
use trunkline_client::{Acked, Client, ConsumeOptions, Delivery, Event};

use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::messages;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline consume orders billing               # until Ctrl-C
  trunkline consume orders billing --max 100 --json
  trunkline consume orders billing --shard 0/4   # the first of four key shards

The command acknowledges each message after it has printed the whole payload. When it exits, it returns to the
subscription any messages that it has received but not printed. Without --json, a binary payload is printed in Base64.
A message that has waited is not printed if its delivery has ended or its TTL has passed.

If the output is a pipe, a message is acknowledged only after the next program has read it. A program that reads ahead,
such as the grep in `| grep x | head`, can still discard messages. Use --max to receive an exact number.

Processes that use the same consumer name divide the subscription's messages among themselves. Messages with the
same key go to only one process at a time.";

/// Maximum number of acknowledgements in flight. Printing pauses at this limit.
const ACKS_MAX: usize = 1_000;
/// Like [`ACKS_MAX`], if the output is a file. Many acknowledgements then share a request.
const FILE_ACKS_MAX: usize = 10_000;
/// Maximum number of messages that are prefetched but not yet printed.
const PREFETCH_MAX: u32 = 100;
/// Like [`PREFETCH_MAX`], if the output is a file. No slow reader can then keep the messages from other processes.
const FILE_PREFETCH_MAX: u32 = 1_000;
/// The number of messages after which a file is flushed. It is also flushed whenever no further message is ready.
const FLUSH_MESSAGES: usize = 250;
/// Like [`FLUSH_MESSAGES`], for their size.
const FLUSH_BYTES: u64 = 512 << 10;

/// The arguments of `trunkline consume`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The consumer's name
    consumer: String,
    /// Exit after this many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Split the message keys by hash into N shards, and receive only shard I, from 0 to N-1
    #[arg(long, value_name = "I/N", value_parser = parse_shard)]
    shard: Option<KeyShard>,
    #[command(flatten)]
    connection: Connection,
}

fn parse_shard(text: &str) -> Result<KeyShard, String> {
    let numbers = text.split_once('/').and_then(|(i, n)| Some((i.parse().ok()?, n.parse().ok()?)));
    match numbers {
        Some((index, count)) if index < count => Ok(KeyShard { index, count }),
        _ => Err(format!("{text:?} is not I/N with I below N, such as 0/4")),
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let mut interrupted = (context.interrupted)();
    let client = context.client(&args.connection)?;
    let is_file = context.out.is_stdout_a_file();
    let acks_max = if is_file { FILE_ACKS_MAX } else { ACKS_MAX };
    let options = ConsumeOptions {
        messages_max: prefetch_limit(&client, &args, is_file).await,
        total_max: args.max,
        key_shard: args.shard,
        ..ConsumeOptions::default()
    };
    let mut consumer = client.consume(&args.topic, &args.consumer, options);
    let (mut printed, mut pending, mut all_acked) = (0, Pending::default(), true);
    let mut cut_off = Box::pin(client.next_cut_off());
    let result = loop {
        if args.max.is_some_and(|max| printed >= max) {
            break Ok(());
        }
        let event = tokio::select! {
            biased;
            () = &mut interrupted => break Err(Failure::Interrupted),
            datacenter = &mut cut_off => {
                context.note(&format!("warning: datacenter {datacenter} is cut off from the others, and receives no new messages"));
                cut_off = Box::pin(client.next_cut_off());
                continue;
            }
            event = consumer.next() => event,
            () = ready(()), if !pending.unflushed.is_empty() => match pending.flush(context) {
                Ok(()) => continue,
                Err(error) => break Err(error.into()),
            },
        };
        let outcome = match event {
            Some(Ok(Event::Message(delivery))) => {
                printed += 1;
                let outcome = tokio::select! {
                    biased;
                    outcome = print(&args, &client, context, &delivery) => outcome,
                    () = &mut interrupted => Err(Failure::Interrupted),
                };
                match outcome {
                    Ok(()) => pending.add(delivery),
                    // Release without counting an attempt, because the message did not cause the failure.
                    Err(_) => delivery.release(),
                }
                outcome
            }
            Some(Ok(Event::Expired { partition, from, to })) => {
                let range = ExpiredRange { partition: partition.get(), from, to, ..ExpiredRange::default() };
                // The next call of the consumer acknowledges the range.
                let outcome = messages::print_expired(context, &args.topic, &range);
                outcome.and_then(|()| pending.flush(context)).map_err(Failure::from)
            }
            Some(Err(status)) => Err(status.into()),
            None => break Ok(()),
        };
        if let Err(failure) = outcome {
            break Err(failure);
        }
        if (!is_file || pending.is_full())
            && let Err(error) = pending.flush(context)
        {
            break Err(error.into());
        }
        if pending.acks.len() >= acks_max {
            all_acked &= wait_for_acks(context, pending.acks.drain(..FLUSH_MESSAGES).collect()).await;
        }
    };
    // A further flush could wait for the reader of a pipe, although nothing is left to acknowledge.
    let flushed = if pending.unflushed.is_empty() { Ok(()) } else { pending.flush(context) };
    let result = result.and(flushed.map_err(Failure::from));
    // After a timeout, the prefetched messages are redelivered at their ack deadline.
    let close = tokio::time::timeout(trunkline_types::limits::DEADLINE_DEFAULT, consumer.close());
    let (_, last_acked) = tokio::join!(close, wait_for_acks(context, pending.acks.into()));
    match result {
        Ok(()) | Err(Failure::OutputClosed) if !(all_acked && last_acked) => Err(Failure::AlreadyReported),
        result => result,
    }
}

/// The printed messages whose acknowledgements are not known to be committed.
#[derive(Default)]
struct Pending {
    /// The messages whose lines may still be in the output's buffer. They must not be acknowledged yet.
    unflushed: Vec<Delivery>,
    unflushed_bytes: u64,
    /// The oldest is first.
    acks: VecDeque<Acked>,
}

impl Pending {
    fn add(&mut self, delivery: Delivery) {
        let large_bytes = delivery.received().large.map_or(0, |large| large.bytes);
        self.unflushed_bytes += check::size(delivery.message()) as u64 + large_bytes;
        self.unflushed.push(delivery);
    }

    fn is_full(&self) -> bool {
        self.unflushed.len() >= FLUSH_MESSAGES || self.unflushed_bytes >= FLUSH_BYTES
    }

    /// Flushes the output, and then acknowledges the messages. Releases them if that fails.
    fn flush(&mut self, context: &mut Context) -> io::Result<()> {
        let flushed = context.out.flush();
        for delivery in self.unflushed.drain(..) {
            match flushed {
                Ok(()) => self.acks.push_back(delivery.ack()),
                Err(_) => delivery.release(),
            }
        }
        self.unflushed_bytes = 0;
        flushed
    }
}

/// Returns how many messages to prefetch. In IMMEDIATE mode, prefetched messages are lost on exit, so this is
/// 1 if the mode is IMMEDIATE or unknown.
async fn prefetch_limit(client: &Client, args: &Args, is_file: bool) -> u32 {
    let response = client.subscription(&args.topic, &args.consumer).await;
    let options = response.ok().and_then(|response| response.subscription?.options);
    let limit = if is_file { FILE_PREFETCH_MAX } else { PREFETCH_MAX };
    if options.is_some_and(|options| options.ack_mode() != AckMode::Immediate) { limit } else { 1 }
}

/// Prints a message with its whole payload.
async fn print(
    args: &Args,
    client: &Client,
    context: &mut Context,
    delivery: &Delivery,
) -> Result<(), Failure> {
    let fetch = client.fetch(&args.topic, delivery.id()).partition(delivery.partition());
    let fetch = fetch.for_delivery(&args.consumer, delivery.token());
    let message = messages::with_whole_payload(fetch, delivery.received()).await?;
    Ok(messages::print_whole(context, &args.topic, &message, delivery.attempt())?)
}

/// Waits for the acknowledgements, and returns whether all of them were committed.
async fn wait_for_acks(context: &mut Context, acks: Vec<Acked>) -> bool {
    let until = Instant::now() + trunkline_types::limits::DEADLINE_DEFAULT;
    let mut failed = None;
    for acked in acks {
        match tokio::time::timeout_at(until, acked).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failed = Some(error),
            Err(_) => failed = Some(deadline_exceeded()),
        }
    }
    let Some(error) = failed else { return true };
    context.out.report(&Failure::from(error).with_hint("The printed messages may be redelivered."));
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_index_is_validated() {
        assert_eq!(parse_shard("0/4"), Ok(KeyShard { index: 0, count: 4 }));
        for wrong in ["4/4", "1", "a/b", "1/0"] {
            assert!(parse_shard(wrong).is_err(), "{wrong}");
        }
    }
}
