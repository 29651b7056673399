//! A small S3 server on a loopback port. It has one bucket, and checks no signature.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::sync::{Arc, Mutex};

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trunkline_types::MutexExt as _;
use url::Url;

/// The number of objects in one page of a listing.
const PAGE_OBJECTS: usize = 1;

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, String>,
    /// The request line and the headers of each request.
    pub(super) requests: Vec<String>,
    /// The status and the body of all responses from the request with this index on.
    pub(super) failure: Option<(usize, u16, String)>,
    /// Whether requests get no response.
    pub(super) hangs: bool,
}

pub(super) struct Mock {
    pub(super) endpoint: String,
    pub(super) state: Arc<Mutex<State>>,
    /// The number of requests that hang, and whose connection is open.
    pub(super) hanging: watch::Receiver<usize>,
    _server: AbortOnDropHandle<()>,
}

impl Mock {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (state, (counter, hanging)) = (Arc::<Mutex<State>>::default(), watch::channel(0));
        let shared = state.clone();
        let server = tokio::runtime::Handle::current().spawn(async move {
            let mut connections = FuturesUnordered::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => connections.push(serve(accepted.unwrap().0, &shared, &counter)),
                    Some(_) = connections.next() => {}
                }
            }
        });
        Self { endpoint, state, hanging, _server: AbortOnDropHandle::new(server) }
    }

    pub(super) fn fail(&self, status: u16, body: &str) {
        self.state.locked().failure = Some((0, status, body.to_owned()));
    }
}

async fn serve(socket: TcpStream, state: &Mutex<State>, hanging: &watch::Sender<usize>) -> io::Result<()> {
    let (mut socket, mut head) = (BufReader::new(socket), String::new());
    while socket.read_line(&mut head).await? > 2 {}
    let mut body = vec![0; header(&head, "content-length").map_or(0, |length| length.parse().unwrap())];
    socket.read_exact(&mut body).await?;
    if state.locked().hangs {
        hanging.send_modify(|count| *count += 1);
        let _ = socket.read_u8().await;
        hanging.send_modify(|count| *count -= 1);
        return Ok(());
    }
    let (status, headers, body) = state.locked().respond(&head, String::from_utf8(body).unwrap());
    let response = format!(
        "HTTP/1.1 {status} Status\r\nconnection: close\r\netag: \"1\"\r\nlast-modified: Sun, 10 Jan 2027 00:00:00 GMT\r\n\
         content-length: {}\r\n{headers}\r\n{body}",
        body.len()
    );
    socket.write_all(response.as_bytes()).await
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

pub(super) fn error_body(code: &str) -> String {
    format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>text</Message></Error>")
}

impl State {
    /// Returns the status, further headers and the body.
    fn respond(&mut self, head: &str, body: String) -> (u16, String, String) {
        self.requests.push(head.to_owned());
        if let Some((_, status, body)) = self.failure.clone().filter(|(from, ..)| self.requests.len() > *from)
        {
            return (status, String::new(), body);
        }
        let words: Vec<&str> = head.split(' ').collect();
        let url = Url::parse(&format!("http://mock{}", words[1])).unwrap();
        let key = url.path().trim_start_matches("/bucket").trim_start_matches('/');
        let body = match (words[0], key) {
            ("GET", "") => self.list(&url.query_pairs().into_owned().collect()),
            ("GET", _) => return self.get(key, header(head, "range")),
            ("PUT", _) => {
                self.objects.insert(key.to_owned(), body).map(|_| String::new()).unwrap_or_default()
            }
            _ => self.delete(&body),
        };
        (200, String::new(), body)
    }

    fn get(&self, key: &str, range: Option<&str>) -> (u16, String, String) {
        let Some(object) = self.objects.get(key) else {
            return (404, String::new(), error_body("NoSuchKey"));
        };
        let Some(range) = range else { return (200, String::new(), object.clone()) };
        let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
        let last = last.min(object.len() - 1);
        if first > last {
            return (416, String::new(), error_body("InvalidRange"));
        }
        (
            206,
            format!("content-range: bytes {first}-{last}/{}\r\n", object.len()),
            object[first..=last].to_owned(),
        )
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let after = query.get("continuation-token").cloned().unwrap_or_default();
        let found = self.objects.iter().filter(|(key, _)| key.starts_with(&query["prefix"]) && **key > after);
        let mut xml = "<ListBucketResult>".to_owned();
        for (index, (key, object)) in found.take(PAGE_OBJECTS).enumerate() {
            let (size, time) = (object.len(), "<LastModified>2027-01-10T00:00:00Z</LastModified>");
            write!(xml, "<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>").unwrap();
            if index + 1 == PAGE_OBJECTS {
                write!(xml, "<NextContinuationToken>{key}</NextContinuationToken>").unwrap();
            }
        }
        xml + "</ListBucketResult>"
    }

    fn delete(&mut self, request: &str) -> String {
        let mut xml = "<DeleteResult>".to_owned();
        for (key, _) in request.split("<Key>").filter_map(|part| part.split_once("</Key>")) {
            self.objects.remove(key);
            write!(xml, "<Deleted><Key>{key}</Key></Deleted>").unwrap();
        }
        xml + "</DeleteResult>"
    }
}
