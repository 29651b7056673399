//! Tests `init`. This needs its own test binary, because a process can install telemetry only once.

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};

use trunkline_telemetry::{Options, init};

const NAME: &str = "a span to be found on the wire";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_flushes_spans_to_endpoint() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", collector.local_addr().unwrap());
    let options = Options { otlp_endpoint: Some(endpoint), ..Options::default() };
    options.validate().unwrap();
    let guard = init(&options, "trunkline-test").unwrap();
    assert!(init(&Options::default(), "trunkline-test").is_err(), "a second call is refused");
    drop(guard.tracer().traces("nyc-push").client_call(NAME, true, None, None));

    let received =
        std::thread::Builder::new().spawn(move || read_until(collector.accept().unwrap().0, NAME)).unwrap();
    drop(guard);
    let received = received.join().unwrap();
    assert!(received.contains(NAME) && received.contains("trunkline-test"));
}

/// Reads until `text` has arrived. Span and service names appear as plain text in the gRPC frames.
fn read_until(mut connection: TcpStream, text: &str) -> String {
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    while !String::from_utf8_lossy(&received).contains(text) {
        match connection.read(&mut buffer).expect("the exporter is there") {
            0 => break,
            length => received.extend_from_slice(&buffer[..length]),
        }
    }
    String::from_utf8_lossy(&received).into_owned()
}
