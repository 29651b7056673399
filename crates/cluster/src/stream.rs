//! Long-lived streams between two nodes: appends, reads, replication, voter sessions, forwarded reports and Raft.
//!
//! All of them follow the same rules:
//!
//! 1. The client opens the stream and sends a hello. The server's first response must arrive within
//!    [`CONNECT_TIMEOUT`]. See [`Dialer::connect`] and [`accept`].
//! 2. A side that has sent nothing for [`HEARTBEAT_INTERVAL`] sends a heartbeat. See [`Outbound`].
//! 3. A side that has waited for the [`failure_timeout`] without receiving anything ends the stream. See [`Inbound`].
//!    If it has stalled itself, it waits a little longer. See [`PeerTimer`].
//! 4. The client reconnects with backoff. Only a stream that was stable resets the backoff, because a broken peer may
//!    fail right after each handshake. See [`Dialer::back_off`].
//!
//! A stream between voters that carries nothing is on *standby*. Its client sends a heartbeat only once per
//! [`STANDBY_INTERVAL`], its server only responds, and both sides use the [`standby_timeout`].
//!
//! The owner of a stream writes the loop, because only it knows what happens to the work that was in flight:
//!
//! ```text
//! let mut dialer = Dialer::new(&ctx, backoff);
//! loop {
//!     if let Ok((outbound, inbound, hello)) = dialer.connect(&peer, METHOD, &hello).await {
//!         exchange(outbound, inbound).await;
//!     }
//!     reject_during(&mut queue, dialer.back_off(), reject).await;
//! }
//! ```

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use trunkline_api::method::Streaming;
use trunkline_api::status::{self, reason};
use trunkline_api::{Message, Status};
use trunkline_ports::NodeContext;
use trunkline_rpc::peer_timer::{PeerTimer, peer_timeout};
use trunkline_rpc::process::{align_timer, failure_timeout};
use trunkline_rpc::{Backoff, CallOptions, Peer, Receiver, Responder, Sender, StreamClosed};
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL, STANDBY_INTERVAL, SUSPECT_AFTER};
use trunkline_types::{Incarnation, NodeId};
use trunkline_wire::internal::Envelope;

/// The reason why a stream has ended or could not be opened.
#[derive(Clone, Debug, Error)]
pub enum StreamError {
    /// The peer has closed the stream without an error.
    #[error("the peer has closed the stream")]
    Closed,
    /// The peer has stopped sending or reading. Reconnecting to it would probably cost a second timeout.
    #[error("the peer did not respond in time")]
    Unresponsive,
    /// The hello is missing, or it names another node than the one that was dialed.
    #[error("a different node is listening at the peer's address")]
    WrongNode,
    /// The peer, the transport or the stream's owner has reported an error.
    #[error(transparent)]
    Failed(#[from] Status),
}

impl StreamError {
    /// Converts the reason why a stream ended to the result of its gRPC handler. A regular close by the peer
    /// becomes `Ok`.
    ///
    /// # Errors
    /// Every variant but [`StreamError::Closed`], as a status.
    pub fn into_response(self) -> Result<(), Status> {
        match self {
            Self::Closed => Ok(()),
            error => Err(error.into()),
        }
    }
}

impl From<StreamClosed> for StreamError {
    fn from(_: StreamClosed) -> Self {
        Self::Closed
    }
}

impl From<StreamError> for Status {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Failed(status) => status,
            error => status::unavailable(reason::UNREACHABLE, error.to_string()),
        }
    }
}

/// Opens a long-lived stream to another node, and reopens it with backoff after each failure. The caller runs the
/// reconnection loop.
#[derive(Debug)]
pub struct Dialer {
    ctx: NodeContext,
    backoff: Backoff,
    /// When the current stream was established. `None` between streams.
    connected_at: Option<Instant>,
}

impl Dialer {
    /// Creates a dialer that waits for `backoff` between attempts. Does not connect.
    pub fn new(ctx: &NodeContext, backoff: Backoff) -> Self {
        Self { ctx: ctx.clone(), backoff, connected_at: None }
    }

    /// Opens a stream to `peer`, sends the handshake message `hello`, and waits for the response. Returns the
    /// sending half, the receiving half and that first response.
    ///
    /// # Errors
    /// [`StreamError::Unresponsive`] after [`CONNECT_TIMEOUT`], or the reason why the peer has ended the stream.
    pub async fn connect<Q: Message, A: Message + Default + 'static>(
        &mut self,
        peer: &Peer,
        method: Streaming<Q, A>,
        hello: &Q,
    ) -> Result<(Outbound<Q>, Inbound<A>, A), StreamError> {
        let handshake = async {
            let (sender, receiver) = self.ctx.network.open(peer, method, CallOptions::default()).await?;
            // If the peer has rejected the stream, the receiver has the more specific error.
            let _ = sender.send(hello).await;
            first_message(sender, receiver).await
        };
        let stream = within_connect_timeout(handshake).await?;
        self.connected_at = Some(Instant::now());
        Ok(stream)
    }

    /// Opens a stream whose protocol has no handshake.
    ///
    /// # Errors
    /// [`StreamError::Unresponsive`] after [`CONNECT_TIMEOUT`], or the transport's error.
    pub async fn open<Q: Message, A: Message + Default + 'static>(
        &mut self,
        peer: &Peer,
        method: Streaming<Q, A>,
    ) -> Result<(Outbound<Q>, Inbound<A>), StreamError> {
        let opening = async { Ok(self.ctx.network.open(peer, method, CallOptions::default()).await?) };
        let (sender, receiver) = within_connect_timeout(opening).await?;
        self.connected_at = Some(Instant::now());
        Ok((Outbound::new(sender), Inbound::new(receiver)))
    }

    /// Records that the current stream, if any, has ended.
    ///
    /// Returns `true` if the stream was stable, which means that it lasted for at least a second. The reconnection
    /// backoff is then reset.
    pub fn disconnected(&mut self) -> bool {
        self.connected_at.take().is_some_and(|since| self.backoff.reset_if_stable(since.elapsed()))
    }

    /// Records that the current stream, if any, has ended, and returns a timer to await before reconnecting.
    pub fn back_off(&mut self) -> Sleep {
        self.disconnected();
        sleep(self.backoff.next(&self.ctx.process))
    }
}

/// Accepts a stream that another node opened with [`Dialer::connect`], and waits for its handshake message. Returns
/// the sending half, the receiving half and that message, which the caller must check and respond to.
///
/// # Errors
/// [`StreamError::Unresponsive`] after [`CONNECT_TIMEOUT`], or the reason why the client has ended the stream.
pub async fn accept<Q: Message + Default, A: Message>(
    requests: Receiver<Q>,
    responses: Responder<A>,
) -> Result<(Outbound<A>, Inbound<Q>, Q), StreamError> {
    within_connect_timeout(first_message(responses.into_sender(), requests)).await
}

async fn first_message<Out: Message, In: Message + Default>(
    sender: Sender<Out>,
    mut receiver: Receiver<In>,
) -> Result<(Outbound<Out>, Inbound<In>, In), StreamError> {
    let first = receiver.next().await?.ok_or(StreamError::Closed)?;
    let inbound = Inbound { received_at: Some(Instant::now()), ..Inbound::new(receiver) };
    Ok((Outbound::new(sender), inbound, first))
}

async fn within_connect_timeout<T>(
    step: impl Future<Output = Result<T, StreamError>>,
) -> Result<T, StreamError> {
    peer_timeout(CONNECT_TIMEOUT, step).await.unwrap_or(Err(StreamError::Unresponsive))
}

/// Checks that a stream's handshake comes from `node`. `hello` is the header of the handshake message. Returns the
/// node's incarnation, which changes each time that the node restarts.
///
/// The address alone does not identify a node, because its replacement may have the same address and an empty disk.
/// Mistaking one for the other would count copies of records that no longer exist (invariants I1 and I2).
///
/// # Errors
/// [`StreamError::WrongNode`].
pub fn expect_node(hello: Option<&Envelope>, node: NodeId) -> Result<Incarnation, StreamError> {
    hello.filter(|hello| hello.node == node.0).map(Envelope::incarnation).ok_or(StreamError::WrongNode)
}

/// Runs `work` and returns its result. Until then, passes every item that arrives in `queue` to `reject`.
///
/// Use it while a stream is reconnecting, so that queued requests fail at once and their callers can try another
/// node.
pub async fn reject_during<T, R>(
    queue: &mut mpsc::Receiver<T>,
    work: impl Future<Output = R>,
    mut reject: impl FnMut(T),
) -> R {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            Some(item) = queue.recv() => reject(item),
            done = &mut work => return done,
        }
    }
}

/// Returns how long a stream on standby may receive nothing before it is ended.
pub fn standby_timeout() -> Duration {
    STANDBY_INTERVAL + failure_timeout()
}

/// The receiving half of a peer stream. It detects a peer that has stopped sending.
#[derive(Debug)]
pub struct Inbound<T> {
    receiver: Receiver<T>,
    received_at: Option<Instant>,
    /// When the owner began to wait for the next message. Time that the owner spends on a message does not count against
    /// the peer.
    waiting_since: Option<Instant>,
    timer: PeerTimer,
}

impl<T: Message + Default> Inbound<T> {
    /// Wraps the receiving half of an open stream.
    pub fn new(receiver: Receiver<T>) -> Self {
        let timer = PeerTimer::new(Instant::now() + failure_timeout());
        Self { receiver, received_at: None, waiting_since: None, timer }
    }

    /// Waits for the next message. Cancel safe: a cancelled call does not restart the timeout.
    ///
    /// # Errors
    /// - [`StreamError::Closed`] at the end of the stream.
    /// - [`StreamError::Unresponsive`] if nothing arrives within the [`failure_timeout`].
    /// - [`StreamError::Unresponsive`] also if the stream fails after a silence of at least [`SUSPECT_AFTER`]. In
    ///   that case the transport's keepalive has noticed the silent peer first.
    /// - [`StreamError::Failed`] with any other final status.
    pub async fn next(&mut self) -> Result<T, StreamError> {
        self.next_until(|since| since + failure_timeout()).await
    }

    /// Waits for the next message like [`Inbound::next`], but lets the caller choose when the wait times out.
    ///
    /// `deadline` is called with the time at which the wait began, and returns the time at which it times out. It
    /// is called again at least once per [`failure_timeout`], so the caller can extend or shorten a wait in
    /// progress.
    ///
    /// # Errors
    /// The same as [`Inbound::next`].
    pub async fn next_until(&mut self, deadline: impl Fn(Instant) -> Instant) -> Result<T, StreamError> {
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let timer = &mut self.timer;
        let expired = poll_fn(move |context| timer.poll_expired(context, || deadline(since)));
        let received = tokio::select! {
            biased;
            received = self.receiver.next() => received,
            () = expired => return Err(StreamError::Unresponsive),
        };
        match received {
            Ok(Some(message)) => {
                (self.received_at, self.waiting_since) = (Some(Instant::now()), None);
                self.timer.restart();
                Ok(message)
            }
            Ok(None) => Err(StreamError::Closed),
            Err(_) if since.elapsed() >= SUSPECT_AFTER => Err(StreamError::Unresponsive),
            Err(status) => Err(StreamError::Failed(status)),
        }
    }

    /// Returns whether a message has arrived within the last [`SUSPECT_AFTER`].
    pub fn is_responsive(&self) -> bool {
        self.received_at.is_some_and(|at| at.elapsed() < SUSPECT_AFTER)
    }
}

/// The sending half of a peer stream. It tracks when a heartbeat is due.
#[derive(Debug)]
pub struct Outbound<T> {
    sender: Sender<T>,
    sent_at: Instant,
}

impl<T: Message> From<Responder<T>> for Outbound<T> {
    fn from(responder: Responder<T>) -> Self {
        Self::new(responder.into_sender())
    }
}

impl<T: Message> Outbound<T> {
    fn new(sender: Sender<T>) -> Self {
        Self { sender, sent_at: Instant::now() }
    }

    /// Waits without a timeout until the next [`Outbound::send`] will not block. Cancel safe. Use it where the peer
    /// applies backpressure by not reading.
    ///
    /// # Errors
    /// [`StreamError::Closed`].
    pub async fn ready(&self) -> Result<(), StreamError> {
        Ok(self.sender.ready().await?)
    }

    /// Queues a message, waiting while the buffer is full.
    ///
    /// # Errors
    /// [`StreamError::Closed`], or [`StreamError::Unresponsive`] if the buffer stays full for the [`failure_timeout`].
    pub async fn send(&mut self, message: &T) -> Result<(), StreamError> {
        peer_timeout(failure_timeout(), self.sender.send(message))
            .await
            .ok_or(StreamError::Unresponsive)??;
        self.sent_at = Instant::now();
        Ok(())
    }

    /// Like [`Outbound::send`], but without encoding for a peer in the same process. See [`Sender::send_owned`].
    ///
    /// # Errors
    /// The same as [`Outbound::send`].
    pub async fn send_owned(&mut self, message: T) -> Result<(), StreamError>
    where
        T: 'static,
    {
        peer_timeout(failure_timeout(), self.sender.send_owned(message))
            .await
            .ok_or(StreamError::Unresponsive)??;
        self.sent_at = Instant::now();
        Ok(())
    }

    /// Returns a timer that fires at most [`HEARTBEAT_INTERVAL`] after the last message was sent. The timers of all
    /// streams of a process are aligned, so that they share wake-ups.
    pub fn heartbeat_due(&self) -> Sleep {
        sleep_until(align_timer(self.sent_at + HEARTBEAT_INTERVAL))
    }

    /// Sends every item of `messages` until that stream ends. Whenever nothing has been sent for
    /// [`HEARTBEAT_INTERVAL`], sends the message that `heartbeat` returns.
    ///
    /// # Errors
    /// The same as [`Outbound::send`].
    pub async fn send_all(
        &mut self,
        messages: impl Stream<Item = T>,
        heartbeat: impl Fn() -> T,
    ) -> Result<(), StreamError>
    where
        T: 'static,
    {
        let mut messages = pin!(messages);
        loop {
            let message = tokio::select! {
                biased;
                message = messages.next() => message,
                () = self.heartbeat_due() => Some(heartbeat()),
            };
            let Some(message) = message else { return Ok(()) };
            self.send_owned(message).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::{advance, timeout};
    use trunkline_rpc::{Router, TrafficClass};
    use trunkline_testkit::fixture::node;
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::Role;
    use trunkline_wire::internal::store_service::APPEND;
    use trunkline_wire::internal::{AppendRequest, AppendResponse};

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns both halves of an in-memory stream with a buffer of one message.
    fn pipe() -> (Outbound<u64>, Inbound<u64>) {
        let (sender, mut receiver) = mpsc::channel(1);
        let messages = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        (Outbound::new(Sender::new(sender)), Inbound::new(Receiver::new(messages.map(Ok).boxed())))
    }

    /// A dialer and a server that responds to the hello after `delay`, and closes the stream `lifetime` later.
    struct Pair {
        dialer: Dialer,
        peer: Peer,
        server: NodeId,
        _nodes: [SimulatedNode; 2],
    }

    impl Pair {
        fn start(delay: Duration, lifetime: Duration) -> Self {
            let map = MapBuilder::with_datacenters(&["nyc"]).build();
            let network = SimulatedNetwork::new(&Random::new(7));
            network.apply_map(&map);
            let [client, server] = [Role::Push, Role::MessageStore].map(|role| node(role, &"nyc".into(), 1));
            let nodes = [&client, &server].map(|node| SimulatedNode::start(&network, &map, node, 1));
            let hello = Some(nodes[1].ctx.envelope());
            nodes[1].listen(Router::new().streaming(APPEND, move |_, requests, responses| async move {
                let (mut outbound, _inbound, _) = accept(requests, responses).await?;
                sleep(delay).await;
                outbound.send(&AppendResponse { hello, ..AppendResponse::default() }).await?;
                sleep(lifetime).await;
                Ok(())
            }));
            let dialer = Dialer::new(&nodes[0].ctx, Backoff::new(ms(100), ms(10_000)));
            let peer = Peer::new(server.address.as_str(), TrafficClass::Records);
            Self { dialer, peer, server: server.id, _nodes: nodes }
        }

        /// Runs one stream to its end, and returns the server's hello.
        async fn run_stream(&mut self) -> Result<AppendResponse, StreamError> {
            let request = AppendRequest::default();
            let (_outbound, mut inbound, hello) = self.dialer.connect(&self.peer, APPEND, &request).await?;
            assert!(inbound.is_responsive());
            assert!(matches!(inbound.next().await, Err(StreamError::Closed)));
            Ok(hello)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_identifies_the_peer() {
        let mut pair = Pair::start(ms(0), ms(0));
        let hello = pair.run_stream().await.unwrap().hello;
        assert!(expect_node(hello.as_ref(), pair.server).is_ok());
        assert!(matches!(
            expect_node(hello.as_ref(), NodeId(pair.server.0 + 1)),
            Err(StreamError::WrongNode)
        ));
        assert!(matches!(expect_node(None, pair.server), Err(StreamError::WrongNode)));
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_times_out() {
        let (mut pair, start) = (Pair::start(ms(60_000), ms(0)), Instant::now());
        assert!(matches!(pair.run_stream().await, Err(StreamError::Unresponsive)));
        assert_eq!(start.elapsed(), CONNECT_TIMEOUT);
        assert!(!pair.dialer.disconnected(), "a slow failure is not a stable stream");
    }

    #[tokio::test(start_paused = true)]
    async fn only_stable_streams_reset_the_backoff() {
        for (lifetime, fourth_pause) in [(ms(0), ms(400)..ms(800)), (ms(1_100), ms(50)..ms(100))] {
            let (mut pair, mut pause) = (Pair::start(ms(0), lifetime), ms(0));
            for _ in 0..4 {
                pair.run_stream().await.unwrap();
                pause = pair.dialer.back_off().deadline() - Instant::now();
            }
            assert!(fourth_pause.contains(&pause), "{pause:?} after streams of {lifetime:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_does_not_restart_the_idle_timeout() {
        let ((_outbound, mut inbound), start) = (pipe(), Instant::now());
        assert!(timeout(ms(1_500), inbound.next()).await.is_err());
        assert!(matches!(inbound.next().await, Err(StreamError::Unresponsive)));
        assert_eq!(start.elapsed(), failure_timeout());
    }

    #[tokio::test(start_paused = true)]
    async fn own_stall_does_not_end_the_stream() {
        let (mut outbound, mut inbound) = pipe();
        assert!(inbound.next().now_or_never().is_none());
        advance(ms(5_000)).await;
        assert!(timeout(ms(400), inbound.next()).await.is_err(), "it still waits");
        outbound.send(&1).await.unwrap();
        assert_eq!(inbound.next().await.unwrap(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn time_between_reads_is_not_idle_time() {
        let (mut outbound, mut inbound) = pipe();
        outbound.send(&1).await.unwrap();
        inbound.next().await.unwrap();
        sleep(ms(10_000)).await;
        assert!(!inbound.is_responsive());
        let start = Instant::now();
        assert!(inbound.next_until(|since| since + ms(5_000)).await.is_err());
        assert_eq!(start.elapsed(), ms(5_000));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_after_silence_means_unresponsive() {
        for (silence, is_unresponsive) in [(ms(10), false), (SUSPECT_AFTER, true)] {
            let failure = futures::stream::once(sleep(silence)).map(|()| Err(Status::unavailable("reset")));
            let error = Inbound::<u64>::new(Receiver::new(failure.boxed())).next().await.unwrap_err();
            assert_eq!(matches!(error, StreamError::Unresponsive), is_unresponsive, "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_keep_an_idle_stream_open() {
        let (mut outbound, mut inbound) = pipe();
        let messages = futures::stream::once(sleep(ms(3_200))).map(|()| 7);
        let send = async move { outbound.send_all(messages, || 0).await.unwrap() };
        let receive = async {
            let mut received = Vec::new();
            while let Ok(message) = inbound.next().await {
                received.push(message);
            }
            received
        };
        assert_eq!(tokio::join!(send, receive).1, [0, 0, 0, 0, 0, 0, 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn full_buffer_times_out_send_but_not_ready() {
        let (mut outbound, mut inbound) = pipe();
        outbound.send(&1).await.unwrap();
        assert!(matches!(outbound.send(&2).await, Err(StreamError::Unresponsive)));
        assert!(timeout(ms(60_000), outbound.ready()).await.is_err());
        inbound.next().await.unwrap();
        outbound.ready().await.unwrap();
    }
}
