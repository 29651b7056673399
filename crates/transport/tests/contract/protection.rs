//! TLS, authentication and authorization of a listener.

use std::future::pending;

use base64::Engine as _;
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use trunkline_api::v1::{pop_service, topic_service};
use trunkline_auth::TokenVerifier;
use trunkline_auth::issue::{Directory, LEAF_TTL, Step, Validity};
use trunkline_channel::{Credentials, connect_tcp};
use trunkline_tls::{ClientTls, KeyPairFiles, NodeFiles, NodeTls, PeerCertificate};
use trunkline_transport::{Audience, AuditLog, Policies, Protection, Security};
use trunkline_types::access::{AccessPolicy, Revocation, Revocations};
use trunkline_types::{ClusterMap, Role};
use trunkline_wire::internal::{map_service, store_service};

use super::*;

const CLUSTER: &str = "test";
const PATIENCE: Duration = Duration::from_secs(20);
/// Responds with the caller's identity.
const DELETE_TOPIC: Unary<Frame, Answer> = Unary::new(topic_service::DELETE_TOPIC.path());
const RESOLVE: Unary<Frame, Answer> = Unary::new(store_service::RESOLVE.path());
const CHANGE_POLICY: Unary<Frame, Answer> = Unary::new(map_service::CHANGE_POLICY.path());
/// Never responds.
const POP: Unary<Frame, Answer> = Unary::new(pop_service::POP.path());
/// Sends responses without end.
const APPEND: Streaming<Frame, Answer> = Streaming::new(store_service::APPEND.path());
const CHECK: Unary<HealthCheckRequest, HealthCheckResponse> = Unary::new("/grpc.health.v1.Health/Check");
const WATCH: Streaming<HealthCheckRequest, HealthCheckResponse> =
    Streaming::new("/grpc.health.v1.Health/Watch");

/// The certificates and the token key of a cluster.
pub(super) struct Authority {
    files: tempfile::TempDir,
    certs: Directory,
}

struct Secured {
    authority: Authority,
    tls: NodeTls,
    peer: Peer,
    process: Process,
    plaintext_connections: Gauge,
    /// Receives an event when the handler of an `APPEND` stream has ended.
    ended: mpsc::Receiver<&'static str>,
    _listener: Listener,
}

fn node_tls(certs: &Directory, role: Role) -> NodeTls {
    let file = |name| certs.path().join(role.as_str()).join(name);
    let node = KeyPairFiles { cert: file("tls.crt"), key: file("tls.key") };
    NodeTls::load(NodeFiles { ca: file("ca.pem"), node, public: None }, CLUSTER, &[]).expect("valid files")
}

fn options() -> CallOptions {
    CallOptions::until(Instant::now() + PATIENCE)
}

fn router(ended: mpsc::Sender<&'static str>) -> Router {
    let identify = |context: CallContext, _: Frame| async move {
        assert!(context.caller.address.is_some());
        Ok(Answer { map: context.caller.authentication.to_string().into() })
    };
    let flood = move |_, _: Receiver<Frame>, responses: Responder<Answer>| {
        let signal = DropSignal(ended.clone());
        async move {
            let _signal = signal;
            while responses.send(&Answer { map: vec![0; 100_000].into() }).await.is_ok() {}
            Ok(())
        }
    };
    let router =
        Router::new().declare_unary(POP, limited(Limits::POLL), |_, _| pending()).streaming(APPEND, flood);
    [DELETE_TOPIC, RESOLVE, CHANGE_POLICY]
        .into_iter()
        .fold(router, |router, method| router.unary(method, identify))
}

impl Authority {
    pub(super) fn new() -> Self {
        let files = tempfile::tempdir().expect("a directory");
        let certs = Directory::init(files.path().join("certs"), CLUSTER, &["127.0.0.1".into()], LEAF_TTL);
        Self { files, certs: certs.expect("written") }
    }

    pub(super) fn protection(&self, audience: Audience, allows_plaintext: bool) -> Protection {
        let jwks_file = Some(self.certs.path().join("jwks.json"));
        let auth = trunkline_auth::Options { jwks_file, ..Default::default() };
        let security = Security {
            tls: node_tls(&self.certs, Role::MessageStore),
            tokens: TokenVerifier::new(&auth, CLUSTER, None).expect("valid keys"),
            audience,
            allows_plaintext,
            anonymous_metrics: false,
            trusts_forwarded_for: false,
            plaintext_connections: Gauge::default(),
        };
        Protection {
            audit: Some(AuditLog::default()),
            security: Some(Arc::new(security)),
            ..Protection::default()
        }
    }

    pub(super) fn token(&self, subject: &str, validity: Validity) -> String {
        self.certs.token_key().and_then(|key| key.token(CLUSTER, subject, validity)).expect("signed")
    }

    pub(super) async fn connect(
        &self,
        address: &str,
        is_tls: bool,
        certificate: Option<KeyPairFiles>,
    ) -> Box<dyn trunkline_channel::Socket> {
        let mut socket: Box<dyn trunkline_channel::Socket> =
            Box::new(connect_tcp(address).await.expect("open"));
        if is_tls {
            let client = ClientTls::load(Some(self.certs.path().join("ca.pem")), certificate).expect("valid");
            let mut config = (*client.connector().config()).clone();
            config.alpn_protocols.clear();
            let connector = trunkline_tls::tokio_rustls::TlsConnector::from(Arc::new(config));
            socket = Box::new(
                connector.connect("127.0.0.1".try_into().expect("a name"), socket).await.expect("TLS"),
            );
        }
        socket
    }
}

impl Secured {
    async fn start(audience: Audience, allows_plaintext: bool) -> Self {
        let (authority, process) = (Authority::new(), process());
        let page = |_: &str, _: &Authentication| {
            Some(Page { status: 200, content_type: "text/plain", body: "page".into() })
        };
        let kind = match audience {
            Audience::Nodes(_) => ListenerKind::Internal,
            Audience::Principals(_) => {
                ListenerKind::Clients(ClientLimits::new(ClientOptions { polls_max: 4, ..Default::default() }))
            }
            Audience::Administrators(_) => ListenerKind::Admin(Pages::new(page)),
        };
        let protection = authority.protection(audience, allows_plaintext);
        let Security { tls, plaintext_connections, .. } =
            protection.security.as_deref().expect("set").clone();
        let bound = BoundSocket::bind("127.0.0.1:0").await.expect("a free port");
        let peer = Peer::new(bound.address().expect("bound").to_string().as_str(), TrafficClass::Calls);
        let (routes, (sender, ended)) = (Routes::default(), mpsc::channel(8));
        routes.replace(router(sender));
        let _listener =
            Listener::serve_protected(bound, kind, protection, routes, Arc::new(|| true), &process);
        Self { authority, tls, peer, process, plaintext_connections, ended, _listener }
    }

    async fn admin() -> Self {
        let map = watch::channel(Arc::new(ClusterMap { version: 1, ..ClusterMap::default() })).1;
        Self::start(Audience::Administrators(map), false).await
    }

    fn anonymous(&self) -> Credentials {
        Credentials::default().ca(self.authority.certs.path().join("ca.pem"))
    }

    fn principal(&self, subject: &str, ttl: Duration) -> Network {
        self.client(&self.anonymous().token(self.authority.token(subject, Validity::starting_now(ttl))))
    }

    fn client(&self, credentials: &Credentials) -> Network {
        Network::new(GrpcTransport::new(self.process.clone()).with_credentials(credentials).expect("valid"))
    }

    fn node(&self, tls: NodeTls) -> Network {
        Network::new(GrpcTransport::new(self.process.clone()).with_node_tls(tls, |_, _| true))
    }

    /// Returns the caller as the handler has seen it, or the code of the error.
    async fn call(&self, network: &Network, method: Unary<Frame, Answer>) -> Result<String, Code> {
        let response = network.call(&self.peer, method, &Frame::default(), options()).await;
        response.map(|answer| String::from_utf8_lossy(&answer.map).into()).map_err(|error| error.code())
    }

    /// Returns the response to an HTTP/1.1 request for `path`.
    async fn get(&self, is_tls: bool, path: &str, authorization: &str) -> String {
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{authorization}\r\n");
        self.http1(is_tls, None, &request).await
    }

    /// Returns the response to an HTTP/1.1 `request` that closes its connection.
    async fn http1(&self, is_tls: bool, certificate: Option<KeyPairFiles>, request: &str) -> String {
        let mut socket = self.authority.connect(&self.peer.address, is_tls, certificate).await;
        socket.write_all(request.as_bytes()).await.expect("sent");
        let mut response = Vec::new();
        let _ = socket.read_to_end(&mut response).await;
        String::from_utf8_lossy(&response).into()
    }
}

#[tokio::test]
async fn client_listener_accepts_only_principals() {
    let server = Secured::start(Audience::Principals(Policies::default()), false).await;
    let out = server.authority.files.path().join("bob");
    server.authority.certs.create_client(&"bob".parse().unwrap(), LEAF_TTL, &out).unwrap();
    let bob = server.anonymous().client_certificate(out.join("tls.crt"), out.join("tls.key"));
    let expired = server.authority.token("alice", Validity::expired());
    for (network, expected) in [
        (server.principal("alice", LEAF_TTL), Ok("alice".to_owned())),
        (server.client(&bob), Ok("bob".to_owned())),
        (server.client(&bob.clone().token(expired)), Err(Code::Unauthenticated)),
        (server.client(&server.anonymous()), Err(Code::Unauthenticated)),
        (server.client(&Credentials::default()), Err(Code::Unauthenticated)),
        (server.node(node_tls(&server.authority.certs, Role::Push)), Err(Code::PermissionDenied)),
    ] {
        assert_eq!(server.call(&network, DELETE_TOPIC).await, expected);
        let unknown = expected.err().unwrap_or(Code::Unimplemented);
        assert_eq!(server.call(&network, MISSING).await, Err(unknown));
        network.call(&server.peer, CHECK, &HealthCheckRequest::default(), options()).await.unwrap();
    }
    assert!(server.get(false, "/", "").await.starts_with("HTTP/1.1 400"));
}

#[tokio::test]
async fn admin_listener_needs_an_administrator_except_for_monitoring() {
    let server = Secured::admin().await;
    assert!(server.call(&server.principal("admin", LEAF_TTL), DELETE_TOPIC).await.is_ok());
    assert_eq!(
        server.call(&server.principal("alice", LEAF_TTL), DELETE_TOPIC).await,
        Err(Code::PermissionDenied)
    );
    let token = server.authority.token("alice", Validity::starting_now(LEAF_TTL));
    let bearer = format!("authorization: Bearer {token}\r\n");
    let basic = format!(
        "authorization: Basic {}\r\n",
        base64::prelude::BASE64_STANDARD.encode(format!("any:{token}"))
    );
    for (is_tls, path, authorization, expected) in [
        (false, "/health", "", 200),
        (false, "/metrics", &*bearer, 400),
        (true, "/metrics", "", 401),
        (true, "/metrics", &*bearer, 200),
        (true, "/metrics", &*basic, 200),
        (true, "/other", &*bearer, 403),
    ] {
        let response = server.get(is_tls, path, authorization).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {expected}")), "{path}: {response}");
        assert_eq!(response.contains("www-authenticate: Basic"), expected == 401);
    }
}

#[tokio::test]
async fn certificate_does_not_authenticate_cross_site_requests() {
    let server = Secured::admin().await;
    let out = server.authority.files.path().join("admin");
    server.authority.certs.create_client(&"admin".parse().unwrap(), LEAF_TTL, &out).unwrap();
    let certificate = KeyPairFiles { cert: out.join("tls.crt"), key: out.join("tls.key") };
    for (content_type, expected) in [("application/grpc", "admin"), ("text/plain", "grpc-status: 16")] {
        let request = format!(
            "POST {} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-type: {content_type}\r\n\
             content-length: 5\r\n\r\n\0\0\0\0\0",
            DELETE_TOPIC.path()
        );
        let response = server.http1(true, Some(certificate.clone()), &request).await;
        assert!(response.contains(expected), "{content_type}: {response}");
    }
}

#[tokio::test]
async fn migration_allows_and_counts_plaintext_callers() {
    let server = Secured::start(Audience::Principals(Policies::default()), true).await;
    let plaintext = server.client(&Credentials::default());
    plaintext.call(&server.peer, CHECK, &HealthCheckRequest::default(), options()).await.unwrap();
    assert_eq!(server.plaintext_connections.get(), 0);
    assert!(server.call(&plaintext, DELETE_TOPIC).await.is_ok());
    assert_eq!(
        server.call(&server.client(&server.anonymous()), DELETE_TOPIC).await,
        Err(Code::Unauthenticated)
    );
    assert_eq!(server.plaintext_connections.get(), 1);
    drop(plaintext);
    let closed = async {
        while server.plaintext_connections.get() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, closed).await.unwrap();
}

#[tokio::test]
async fn calls_end_when_the_token_expires_even_if_the_client_does_not_read() {
    let mut server = Secured::start(Audience::Principals(Policies::default()), false).await;
    let network = server.principal("alice", Duration::from_secs(3));
    let _unread = network.open(&server.peer, APPEND, CallOptions::default()).await.unwrap();
    let error = network.call(&server.peer, POP, &Frame::default(), options()).await.unwrap_err();
    assert_eq!((error.code(), status::is_not_stored(&error)), (Code::Unauthenticated, false), "{error:?}");
    timeout(PATIENCE, server.ended.recv()).await.unwrap();
}

#[tokio::test]
async fn node_connects_again_after_its_ca_is_withdrawn() {
    let mut server = Secured::start(Audience::Nodes(Role::MessageStore), false).await;
    let push_tls = node_tls(&server.authority.certs, Role::Push);
    let push = server.node(push_tls.clone());
    let _stream = push.open(&server.peer, APPEND, CallOptions::default()).await.unwrap();
    assert!(server.call(&push, RESOLVE).await.is_ok());
    for step in [Step::Start, Step::Switch, Step::Finish] {
        server.authority.certs.rotate_ca(step, LEAF_TTL).unwrap();
    }
    assert!(server.tls.reload());
    timeout(PATIENCE, server.ended.recv()).await.unwrap();
    assert!(server.call(&push, RESOLVE).await.is_err(), "the old certificate is rejected");
    assert!(push_tls.reload());
    let reconnected = async {
        while server.call(&push, RESOLVE).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, reconnected).await.unwrap();
}

#[tokio::test]
async fn revoked_node_can_neither_call_nor_serve() {
    let mut server = Secured::start(Audience::Nodes(Role::MessageStore), false).await;
    let revoking = |tls: &NodeTls| {
        let id = PeerCertificate::parse(&tls.sign(b"").unwrap().chain).unwrap().id;
        let revocations = Revocations::from_iter([Revocation::Credential(id)]);
        AccessPolicy { version: 1, revocations, ..AccessPolicy::default() }
    };
    let stolen = node_tls(&server.authority.certs, Role::Push);
    server.authority.certs.renew(&[], LEAF_TTL).unwrap();
    let renewed = node_tls(&server.authority.certs, Role::Push);
    let (thief, other) = (server.node(stolen.clone()), server.node(renewed.clone()));
    let _stream = thief.open(&server.peer, APPEND, CallOptions::default()).await.unwrap();
    assert!(server.call(&thief, RESOLVE).await.is_ok());
    server.tls.apply_policy(&revoking(&stolen));
    timeout(PATIENCE, server.ended.recv()).await.unwrap();
    assert!(server.call(&server.node(stolen), RESOLVE).await.is_err());
    assert!(server.call(&other, RESOLVE).await.is_ok());

    renewed.apply_policy(&revoking(&server.tls));
    let error =
        server.node(renewed).call(&server.peer, RESOLVE, &Frame::default(), options()).await.unwrap_err();
    assert!(error.message().contains("has been revoked"), "{error:?}");
    let closed = async {
        while server.call(&other, RESOLVE).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, closed).await.unwrap();
}

#[tokio::test]
async fn anonymous_watches_are_limited_separately_from_polls() {
    let server = Secured::start(Audience::Principals(Policies::default()), false).await;
    let (anonymous, mut watches) = (server.client(&server.anonymous()), Vec::new());
    let error = loop {
        let (requests, mut responses) = anonymous.open(&server.peer, WATCH, options()).await.unwrap();
        let _ = requests.send(&HealthCheckRequest::default()).await;
        drop(requests);
        match responses.next().await {
            Ok(_) => watches.push(responses),
            Err(error) => break error,
        }
        assert!(watches.len() < 200);
    };
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(watches.len() > 4, "the limit of the polls is 4");
    let other = server.client(&server.anonymous());
    other.call(&server.peer, CHECK, &HealthCheckRequest::default(), options()).await.unwrap();
}
