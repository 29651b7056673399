//! Pop, Consume and Fetch with a client that does not read.

use futures::StreamExt as _;
use tokio::sync::mpsc;
use trunkline_api::Message as _;
use trunkline_rpc::{CallContext, Caller, Handler, RawMessage, Reservation, ResponseMeter};
use trunkline_wire::internal::pop_peer_service::FORWARD_ACK;

use super::*;

/// Records the size of each response, and reports a headroom that the test sets.
#[derive(Debug, Default)]
struct Meter(std::sync::Mutex<(Vec<usize>, usize)>);

impl ResponseMeter for Meter {
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        self.0.lock().unwrap().0.push(bytes);
        None
    }

    fn headroom(&self) -> usize {
        self.0.lock().unwrap().1
    }
}

impl Meter {
    /// Returns the sizes of the responses that were produced within the next seconds.
    async fn responses(&self) -> Vec<usize> {
        sleep(Duration::from_secs(3)).await;
        std::mem::take(&mut self.0.lock().unwrap().0)
    }
}

/// Calls the handler directly, with a transport queue of one response.
fn open(cluster: &TestCluster, path: &str, request: Vec<u8>) -> (Arc<Meter>, mpsc::Receiver<RawMessage>) {
    let pop = &cluster.pops["nyc"];
    let Some(Handler::Streaming(handler)) = pop.public().handler(path).cloned() else { panic!("{path}") };
    let (meter, (responder, responses)) = (Arc::new(Meter::default()), mpsc::channel(1));
    let deadline = Instant::now() + Duration::from_secs(600);
    let context =
        CallContext { deadline, trace: None, meter: Some(meter.clone()), caller: Caller::UNRESTRICTED };
    let requests = futures::stream::iter([Ok(request.into())]).chain(futures::stream::pending());
    let handled = handler(context, requests.boxed(), responder);
    pop.ctx.process.spawn("stream", async { handled.await.unwrap() });
    (meter, responses)
}

#[tokio::test(start_paused = true)]
async fn consume_waits_for_its_reader() {
    let cluster = TestCluster::subscribed().await;
    cluster.topics.push_keys("t", &vec!["k".repeat(1_000).as_str(); 2_000]).await;
    let start =
        Some(v1::ConsumeStart { topic: "t".to_owned(), consumer: "c".to_owned(), ..Default::default() });
    let request =
        v1::ConsumeRequest { start, credit_messages: 100_000, credit_bytes: 1 << 30, ..Default::default() };
    let (meter, mut responses) = open(&cluster, pop_service::CONSUME.path(), request.encode_to_vec());
    assert_eq!(meter.responses().await, [0; 0], "the connection has no headroom");
    meter.0.lock().unwrap().1 = usize::MAX;
    let [first] = meter.responses().await[..] else { panic!("one response waits for the client") };
    assert!((100_000..140_000).contains(&first), "{first}");
    responses.recv().await.unwrap();
    let [second] = meter.responses().await[..] else { panic!("one response waits for the client") };
    assert!(second > 3 * first, "{second}");
}

#[tokio::test(start_paused = true)]
async fn fetch_counts_its_read_ahead() {
    let cluster = TestCluster::new().await;
    cluster.topics.push_large("t", &[7; 20 * CHUNK_BYTES]).await;
    let request = v1::FetchRequest { topic: "t".to_owned(), message_id: 1, ..Default::default() };
    let (meter, mut responses) = open(&cluster, pop_service::FETCH.path(), request.encode_to_vec());
    responses.recv().await.unwrap();
    assert_eq!(meter.responses().await.len(), 5, "the description and four chunks");
    responses.recv().await.unwrap();
    assert_eq!(meter.responses().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn full_connection_releases_within_configured_timeout() {
    let cluster = TestCluster::subscribed().await;
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cluster.topics.push("t", 1).await;
    // The dispatcher needs longer for a release than the default failure timeout, but less than the configured one.
    let (nyc, sea) = (&cluster.pops["nyc"], &cluster.pops["sea"]);
    sea.process.set_failure_timeout(Duration::from_secs(5));
    let slow = |path: &'static str, handler| match handler {
        Handler::Unary(handler) if path == FORWARD_ACK.path() => {
            Handler::Unary(Arc::new(move |context, request| {
                let response = handler(context, request);
                Box::pin(async {
                    sleep(Duration::from_secs(3)).await;
                    response.await
                })
            }))
        }
        other => other,
    };
    nyc.replace_router(|router| router.map(slow));
    let Some(Handler::Unary(pop)) = sea.public().handler(pop_service::POP.path()).cloned() else {
        panic!("no Pop")
    };
    let deadline = Instant::now() + Duration::from_secs(10);
    let context = CallContext {
        deadline,
        trace: None,
        meter: Some(Arc::new(Meter::default())),
        caller: Caller::UNRESTRICTED,
    };
    let request = v1::PopRequest { client_id: "b".to_owned(), ..pop_request() };
    let error =
        pop(context, request.encode_to_vec().into()).await.expect_err("the connection has no headroom");
    assert_eq!(error.code(), Code::ResourceExhausted);
    let again = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!((ids(&again), again[0].attempt), (vec![1], 1), "the release does not count as an attempt");
}

#[tokio::test(start_paused = true)]
async fn pop_response_is_counted_before_the_handler_returns() {
    let cluster = TestCluster::subscribed().await;
    cluster.topics.push_keys("t", &["k"]).await;
    let Some(Handler::Unary(pop)) = cluster.pops["nyc"].public().handler(pop_service::POP.path()).cloned()
    else {
        panic!("no Pop")
    };
    let meter = Arc::new(Meter(std::sync::Mutex::new((Vec::new(), usize::MAX))));
    let deadline = Instant::now() + Duration::from_secs(10);
    let context =
        CallContext { deadline, trace: None, meter: Some(meter.clone()), caller: Caller::UNRESTRICTED };
    let request = pop_request();
    let response = pop(context, request.encode_to_vec().into()).await.unwrap();
    assert_eq!(meter.0.lock().unwrap().0, [response.len()]);
}
