//! Tests of reloading, identities and error messages, with generated certificates.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::CipherSuite;
use rustls::pki_types::CertificateDer;
use tempfile::{TempDir, tempdir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use trunkline_types::Role;
use trunkline_types::access::{AccessPolicy, Revocation, Revocations};

use super::*;

const PUSH_NODE: [&str; 4] =
    ["node.c.trunkline.internal", "push.c.trunkline.internal", "localhost", "127.0.0.1"];
const PUSH: [NodeRole; 1] = [NodeRole::Service(Role::Push)];

struct Ca(CertifiedIssuer<'static, KeyPair>);

struct Leaf {
    chain: [CertificateDer<'static>; 1],
    cert: String,
    key: String,
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, names: &[&str]) -> Leaf {
        self.issue_with(names, |_| ())
    }

    fn issue_expired(&self, names: &[&str]) -> Leaf {
        self.issue_with(names, |params| params.not_after = date_time_ymd(2020, 1, 31))
    }

    fn issue_with(&self, names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Leaf {
        let mut params =
            CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "alice");
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.0).unwrap();
        Leaf { chain: [cert.der().clone()], cert: cert.pem(), key: key.serialize_pem() }
    }

    /// Returns a directory with this CA and `leaf`.
    fn directory(&self, leaf: &Leaf) -> TempDir {
        let directory = tempdir().unwrap();
        for (name, text) in [("ca.pem", &self.0.pem()), ("tls.crt", &leaf.cert), ("tls.key", &leaf.key)] {
            fs::write(directory.path().join(name), text).unwrap();
        }
        directory
    }

    fn node(&self) -> NodeTls {
        load(self.directory(&self.issue(&PUSH_NODE)).path()).unwrap()
    }

    /// Returns a connector that trusts this CA. Unlike [`ClientTls`], it can present an expired certificate.
    fn connector(&self, identity: Option<&Leaf>) -> Connector {
        let file = |text: &str| File { path: "file".into(), bytes: text.into() };
        let pair = identity.map(|leaf| {
            let key = rustls::pki_types::pem::PemObject::from_pem_slice(leaf.key.as_bytes()).unwrap();
            let certified = rustls::sign::CertifiedKey::from_der(leaf.chain.to_vec(), key, &provider());
            pem::KeyPair { certified: certified.unwrap().into(), not_after: 0 }
        });
        Connector::new(pem::roots(&file(&self.0.pem())).unwrap().0, pair.as_ref())
    }
}

fn pair(directory: &Path) -> KeyPairFiles {
    KeyPairFiles { cert: directory.join("tls.crt"), key: directory.join("tls.key") }
}

fn load(directory: &Path) -> Result<NodeTls, FileError> {
    NodeTls::load(NodeFiles { ca: directory.join("ca.pem"), node: pair(directory), public: None }, "c", &PUSH)
}

/// Connects and reads one byte. Returns the server's certificate, or the explanations of the client and the server.
async fn handshake(
    connector: &Connector,
    host: &str,
    server: &NodeTls,
    kind: ServerKind,
) -> Result<CertificateDer<'static>, [String; 2]> {
    let (near, far) = duplex(1 << 16);
    let client = async {
        let mut stream = connector.connect(host, near).await?;
        stream.read_u8().await?;
        let session = stream.get_ref().1;
        assert_eq!(session.negotiated_cipher_suite().unwrap().suite(), CipherSuite::TLS13_AES_128_GCM_SHA256);
        assert_eq!((session.alpn_protocol(), session.tls13_tickets_received()), (Some(&b"h2"[..]), 0));
        Ok(session.peer_certificates().unwrap()[0].clone())
    };
    let server = async { accept(server.server_config(kind), ReadAhead::new(far)).await?.write_u8(7).await };
    match tokio::join!(client, server) {
        (Err(client), Err(server)) => Err([explain(&client).unwrap(), explain_accept(&server)]),
        (client, _) => Ok(client.unwrap()),
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}

#[test]
fn roles_need_exact_names() {
    let names = [
        "NODE.c.trunkline.internal",
        "pop.c.trunkline.internal",
        "operator.c.trunkline.internal",
        "*.c.trunkline.internal",
        "push.other.trunkline.internal",
        "x.message-id.c.trunkline.internal",
        "probe.c.trunkline.internal.example.com",
    ];
    let leaf = Ca::new("a").issue_with(&names, |params| params.not_after = date_time_ymd(2100, 1, 1));
    let node = NodeIdentity { cluster: "c".to_owned(), roles: vec![Role::Pop.into(), NodeRole::Operator] };
    let PeerCertificate { identity, id, not_after } = PeerCertificate::parse(&leaf.chain).unwrap();
    assert_eq!((identity, id.expires_at(), not_after), (Identity::Node(node), not_after, 4_102_444_800));
}

#[test]
fn certificate_id_does_not_depend_on_the_signature() {
    let ca = Ca::new("a");
    let id = |der: &[u8]| PeerCertificate::parse(&[CertificateDer::from(der)]).unwrap().id;
    let [mut der, twin] = [(); 2].map(|()| ca.issue(&[]).chain[0].to_vec());
    let original = id(&der);
    *der.last_mut().unwrap() ^= 1;
    assert_eq!(id(&der), original);
    assert_ne!(id(&twin), original);
}

#[test]
fn newest_policy_decides_which_nodes_are_revoked() {
    let ca = Ca::new("a");
    let (tls, stolen, other, client) = (ca.node(), ca.issue(&PUSH_NODE), ca.issue(&PUSH_NODE), ca.issue(&[]));
    let entry = |leaf: &Leaf| Revocation::Credential(PeerCertificate::parse(&leaf.chain).unwrap().id);
    let (revocations, changes) = (Revocations::from_iter([entry(&stolen), entry(&client)]), tls.changes());
    tls.apply_policy(&AccessPolicy { version: 2, revocations, ..AccessPolicy::default() });
    tls.apply_policy(&AccessPolicy { version: 1, ..AccessPolicy::default() });
    assert!(changes.has_changed().unwrap());
    assert_eq!(tls.verify_client(&stolen.chain).unwrap_err(), "the client certificate has been revoked");
    assert_eq!((tls.verify_client(&other.chain), tls.verify_client(&client.chain)), (Ok(()), Ok(())));
    tls.apply_policy(&AccessPolicy { version: 3, ..AccessPolicy::default() });
    assert_eq!(tls.verify_client(&stolen.chain), Ok(()));
}

#[test]
fn only_client_certificates_are_principals() {
    let ca = Ca::new("a");
    let identity = |leaf: Leaf| PeerCertificate::parse(&leaf.chain).map(|peer| peer.identity);
    assert_eq!(
        identity(ca.issue(&["nottrunkline.internal"])),
        Ok(Identity::Client("alice".parse().unwrap()))
    );
    for names in [
        &["push.c.trunkline.internal"][..],
        &["*.c.Trunkline.Internal"],
        &["node.a.b.trunkline.internal"],
        &["node.c.trunkline.internal", "node.d.trunkline.internal"],
    ] {
        assert_contains(&identity(ca.issue(names)).unwrap_err(), "not exactly one");
    }
    let without_usage = ca.issue_with(&[], |params| params.extended_key_usages.clear());
    assert_contains(&identity(without_usage).unwrap_err(), "clientAuth");
    let bad_name = ca.issue_with(&[], |params| params.distinguished_name.push(DnType::CommonName, "a\nb"));
    assert_contains(&identity(bad_name).unwrap_err(), "common name must be");
}

#[test]
fn startup_errors_name_file_and_problem() {
    let ca = Ca::new("a");
    let client_only = ca.issue_with(&PUSH_NODE, |params| params.extended_key_usages = vec![ClientAuth]);
    for (leaf, problem) in [
        (ca.issue_expired(&PUSH_NODE), "tls.crt has a certificate that expired on 2020-01-31 00:00:00 UTC"),
        (Ca::new("b").issue(&PUSH_NODE), "tls.crt is not signed by a trusted CA (verified with"),
        (ca.issue(&["localhost"]), "tls.crt is not a node certificate"),
        (
            ca.issue(&["node.d.trunkline.internal"]),
            "tls.crt is for the cluster \"d\", but this cluster is \"c\"",
        ),
        (ca.issue(&PUSH_NODE[..1]), "tls.crt lacks the role push"),
        (client_only, "tls.crt does not have the extended key usage for server"),
        (
            Leaf { key: ca.issue(&[]).key, ..ca.issue(&PUSH_NODE) },
            "tls.key does not match the certificate in",
        ),
        (Leaf { key: String::new(), ..ca.issue(&PUSH_NODE) }, "tls.key contains no unencrypted private key"),
        (Leaf { cert: "text".to_owned(), ..ca.issue(&PUSH_NODE) }, "tls.crt contains no certificate"),
    ] {
        assert_contains(&load(ca.directory(&leaf).path()).unwrap_err().to_string(), problem);
    }
    assert_contains(&load(tempdir().unwrap().path()).unwrap_err().to_string(), "ca.pem cannot be read");
}

#[tokio::test]
async fn old_pair_stays_until_new_pair_matches() {
    let ca = Ca::new("a");
    let (old, new) = (ca.issue(&PUSH_NODE), ca.issue(&PUSH_NODE));
    let directory = ca.directory(&old);
    let (tls, client) = (load(directory.path()).unwrap(), ca.connector(None));
    let changes = tls.changes();
    assert!(!tls.reload());

    fs::write(directory.path().join("tls.crt"), &new.cert).unwrap();
    assert_eq!((tls.reload(), tls.reload_failures(), changes.has_changed().unwrap()), (false, 1, false));
    assert_eq!(handshake(&client, "localhost", &tls, ServerKind::Client).await.as_ref(), Ok(&old.chain[0]));

    fs::write(directory.path().join("tls.key"), &new.key).unwrap();
    assert_eq!((tls.reload(), tls.reload_failures(), changes.has_changed().unwrap()), (true, 1, true));
    assert_eq!(handshake(&client, "127.0.0.1", &tls, ServerKind::Client).await.as_ref(), Ok(&new.chain[0]));
}

#[test]
fn swapped_symlink_withdraws_the_ca() {
    let (old, new, mount) = (Ca::new("a"), Ca::new("b"), tempdir().unwrap());
    let versions = [&old, &new].map(|ca| ca.directory(&ca.issue(&PUSH_NODE)));
    let (link, next) = (mount.path().join("..data"), mount.path().join("..next"));
    symlink(versions[0].path(), &link).unwrap();
    let (tls, client) = (load(&link).unwrap(), old.issue(&[]));
    assert_eq!(tls.verify_client(&client.chain), Ok(()));

    symlink(versions[1].path(), &next).unwrap();
    fs::rename(next, link).unwrap();
    assert!(tls.reload());
    assert_eq!(
        tls.verify_client(&client.chain).unwrap_err(),
        "the client certificate is not signed by a trusted CA"
    );
    assert_eq!(tls.verify_client(&new.issue(&[]).chain), Ok(()));
}

#[tokio::test]
async fn public_certificate_is_not_used_between_nodes() {
    let (ca, public_ca) = (Ca::new("a"), Ca::new("public"));
    let (node, public) = (ca.issue(&PUSH_NODE), public_ca.issue(&["example.com"]));
    let (own, other) = (ca.directory(&node), public_ca.directory(&public));
    let files =
        NodeFiles { ca: own.path().join("ca.pem"), node: pair(own.path()), public: Some(pair(other.path())) };
    let tls = NodeTls::load(files, "c", &PUSH).unwrap();
    let presented = handshake(&tls.connector(), PUSH_NODE[0], &tls, ServerKind::Internal).await;
    assert_eq!(presented.as_ref(), Ok(&node.chain[0]));
    for kind in [ServerKind::Client, ServerKind::Admin] {
        let presented = handshake(&public_ca.connector(None), "example.com", &tls, kind).await;
        assert_eq!(presented.as_ref(), Ok(&public.chain[0]));
    }
}

#[tokio::test]
async fn handshake_errors_name_the_cause() {
    let (ca, other, namesake) = (Ca::new("a"), Ca::new("b"), Ca::new("a"));
    let untrusted_server = [
        "server's certificate is not signed by a trusted CA; pass the cluster's current ca.pem with --ca",
        "client rejected the server's",
    ];
    let untrusted_client =
        ["rejected the client certificate, because it is not signed", "certificate is not signed"];
    let names = "not valid for the host name x; it names node.c.trunkline.internal, push.c.trunkline.internal, localhost, 127.0.0.1";
    for (connector, host, expected) in [
        (other.connector(None), "localhost", untrusted_server),
        (namesake.connector(None), "localhost", untrusted_server),
        (ca.connector(None), "x", [names, "wrong names"]),
        (ca.connector(None), "x", ["`trunkline certs renew --host x`", "wrong names"]),
        (ca.connector(Some(&other.issue(&[]))), "localhost", untrusted_client),
        (ca.connector(Some(&namesake.issue(&[]))), "localhost", untrusted_client),
        (
            ca.connector(Some(&ca.issue_expired(&[]))),
            "localhost",
            ["because it has expired", "expired on 2020-01-31"],
        ),
    ] {
        let found = handshake(&connector, host, &ca.node(), ServerKind::Client).await.unwrap_err();
        found.iter().zip(expected).for_each(|(text, part)| assert_contains(text, part));
    }
    let expired = ca.connector(None).verify_server("localhost", &ca.issue_expired(&PUSH_NODE).chain);
    assert_contains(
        &explain(&expired.unwrap_err()).unwrap(),
        "the server's certificate expired on 2020-01-31",
    );
}

#[tokio::test(start_paused = true)]
async fn plaintext_peers_are_recognized() {
    let ca = Ca::new("a");
    let (near, mut far) = duplex(1 << 16);
    far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
    let error = ca.connector(None).connect("localhost", near).await.unwrap_err();
    assert_contains(&explain(&error).unwrap(), "the server does not use TLS");

    let (near, mut far) = duplex(1 << 16);
    far.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let error = accept(ca.node().server_config(ServerKind::Client), ReadAhead::new(near)).await.unwrap_err();
    assert_eq!(explain_accept(&error), "the client does not use TLS");
}

#[tokio::test]
async fn read_ahead_keeps_interleaved_sockets_apart() {
    let sent = [3_u8, 7]
        .map(|step| (0..=250).map(|byte: u8| byte.wrapping_mul(step)).collect::<Vec<_>>().repeat(400));
    let mut sockets = sent.each_ref().map(|bytes| ReadAhead::new(&bytes[..]));
    assert_eq!(sockets[0].peek().await.unwrap(), &sent[0][..64 * 1024]);
    let mut received = [Vec::new(), Vec::new()];
    for index in [0, 1].repeat(30) {
        (&mut sockets[index]).take(4_000).read_to_end(&mut received[index]).await.unwrap();
    }
    assert!(received == sent);
    assert!(sockets[0].peek().await.unwrap().is_empty());
}

#[test]
fn chain_may_have_an_expired_certificate_that_is_not_needed() {
    let ca = Ca::new("a");
    let leaf = ca.issue_with(&PUSH_NODE, |params| params.not_after = date_time_ymd(2100, 1, 1));
    let expired = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(2020, 1, 31);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    };
    let file = |text: &str| File { path: "file".into(), bytes: text.into() };
    for (others, expected) in [
        ([ca.0.pem(), expired("old root")].concat(), Some(4_102_444_800)),
        ([expired("a"), ca.0.pem()].concat(), Some(4_102_444_800)),
        (expired("a"), None),
    ] {
        let parsed = pem::KeyPair::parse(&file(&format!("{}{others}", leaf.cert)), &file(&leaf.key));
        assert_eq!(parsed.ok().map(|pair| pair.not_after), expected);
    }
}
