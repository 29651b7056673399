//! Sends the messages of one subscription to its endpoint, and keeps the connections for reuse.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};
use trunkline_api::convert::duration;
use trunkline_api::v1;
use trunkline_api::webhook::WebhookUrl;
use trunkline_ports::webhooks::{Headers, HttpConnection, HttpRequest, HttpResponse, WebhookPorts};
use trunkline_rpc::fallback::connect_any;
use trunkline_rpc::{Caller, Reservation};
use trunkline_types::limits::{PAYLOAD_CHUNK_BYTES, RETRY_DELAY_MAX};
use trunkline_types::{MutexExt as _, PartitionedId, TopicName, hash64};
use trunkline_wire::internal::MessageAddress;

use super::request::{self, Attempt, Chunks};
use super::{WebhookSettings, Webhooks};
use crate::calls::amounts::received_bytes;
use crate::calls::egress::Cleared;
use crate::calls::owners::holder_names;
use crate::error::PopError;
use crate::positions::SubscriptionKey;
use crate::stores::payloads::Download;

/// The time after which an unused connection is closed. Many servers close theirs after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an attempt to connect runs before one at the host's next address starts.
const FALLBACK_AFTER: Duration = Duration::from_millis(500);
/// The memory of a request apart from its message: the buffers of HTTP and TLS.
const CONNECTION_BYTES: u64 = 64 << 10;
/// The memory of a request per byte of its message: the message, its encoding, and a temporary copy.
const COPIES: u64 = 4;
/// The maximum number of characters that a failure takes from an error of the transport.
const CAUSE_CHARS_MAX: usize = 200;

/// The reason why a request has not delivered its message. The text names no address and no part of the URL, because every
/// reader of the subscription's status and of its dead letters sees it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum Failure {
    /// Also has the delay of `Retry-After`, up to [`RETRY_DELAY_MAX`].
    #[error("HTTP status {0}")]
    Status(u16, Option<Duration>),
    #[error("no response within {}", duration::format(*.0))]
    Timeout(Duration),
    /// The text is the same if the name does not exist, so that a tenant cannot explore the operator's DNS.
    #[error("the host has no address that the server setting pop.webhook-allow allows")]
    NoAddress,
    #[error("the connection failed: {0}")]
    Connection(String),
    /// The endpoint is not at fault.
    #[error("the large payload cannot be read from any store: {0}")]
    Unreadable(String),
    /// The endpoint is not at fault, because it has had less than half of the timeout.
    #[error("the request timed out while the server waited for a store or for its turn to look up the host")]
    Delayed,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Connection(
            error.to_string().chars().filter(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect(),
        )
    }
}

impl Failure {
    /// Returns the `error.type` of the request's span.
    pub(crate) fn kind(&self) -> String {
        match self {
            Self::Status(status, _) => status.to_string(),
            Self::Timeout(_) | Self::Delayed => "DEADLINE_EXCEEDED".to_owned(),
            Self::NoAddress | Self::Connection(_) | Self::Unreadable(_) => "UNAVAILABLE".to_owned(),
        }
    }

    /// Returns the time for which the endpoint does not want the message again.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        if let Self::Status(_, delay) = self { *delay } else { None }
    }

    /// Returns whether the endpoint has asked for the message at a later time, because of its rate limit.
    pub(crate) fn is_rate_limited(&self) -> bool {
        matches!(self, Self::Status(429, Some(_)))
    }
}

/// The problems of one request that the server has caused, and not the endpoint.
#[derive(Default)]
struct ServerFaults {
    /// The reason why the download of a large payload has failed.
    download_error: Mutex<Option<String>>,
    /// The total of the finished waits, and the start of the current one.
    waits: Mutex<(Duration, Option<Instant>)>,
}

impl ServerFaults {
    /// Runs `wait`, and adds its duration to [`Self::delay`], even if it is cancelled.
    async fn wait_for<T>(&self, wait: impl Future<Output = T>) -> T {
        self.set_waiting(true);
        let output = wait.await;
        self.set_waiting(false);
        output
    }

    fn set_waiting(&self, is_waiting: bool) {
        let waits = (self.delay(), is_waiting.then(Instant::now));
        *self.waits.locked() = waits;
    }

    fn delay(&self) -> Duration {
        let (finished, since) = *self.waits.locked();
        finished + since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// The client of one subscription's endpoint.
pub(crate) struct Endpoint {
    webhooks: Arc<Webhooks>,
    ports: WebhookPorts,
    url: WebhookUrl,
    settings: WebhookSettings,
    topic: TopicName,
    key: SubscriptionKey,
    /// The owner of this subscription's reservations.
    share: u64,
    /// The connections without a request, oldest first.
    idle: Mutex<VecDeque<IdleConnection>>,
}

struct IdleConnection {
    connection: Box<dyn HttpConnection>,
    until: Instant,
    _counted: Reservation,
}

impl Endpoint {
    /// Fails if the destination is not allowed. `owner` is the caller that has set the webhook.
    pub(crate) fn new(
        webhooks: Arc<Webhooks>,
        settings: WebhookSettings,
        owner: &Caller,
        topic: TopicName,
        key: SubscriptionKey,
    ) -> Result<Self, PopError> {
        let (ports, url) = webhooks.check_destination(&settings.webhook)?;
        // Without authentication, each subscription has its own share.
        let own_share = || hash64(format!("{topic}/{}", key.consumer).as_bytes());
        let share = owner.principal_tag().map_or_else(own_share, u64::from);
        Ok(Self { webhooks, ports, url, settings, topic, key, share, idle: Mutex::default() })
    }

    /// Returns the memory that the request for `received` needs. A large payload is sent one chunk at a time.
    pub(crate) fn memory_bytes(received: &v1::ReceivedMessage) -> usize {
        let chunk_bytes = if received.large.is_some() { u64::from(PAYLOAD_CHUNK_BYTES) } else { 0 };
        let headers = received.message.as_ref().map_or(0, |message| size_of_val(message.headers.as_slice()));
        usize::try_from(CONNECTION_BYTES + headers as u64 + COPIES * (received_bytes(received) + chunk_bytes))
            .unwrap_or(usize::MAX)
    }

    /// Reserves memory for a request, unless the principal has used up its share.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        self.webhooks.memory.try_reserve(self.share, bytes)
    }

    /// Waits until [`Self::try_reserve`] succeeds.
    pub(crate) async fn reserve(&self, bytes: usize) -> Reservation {
        self.webhooks.memory.reserve(self.share, bytes).await
    }

    /// Sends one delivery of a message, and waits up to `limit` for a 2xx status.
    pub(crate) async fn post(
        &self,
        received: &Cleared<v1::ReceivedMessage>,
        attempt: Attempt,
        limit: Duration,
    ) -> Result<(), Failure> {
        let (started, faults) = (Instant::now(), Arc::<ServerFaults>::default());
        let result = match timeout(limit, self.exchange(received, attempt, &faults)).await {
            Ok(result) => result,
            Err(_) if faults.delay() > limit / 2 => Err(Failure::Delayed),
            Err(_) => Err(Failure::Timeout(limit)),
        };
        let download_error = faults.download_error.locked().take();
        let result = match (result, download_error) {
            (Err(Failure::Connection(_)), Some(cause)) => Err(Failure::Unreadable(cause)),
            (result, _) => result,
        };
        self.webhooks.metrics.record_request(&result, started.elapsed());
        result
    }

    /// Waits until the oldest unused connection has expired, and closes it. Pending if there is none. Cancel safe.
    pub(crate) async fn close_idle(&self) {
        let oldest = self.idle.locked().front().map(|oldest| oldest.until);
        let Some(until) = oldest else { return std::future::pending().await };
        sleep_until(until).await;
        self.idle.locked().retain(|idle| idle.until > until);
    }

    /// Sends one request.
    async fn exchange(
        &self,
        received: &v1::ReceivedMessage,
        attempt: Attempt,
        faults: &Arc<ServerFaults>,
    ) -> Result<(), Failure> {
        let newest = self.idle.locked().pop_back().map(|idle| idle.connection);
        if let Some(connection) = newest {
            let request = self.request(received, attempt, faults)?;
            // The endpoint may have closed the unused connection. That must not cost the message an attempt.
            if let Ok(response) = connection.post(request).await {
                return self.finish(response);
            }
        }
        let connection = self.connect(faults).await?;
        let request = self.request(received, attempt, faults)?;
        self.finish(connection.post(request).await?)
    }

    /// Keeps the connection of `response` if there is room for it, and checks the HTTP status.
    fn finish(&self, HttpResponse { status, retry_after, connection }: HttpResponse) -> Result<(), Failure> {
        if let Some(connection) = connection
            && let Some(counted) = self.webhooks.idle_connections.try_reserve(self.share, 1)
        {
            self.idle.locked().push_back(IdleConnection {
                connection,
                until: Instant::now() + IDLE_TIMEOUT,
                _counted: counted,
            });
        }
        match status {
            200..=299 => Ok(()),
            _ => Err(Failure::Status(status, retry_after.map(|delay| delay.min(RETRY_DELAY_MAX)))),
        }
    }

    /// Connects to the first allowed address of the host that accepts the connection. This is the only place that opens one.
    async fn connect(&self, faults: &ServerFaults) -> Result<Box<dyn HttpConnection>, Failure> {
        let mut allowed = Vec::new();
        for address in self.resolve(faults).await {
            allowed.extend(self.webhooks.destinations.admit(address, self.url.port));
        }
        let tls_host = self.url.has_tls.then(|| self.url.host.clone());
        let connect = |address: SocketAddr| self.ports.transport.connect(address, tls_host.clone());
        let connection = connect_any(allowed, FALLBACK_AFTER, connect).await;
        connection.map_err(|mut errors| errors.pop().map_or(Failure::NoAddress, Failure::from))
    }

    /// Returns the addresses of the host, or none if the lookup fails.
    async fn resolve(&self, faults: &ServerFaults) -> Vec<IpAddr> {
        if let Some(address) = self.url.address() {
            return vec![address];
        }
        let counted = faults.wait_for(self.webhooks.lookups.reserve(self.share, 1)).await;
        let (lookup, (sender, addresses)) =
            (self.ports.transport.resolve(self.url.host.clone()), oneshot::channel());
        // A lookup keeps its thread when its request times out, so a task counts it until it ends.
        self.webhooks.peers.ctx().process.spawn("webhook-lookup", async move {
            let found = lookup.await;
            drop(counted);
            // The request may have timed out.
            let _ = sender.send(found.unwrap_or_default());
        });
        addresses.await.unwrap_or_default()
    }

    fn request(
        &self,
        received: &v1::ReceivedMessage,
        attempt: Attempt,
        faults: &Arc<ServerFaults>,
    ) -> io::Result<HttpRequest> {
        let WebhookSettings { webhook, owner, has_dead_letter_policy } = &self.settings;
        let (topic, consumer) = (self.topic.as_str(), self.key.consumer.as_str());
        let is_raw = matches!(webhook.format(), v1::WebhookFormat::Unspecified | v1::WebhookFormat::Raw);
        let mut framing = if is_raw {
            request::raw_framing(received)
        } else {
            let number = has_dead_letter_policy.then_some(attempt.number);
            self.ports.pubsub.frame(webhook.format(), consumer, received, number)
        };
        let fields = request::fields(topic, self.key.topic, consumer, received, attempt);
        request::add_fields(&mut framing.headers, fields, is_raw);
        let audience = if webhook.audience.is_empty() { &webhook.url } else { &webhook.audience };
        // An editor must not obtain tokens in the name of the owner.
        let (owner, editor) = holder_names(owner);
        let principal = [editor.as_str(), owner.as_str()].into_iter().find(|name| !name.is_empty());
        // Any tenant can choose the audience. Only the subject shows which subscription has sent the request.
        let token = self.ports.transport.token(audience, &format!("{topic}/{consumer}"), principal)?;
        let own = Headers::from([
            ("host".to_owned(), self.url.authority.clone()),
            ("authorization".to_owned(), format!("Bearer {token}")),
            ("user-agent".to_owned(), "trunkline".to_owned()),
        ]);
        let payload = match received.large {
            Some(_) => self.download(received.partitioned_id(), faults.clone()),
            None => request::once(
                received.message.as_ref().map(|message| message.payload.clone()).unwrap_or_default(),
            ),
        };
        Ok(request::build(self.url.target.clone(), own, framing, received, payload))
    }

    fn download(&self, PartitionedId { partition, id }: PartitionedId, faults: Arc<ServerFaults>) -> Chunks {
        let topic =
            self.webhooks.peers.ctx().map().partition_layout().partition_id(self.key.topic, partition);
        let location = MessageAddress { topic_id: topic.0, message_id: id.0 };
        let download = Download::new(self.webhooks.peers.clone(), location);
        let chunks = stream::try_unfold((download, faults), |(mut download, faults)| async move {
            let next = faults.wait_for(download.next()).await;
            let next = next.map_err(|error| error.to_status().message().to_owned());
            *faults.download_error.locked() = next.as_ref().err().cloned();
            let chunk = next.map_err(io::Error::other)?;
            Ok::<_, io::Error>(chunk.map(|chunk| (chunk, (download, faults))))
        });
        chunks.boxed()
    }
}
