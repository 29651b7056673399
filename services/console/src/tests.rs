//! Sends requests to a console whose admin API is a fake. tests/e2e/api/operability has the tests with a real cluster.

use std::future::ready;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Builder;
use axum::http::{Request, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_api::admin_v1::{
    ChangeWait, DiskStatus, GetChangeResponse, GetSlosResponse, NodeReport, NodeState, NodeStatus,
    ProbeStatus, SloIndicator, SloReport, SloVerdict, StatusResponse,
};
use trunkline_api::{Message, Status};
use trunkline_rpc::Network;
use trunkline_testkit::SimulatedProcess;

use crate::console::REQUESTS_MAX;
use crate::{Backend, Console, Options};

const TOKEN: &str = "ey.valid.token";
const FORM: &str = "application/x-www-form-urlencoded";

/// Answers every admin call that has the right token with `response`.
#[derive(Clone, Default)]
struct Fake {
    is_secured: bool,
    response: Bytes,
}

impl Fake {
    fn responding(response: &impl Message) -> Self {
        Self { is_secured: false, response: response.encode_to_vec().into() }
    }
}

impl Backend for Fake {
    fn needs_token(&self) -> bool {
        self.is_secured
    }

    fn authenticate(&self, token: &str) -> Result<String, Status> {
        if token == TOKEN {
            Ok("<alice>".to_owned())
        } else {
            Err(Status::unauthenticated("the token has expired"))
        }
    }

    fn call_admin<'a>(
        &'a self,
        token: Option<&'a str>,
        _: &'static str,
        _: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        assert_eq!(token, self.is_secured.then_some(TOKEN));
        Box::pin(ready(Ok(self.response.clone())))
    }

    fn network(&self, _: Option<&str>) -> Result<Network, Status> {
        unreachable!("the console has no endpoints")
    }
}

fn console() -> Console {
    Console::new(&Options::default(), "nyc", SimulatedProcess::standalone(1).process(), None).unwrap()
}

fn get(path: &str) -> Builder {
    Request::get(path).header("host", "localhost:7120")
}

/// Returns the cookie of a session that never ends.
fn session_cookie(token: &str) -> String {
    format!("__Host-trunkline-session=ends={}&access={token}", u64::MAX)
}

fn post(path: &str) -> Builder {
    get(path).method("POST").header("content-type", FORM)
}

async fn send(backend: &Fake, request: Builder, body: &str) -> Response<String> {
    let response =
        console().handle(backend.clone(), request.body(Body::from(body.to_owned())).unwrap()).await;
    response.map(|body| String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn forms_must_come_from_the_same_origin() {
    for (headers, expected) in [
        (&[("origin", "http://localhost:7120")][..], 303),
        (&[("sec-fetch-site", "same-origin"), ("origin", "https://proxy.example")][..], 303),
        (&[][..], 403),
        (&[("origin", "null")][..], 403),
        (&[("origin", "http://localhost:3000")][..], 403),
        (&[("origin", "https://localhost:7120")][..], 403),
        (&[("sec-fetch-site", "same-site"), ("origin", "http://localhost:7120")][..], 403),
    ] {
        let request = headers
            .iter()
            .fold(post("/session/sign-out"), |request, (name, value)| request.header(*name, *value));
        assert_eq!(send(&Fake::default(), request, "").await.status(), expected, "{headers:?}");
    }
}

#[tokio::test]
async fn sign_in_returns_only_to_a_page_of_the_console() {
    let backend = Fake { is_secured: true, ..Fake::default() };
    for (next, expected) in [
        ("/slos", "/slos"),
        ("//a.example", "/"),
        ("/%5Ca.example", "/"),
        ("/%09/a.example", "/"),
        ("https://a.example", "/"),
    ] {
        let request = post("/session/sign-in").header("sec-fetch-site", "same-origin");
        let response = send(&backend, request, &format!("token={TOKEN}%0D%0A&next={next}")).await;
        assert_eq!(response.headers()["location"], expected, "{next}");
    }
}

#[tokio::test]
async fn runbooks_need_no_sign_in() {
    let backend = Fake { is_secured: true, ..Fake::default() };
    let page = send(&backend, get("/runbooks/alerts"), "").await;
    assert_eq!(page.status(), 200);
    assert!(page.body().contains(r#"<h2 id="trunklinenoleader">"#));
    assert_eq!(send(&backend, get("/runbooks/../slos"), "").await.status(), 404);
}

#[tokio::test]
async fn cookie_is_verified_for_each_request() {
    let backend = Fake { is_secured: true, ..Fake::default() };
    let with = |token: &str| get("/slos").header("cookie", format!("other=1; {}", session_cookie(token)));
    assert!(send(&backend, with(TOKEN), "").await.body().contains("&lt;alice&gt;"));
    let rejected = send(&backend, with("ey.old.token"), "").await;
    assert_eq!(rejected.status(), 401);
    assert!(rejected.body().contains("the token has expired"));
    assert!(rejected.headers()["set-cookie"].to_str().unwrap().ends_with("Max-Age=0"));
}

#[tokio::test(start_paused = true)]
async fn session_expires_although_its_token_is_valid() {
    let (console, backend) = (console(), Fake { is_secured: true, ..Fake::default() });
    let request = post("/session/sign-in").header("sec-fetch-site", "same-origin");
    let signed_in =
        console.handle(backend.clone(), request.body(Body::from(format!("token={TOKEN}"))).unwrap()).await;
    let (cookie, attributes) = signed_in.headers()["set-cookie"].to_str().unwrap().split_once(';').unwrap();
    assert!(attributes.ends_with("Max-Age=28800"), "{attributes}");
    for (minutes, status, text) in [(8 * 60 - 1, 200, "alice"), (1, 401, "the session has expired")] {
        tokio::time::advance(Duration::from_mins(minutes)).await;
        let request = get("/slos").header("cookie", cookie).body(Body::empty()).unwrap();
        let response = console.handle(backend.clone(), request).await;
        assert_eq!(response.status(), status);
        assert!(String::from_utf8_lossy(response.body()).contains(text));
    }
}

#[tokio::test]
async fn bad_requests_get_an_error_page() {
    let change = |path: &str| post(path).header("sec-fetch-site", "same-origin");
    let form = || change("/push");
    for (request, body, status, text) in [
        (
            form(),
            format!("payload={}", "x".repeat(300_000)),
            413,
            r#"xx</textarea><small class="problem">too large"#,
        ),
        (form(), format!("topic=kept&payload={}", "x".repeat(3_000_000)), 413, r#"value="kept""#),
        (change("/topic/new"), format!("labels={}", "x".repeat(300_000)), 413, "too large"),
        (change("/consumer-group/review-reset?name=g"), "topic=t&to=x".to_owned(), 400, "aria-invalid"),
        (form(), "topic=t&payload=kept&attributes=a".to_owned(), 400, "kept</textarea>"),
        (get("/message?topic=t&id=x"), String::new(), 400, "id: invalid digit"),
        (change("/topic/new"), "topic=kept&retention_age=soon".to_owned(), 400, "Retention age: expected"),
        (change("/topic/delete"), "topic=orders&name=order".to_owned(), 400, "nothing was deleted"),
        (change("/consumer-group/delete?name=ab"), "name=a".to_owned(), 400, "nothing was deleted"),
        (get("/missing"), String::new(), 404, "no such page"),
        (get("/topics"), String::new(), 503, "console.endpoints"),
    ] {
        let response = send(&Fake::default(), request, &body).await;
        assert_eq!(response.status(), status, "{text}");
        assert!(
            response.body().starts_with("<!DOCTYPE") && response.body().contains(text),
            "{}",
            response.body()
        );
    }
}

#[tokio::test]
async fn unsent_responses_count_toward_the_share_of_their_principal() {
    let console = console();
    let request = |is_secured| {
        let request = get("/slos").header("cookie", session_cookie(TOKEN));
        console.handle(Fake { is_secured, ..Fake::default() }, request.body(Body::empty()).unwrap())
    };
    let mut unsent = Vec::new();
    for _ in 0..REQUESTS_MAX * 3 / 4 {
        unsent.push(request(true).await);
    }
    assert_eq!(request(true).await.status(), 429);
    assert_eq!(request(false).await.status(), 200, "another user has room");
    unsent.pop();
    assert_eq!(request(true).await.status(), 200);
}

#[tokio::test]
async fn datacenter_shows_the_disk_that_fills_first() {
    let node = |days_left: f64| NodeStatus {
        status: Some(NodeReport { datacenter: "nyc".to_owned(), ..NodeReport::default() }),
        state: NodeState::Up.into(),
        disk: Some(DiskStatus { days_left: Some(days_left), ..DiskStatus::default() }),
        ..NodeStatus::default()
    };
    let status = StatusResponse { nodes: vec![node(200.0), node(3.0)], ..StatusResponse::default() };
    let page = send(&Fake::responding(&status), get("/"), "").await.into_body();
    assert!(page.contains(r#"<dd class="warning">3 days</dd>"#) && page.contains("Degraded"), "{page}");
}

#[tokio::test]
async fn overview_shows_the_running_change() {
    let change = GetChangeResponse {
        change_id: 7,
        phase: "copy".to_owned(),
        total_bytes: 400,
        copied_bytes: 100,
        waiting_for: vec![ChangeWait { name: "nyc-store-3".to_owned(), reason: "is unreachable".to_owned() }],
        ..GetChangeResponse::default()
    };
    let status = StatusResponse { change: Some(change), ..StatusResponse::default() };
    let page = send(&Fake::responding(&status), get("/"), "").await.into_body();
    for part in ["Change 7", "Copy", "25%<svg", r#"data-label="Reason">is unreachable"#] {
        assert!(page.contains(part), "{part} in {page}");
    }
}

#[tokio::test]
async fn overview_shows_the_archive() {
    use trunkline_api::admin_v1::{ArchiveSummary, LocationSummary};
    let (url, error) = ("s3://sea".to_owned(), "403 Forbidden".to_owned());
    let locations = vec![LocationSummary { url, error, ..LocationSummary::default() }];
    let archive = Some(ArchiveSummary { locations, backlog_bytes: 5, ..ArchiveSummary::default() });
    let status = StatusResponse { archive, ..StatusResponse::default() };
    let page = send(&Fake::responding(&status), get("/"), "").await.into_body();
    for part in ["Backlog", "s3://sea", "failing", "403 Forbidden"] {
        assert!(page.contains(part), "{part} in {page}");
    }
}

#[tokio::test]
async fn slo_colors_agree_with_their_numbers() {
    let indicator = SloIndicator {
        target_ms: 1_000,
        objective: 0.99,
        good_fraction: Some(0.975),
        p50_ms: Some(80.0),
        p99_ms: Some(3_670.0),
        verdict: SloVerdict::Tolerated.into(),
        budget_left: -0.5,
        ..SloIndicator::default()
    };
    let report = Some(SloReport { indicators: vec![indicator], ..SloReport::default() });
    let slos = GetSlosResponse { probes: vec![ProbeStatus { report, ..ProbeStatus::default() }] };
    let page = send(&Fake::responding(&slos), get("/slos"), "").await.into_body();
    for cell in [r#"number">80 ms"#, r#"warning">3.7 s"#, r#"warning">97.5%"#, r#"bad">-50%"#] {
        assert!(page.contains(cell), "{cell} in {page}");
    }
}

#[test]
fn invalid_settings_name_their_key() {
    let hosts = Options { hosts: vec!["https://ops.example".to_owned()], ..Options::default() };
    assert!(hosts.validate().unwrap_err().starts_with("hosts: "));
    let endpoints = Options { endpoints: "nyc".to_owned(), ..Options::default() };
    assert!(endpoints.validate().unwrap_err().starts_with("endpoints: "));
    let lifetime = Options { session_lifetime: Duration::ZERO, ..Options::default() };
    assert!(lifetime.validate().unwrap_err().starts_with("session-lifetime: "));
    let issuer = Options { sso_issuer: Some("corp".to_owned()), ..Options::default() };
    assert!(issuer.validate().unwrap_err().starts_with("sso-client-id: "));
}
