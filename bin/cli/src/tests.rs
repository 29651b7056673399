//! Runs commands from their arguments to their output, against a fake server.

mod outcomes;
mod parsing;
mod popping;
mod positions;
mod pushing;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use trunkline_ports::{Receiver, Responder, Router};
use trunkline_testkit::{Random, SimulatedNetwork};
use trunkline_wire::Status;
use trunkline_wire::internal::{AdminConfirmCommitTimeResponse, CutResponse, admin_service};
use trunkline_wire::status::{failed_precondition, invalid, not_found, reason, to_message, unavailable};
use trunkline_wire::v1::{
    AckLevel, AckResponse, ConsumeRequest, ConsumeResponse, Delivery, GetSubscriptionResponse,
    GetTopicResponse, ListSubscriptionsResponse, ListTopicsResponse, Message, PopResponse, PushRequest,
    PushResponse, PushResult, PushStreamRequest, PushStreamResponse, PushStreamResult, ReceivedMessage,
    Topic, TopicOptions, pop_service, push_service, topic_service,
};

use crate::context::testing::{Buffer, on, text};
use crate::{Command, Context, Exit, run};

#[derive(Debug, Parser)]
struct TestCli {
    #[command(subcommand)]
    command: Command,
}

fn parse(args: &str) -> Result<Command, clap::Error> {
    let args = std::iter::once("trunkline").chain(args.split_whitespace());
    TestCli::try_parse_from(args).map(|args| args.command)
}

#[derive(Debug, Default)]
struct State {
    pushed: Vec<Message>,
    acked: Vec<Bytes>,
    released: Vec<Bytes>,
    pops: u64,
}

/// A fake nyc endpoint and an admin listener, at the default addresses of `trunkline dev`.
struct Fixture {
    network: SimulatedNetwork,
    state: Arc<Mutex<State>>,
}

impl Fixture {
    fn new() -> Self {
        let network = SimulatedNetwork::new(&Random::new(5));
        let process = network.process("server", &"nyc".into());
        let state = Arc::new(Mutex::new(State::default()));
        network.listen(&process, "127.0.0.1:7101", router(&state));
        let admin = Router::new().unary(admin_service::CUT, |_, request| async move {
            if request.datacenter == "sea" {
                Ok(CutResponse {})
            } else {
                Err(invalid("datacenter", "is not known"))
            }
        });
        let admin = admin.unary(admin_service::CONFIRM_COMMIT_TIME, |_, _| async {
            Ok(AdminConfirmCommitTimeResponse { groups: 0, unreachable: vec!["sea-id".to_owned()] })
        });
        network.listen(&process, "127.0.0.1:7220", admin);
        Self { network, state }
    }

    async fn run(&self, args: &str) -> (Exit, String, String) {
        self.run_with(args, |_| {}).await
    }

    async fn run_with(&self, args: &str, prepare: impl FnOnce(&mut Context)) -> (Exit, String, String) {
        let (mut context, out, err): (_, Buffer, Buffer) = on(&self.network);
        prepare(&mut context);
        let exit = run(parse(args).expect(args), context).await;
        (exit, text(&out), text(&err))
    }
}

/// Standard output that its reader closes after this many lines.
struct ClosingOutput(usize);

impl std::io::Write for ClosingOutput {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let lines = bytes.iter().filter(|&&byte| byte == b'\n').count();
        if self.0 == 0 {
            return Err(std::io::ErrorKind::BrokenPipe.into());
        }
        self.0 = self.0.saturating_sub(lines);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn result(index: u64) -> PushResult {
    PushResult {
        receipt: format!("r{index}"),
        message_id: index + 1,
        reached: AckLevel::Ordered.into(),
        ..PushResult::default()
    }
}

fn pushed(state: &Mutex<State>, request: PushRequest) -> Result<PushResponse, Status> {
    let result = match request.topic.as_str() {
        "a b" => return Err(invalid("topic", "contains ' '")),
        "late" => {
            let why = unavailable(reason::LEVEL_NOT_REACHED, "ORDERED was not reached");
            PushResult { error: Some(to_message(&why)), message_id: 0, ..result(0) }
        }
        topic => {
            state.lock().expect("not poisoned").pushed.extend(request.messages);
            PushResult { duplicate: topic == "again", ..result(6) }
        }
    };
    Ok(PushResponse { results: vec![result] })
}

fn router(state: &Arc<Mutex<State>>) -> Router {
    let [push, stream, pop, ack, release] = std::array::from_fn(|_| state.clone());
    Router::new()
        .unary(push_service::GET_RECEIPT, |_, _| async { Err(invalid("receipt", "is not a receipt")) })
        .unary(push_service::PUSH, move |_, request| {
            let response = pushed(&push, request);
            async move { response }
        })
        .streaming(push_service::PUSH_STREAM, move |_, requests, responses| {
            push_stream(stream.clone(), requests, responses)
        })
        .unary(pop_service::POP, move |_, request| {
            let mut state = pop.lock().expect("not poisoned");
            if request.consumer == "stuck" && !request.ack_tokens.is_empty() {
                return futures::future::Either::Left(std::future::pending());
            }
            let response = if request.consumer == "nobody" {
                Err(failed_precondition(reason::NOT_SUBSCRIBED, "call Subscribe first"))
            } else {
                let count = if state.pops < 5 { request.max_messages.min(2) } else { 0 };
                let deliveries = (0..count).map(|_| {
                    state.pops += 1;
                    delivery(state.pops)
                });
                Ok(PopResponse { deliveries: deliveries.collect(), ..PopResponse::default() })
            };
            state.acked.extend(request.ack_tokens);
            futures::future::Either::Right(async move { response })
        })
        .unary(pop_service::ACK, move |_, request| {
            let acked = ack.clone();
            async move {
                if request.consumer == "slow" {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                }
                acked.lock().expect("not poisoned").acked.extend(request.tokens);
                Ok(AckResponse {})
            }
        })
        .unary(pop_service::RELEASE, move |_, request| {
            release.lock().expect("not poisoned").released.extend(request.tokens);
            async { Ok(trunkline_wire::v1::ReleaseResponse {}) }
        })
        .streaming(pop_service::CONSUME, {
            let state = state.clone();
            move |_, requests, responses| consume(state.clone(), requests, responses)
        })
        .unary(pop_service::LIST_SUBSCRIPTIONS, |_, _| async { Ok(ListSubscriptionsResponse::default()) })
        .unary(pop_service::GET_SUBSCRIPTION, |_, _| async {
            Err::<GetSubscriptionResponse, _>(not_found("there is no subscription of nobody to a"))
        })
        .unary(topic_service::GET_TOPIC, |_, request| async move {
            match request.topic.as_str() {
                "a" => Ok(GetTopicResponse::default()),
                other => Err(not_found(format!("there is no topic {other}"))),
            }
        })
        .unary(topic_service::LIST_TOPICS, |_, _| async {
            let topic = |name: &str, topic_id| Topic {
                name: name.to_owned(),
                topic_id,
                options: Some(TopicOptions::default()),
            };
            Ok(ListTopicsResponse {
                topics: vec![topic("a", 7), topic("orders", 65_543)],
                ..Default::default()
            })
        })
}

/// A fake Consume stream that delivers one message per credit and confirms every ack.
async fn consume(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<ConsumeRequest>,
    responses: Responder<ConsumeResponse>,
) -> Result<(), Status> {
    let mut consumer = String::new();
    while let Some(request) = requests.next().await? {
        consumer = request.start.map_or(consumer, |start| start.consumer);
        if consumer == "nobody" || (consumer == "deleted" && !request.acks.is_empty()) {
            return Err(failed_precondition(reason::NOT_SUBSCRIBED, "call Subscribe first"));
        }
        let response = {
            let mut state = state.lock().expect("not poisoned");
            let deliveries = (0..request.credit_messages).map(|_| {
                state.pops += 1;
                delivery(state.pops)
            });
            let deliveries = deliveries.collect();
            state.acked.extend(request.acks.clone());
            ConsumeResponse { deliveries, acked: request.acks, ..ConsumeResponse::default() }
        };
        responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
    }
    Ok(())
}

fn delivery(id: u64) -> Delivery {
    let message = Message { payload: format!("m{id}").into(), ..Message::default() };
    let received = ReceivedMessage { message_id: id, message: Some(message), push_time: None, large: None };
    let token = vec![u8::try_from(id).expect("small")].into();
    Delivery { message: Some(received), attempt: 1, token, nacks: 0 }
}

async fn push_stream(
    state: Arc<Mutex<State>>,
    mut requests: Receiver<PushStreamRequest>,
    responses: Responder<PushStreamResponse>,
) -> Result<(), Status> {
    let mut index = 0;
    while let Some(request) = requests.next().await? {
        let mut results = Vec::new();
        for message in request.messages {
            let rejected = message.payload == "bad";
            let why = invalid("messages[0].payload", "is bad");
            let error = rejected.then(|| to_message(&why));
            let push_result =
                if rejected { PushResult { error, ..PushResult::default() } } else { result(index) };
            results.push(PushStreamResult { index, result: Some(push_result) });
            index += 1;
            state.lock().expect("not poisoned").pushed.push(message);
        }
        if responses.send(&PushStreamResponse { results }).await.is_err() {
            break;
        }
    }
    Ok(())
}
