//! Fetching keys from an identity provider, which a local HTTP server plays.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use trunkline_tls::tokio_rustls::TlsAcceptor;

use super::*;
use crate::issue::{Authority, LEAF_TTL, Leaf, TokenKey, Validity};
use crate::provider_client::RESPONSE_BYTES_MAX;
use crate::{Addresses, Options, TokenError, TokenVerifier};

const DISCOVERY: &str = "/.well-known/openid-configuration";
const LOOKUP: NameLookup = NameLookup::LOOPBACK;

struct Server {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    url: String,
    /// The body of each path. Other paths get status 404, and so does a request for keys that does not accept their type.
    pages: Mutex<BTreeMap<&'static str, String>>,
    key_requests: AtomicUsize,
}

impl Server {
    async fn start(key: &TokenKey, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let discovery = json!({"issuer": url, "jwks_uri": format!("{url}/keys")}).to_string();
        let pages = Mutex::new([(DISCOVERY, discovery), ("/keys", key.jwks())].into());
        Self { listener, tls, url, pages, key_requests: AtomicUsize::new(0) }
    }

    fn set(&self, path: &'static str, body: impl ToString) {
        self.pages.lock().unwrap().insert(path, body.to_string());
    }

    fn options(&self) -> IssuerOptions {
        serde_json::from_value(json!({"name": "corp", "issuer": self.url, "audience": "pubsub"})).unwrap()
    }

    fn verifier(&self, issuer: IssuerOptions, cache: Option<&Path>) -> TokenVerifier {
        TokenVerifier::new(&Options { issuers: vec![issuer], ..Options::default() }, "test", cache).unwrap()
    }

    fn token(&self, key: &TokenKey) -> String {
        key.sign(&json!({"iss": self.url, "aud": "pubsub", "sub": "alice", "exp": u32::MAX})).unwrap()
    }

    /// Serves requests until `work` is done.
    async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            never = self.serve() => match never {},
            result = timeout(Duration::from_mins(1), work) => result.unwrap(),
        }
    }

    async fn serve(&self) -> Infallible {
        loop {
            let (socket, _) = self.listener.accept().await.unwrap();
            let _ = match &self.tls {
                Some(tls) => async { self.respond(tls.accept(socket).await?).await }.await,
                None => self.respond(socket).await,
            };
        }
    }

    async fn respond(&self, socket: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<()> {
        let (mut socket, mut head) = (BufReader::new(socket), String::new());
        while socket.read_line(&mut head).await? > "\r\n".len() {}
        let path = head.split(' ').nth(1).unwrap_or_default();
        self.key_requests.fetch_add(usize::from(path == "/keys"), Ordering::Relaxed);
        let page = self.pages.lock().unwrap().get(path).cloned();
        let page = page.filter(|_| path != "/keys" || head.contains("application/jwk-set+json"));
        let (status, body) = page.map_or(("404 Not Found", String::new()), |body| ("200 OK", body));
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        socket.write_all(response.as_bytes()).await?;
        socket.shutdown().await
    }
}

fn key_set() -> KeySet {
    KeySet::new("corp")
}

#[tokio::test]
async fn unknown_key_causes_one_early_fetch() {
    let (old, new) = (TokenKey::generate().unwrap(), TokenKey::generate().unwrap());
    let server = Server::start(&old, None).await;
    let verifier = server.verifier(server.options(), None);
    let accepted = async |key: &TokenKey| loop {
        match verifier.verify(&server.token(key)) {
            Ok(verified) => break verified,
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    };
    assert!(verifier.verify(&server.token(&old)).unwrap_err().is_transient());
    let rotate = async {
        let verified = accepted(&old).await;
        assert_eq!(verified.principal.name().as_str(), "corp:alice");
        for _ in 0..100 {
            assert!(matches!(verifier.verify(&server.token(&new)), Err(TokenError::KeysOutdated { .. })));
            tokio::task::yield_now().await;
        }
        server.set("/keys", new.jwks());
        accepted(&new).await;
        assert_eq!(verified.check(), Err(TokenError::KeyWithdrawn));
    };
    tokio::select! {
        () = verifier.clone().run(LOOKUP) => unreachable!(),
        () = server.during(rotate) => {}
    }
    assert_eq!(server.key_requests.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn only_a_later_successful_fetch_proves_a_token_invalid() {
    let server = Server::start(&TokenKey::generate().unwrap(), None).await;
    let (provider, keys) = (Provider { options: server.options(), cache: None }, key_set());
    let earlier = keys.start_fetch();
    assert!(!keys.request_fetch("first"));
    keys.complete_fetch(earlier);
    assert!(!keys.request_fetch("first"), "that fetch had started before the token arrived");

    assert!(server.during(provider.refresh(&keys, LOOKUP)).await);
    assert_eq!([keys.request_fetch("first"), keys.request_fetch("second")], [true, false]);
    server.set("/keys", "<html>");
    assert!(!server.during(provider.refresh(&keys, LOOKUP)).await);
    assert_eq!([keys.request_fetch("first"), keys.request_fetch("second")], [true, false]);
}

#[tokio::test]
async fn failed_fetch_keeps_the_keys() {
    let key = TokenKey::generate().unwrap();
    for (path, body, expected) in [
        ("/keys", "<html>", "is not a JWK set"),
        ("/keys", &" ".repeat(RESPONSE_BYTES_MAX + 1), "length limit"),
        (DISCOVERY, "{}", "the field issuer"),
        (DISCOVERY, r#"{"issuer": "URL"}"#, "has no jwks_uri"),
        (DISCOVERY, r#"{"issuer": "https://other", "jwks_uri": "URL/keys"}"#, "names the issuer"),
        (DISCOVERY, r#"{"issuer": "URL", "jwks_uri": "http://example.com/keys"}"#, "not HTTPS"),
        (DISCOVERY, r#"{"issuer": "URL", "jwks_uri": "URL/missing"}"#, "status 404"),
    ] {
        let server = Server::start(&key, None).await;
        let (provider, keys) = (Provider { options: server.options(), cache: None }, key_set());
        assert!(server.during(provider.refresh(&keys, LOOKUP)).await);
        server.set(path, body.replace("URL", &server.url));
        let error = server.during(provider.fetch(LOOKUP)).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert!(!server.during(provider.refresh(&keys, LOOKUP)).await);
        assert_eq!((keys.keys().unwrap().len(), keys.refresh_failures()), (1, 1));
    }
}

#[tokio::test]
async fn host_name_is_resolved_by_the_given_lookup() {
    let server = Server::start(&TokenKey::generate().unwrap(), None).await;
    let jwks_url = Some(format!("{}/keys", server.url.replace("127.0.0.1", "localhost")));
    let provider = Provider { options: IssuerOptions { jwks_url, ..server.options() }, cache: None };
    assert_eq!(server.during(provider.fetch(LOOKUP)).await.unwrap().len(), 1);

    fn fail(host: String) -> Addresses {
        Box::pin(std::future::ready(Err(std::io::Error::other(host + " is unknown"))))
    }
    let error = server.during(provider.fetch(NameLookup(fail))).await.unwrap_err();
    assert!(error.contains("localhost is unknown"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn silent_provider_times_out() {
    let server = Server::start(&TokenKey::generate().unwrap(), None).await;
    let provider = Provider { options: server.options(), cache: None };
    assert_eq!(timeout(2 * FETCH_TIMEOUT, provider.refresh(&key_set(), LOOKUP)).await, Ok(false));
}

#[tokio::test]
async fn restart_uses_the_cached_keys_of_the_same_source() {
    let (key, cache) = (TokenKey::generate().unwrap(), TempDir::new().unwrap());
    let server = Server::start(&key, None).await;
    server.set(DISCOVERY, "");
    let options = IssuerOptions { jwks_url: Some(format!("{}/keys", server.url)), ..server.options() };
    let Ok(KeySource::Provider(provider)) = KeySource::open(&options, Some(cache.path()), &key_set()) else {
        panic!()
    };
    assert!(server.during(provider.refresh(&key_set(), LOOKUP)).await);

    let verify = |options| server.verifier(options, Some(cache.path())).verify(&server.token(&key));
    verify(options).unwrap();
    assert!(verify(server.options()).unwrap_err().is_transient());
}

#[tokio::test]
async fn https_provider_is_verified() {
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};

    let (ca, directory) = (Authority::generate("corp").unwrap(), TempDir::new().unwrap());
    let issued = ca.issue(&Leaf::Server { hosts: &[] }, Validity::starting_now(LEAF_TTL)).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap()];
    let config = rustls::ServerConfig::builder_with_provider(trunkline_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap());
    let server = Server::start(&TokenKey::generate().unwrap(), Some(Arc::new(config.unwrap()).into())).await;
    let file = directory.path().join("ca.pem");
    let provider =
        Provider { options: IssuerOptions { ca: Some(file.clone()), ..server.options() }, cache: None };

    fs::write(&file, Authority::generate("corp").unwrap().pem()).unwrap();
    assert!(server.during(provider.fetch(LOOKUP)).await.unwrap_err().contains("UnknownIssuer"));
    fs::write(&file, ca.pem()).unwrap();
    assert_eq!(server.during(provider.fetch(LOOKUP)).await.unwrap().len(), 1);
    server.set(DISCOVERY, json!({"issuer": server.url, "jwks_uri": "http://127.0.0.1/keys"}));
    assert!(server.during(provider.fetch(LOOKUP)).await.unwrap_err().contains("not HTTPS"));
}
