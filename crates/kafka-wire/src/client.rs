//! A client for single requests. It neither retries nor follows metadata.

use std::collections::BTreeMap;
use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::{ApiKey, Request, frame};

/// The largest response that the client reads, which is also librdkafka's default.
const RESPONSE_BYTES_MAX: u32 = 100_000_000;

/// One connection to a broker. By default, each request has the highest version that identifies topics by name. The
/// connection is unusable after an error, and after a cancelled call.
#[derive(Debug)]
pub struct Client<S> {
    socket: S,
    client_id: String,
    sent: i32,
    /// The limits on versions, by the number of the API.
    versions_max: BTreeMap<i16, i16>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Wraps a connected socket.
    pub fn new(socket: S, client_id: impl Into<String>) -> Self {
        Self { socket, client_id: client_id.into(), sent: 0, versions_max: BTreeMap::new() }
    }

    /// Sets the highest version for the requests of `api`. None of them may be in flight.
    pub fn limit_version(&mut self, api: ApiKey, version: i16) {
        self.versions_max.insert(api as i16, version.min(*api.versions().end()));
    }

    fn version(&self, api: ApiKey) -> i16 {
        self.versions_max
            .get(&(api as i16))
            .copied()
            .unwrap_or(api.last_version_with_names().max(*api.versions().start()))
    }

    /// Sends a request, and waits for its response.
    ///
    /// # Errors
    /// Like [`Self::receive`].
    pub async fn call<Q: Request>(&mut self, request: &Q) -> io::Result<Q::Response> {
        let correlation_id = self.send(request).await?;
        self.receive::<Q>(correlation_id).await
    }

    /// Sends a request, and returns its correlation ID.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn send<Q: Request>(&mut self, request: &Q) -> io::Result<i32> {
        self.sent = self.sent.wrapping_add(1);
        let chunks = frame::encode_request(self.version(Q::KEY), self.sent, &self.client_id, request);
        self.socket.write_all(&chunks.concat()).await?;
        self.socket.flush().await?;
        Ok(self.sent)
    }

    /// Reads the next response.
    ///
    /// # Errors
    /// Those of the socket, and `InvalidData` if the response is malformed or has another correlation ID.
    pub async fn receive<Q: Request>(&mut self, correlation_id: i32) -> io::Result<Q::Response> {
        let invalid = |problem: String| io::Error::new(io::ErrorKind::InvalidData, problem);
        let size = self.socket.read_u32().await?;
        if size > RESPONSE_BYTES_MAX {
            return Err(invalid(format!("the response has {size} bytes; the broker may require TLS")));
        }
        let mut bytes = vec![0; size as usize];
        self.socket.read_exact(&mut bytes).await?;
        match frame::decode_response::<Q>(self.version(Q::KEY), bytes.into()) {
            Ok((id, response)) if id == correlation_id => Ok(response),
            Ok((id, _)) => Err(invalid(format!("received response {id} instead of {correlation_id}"))),
            Err(error) => Err(invalid(error.to_string())),
        }
    }
}
