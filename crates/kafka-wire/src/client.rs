//! A client for single requests. It neither retries nor follows metadata.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::{Request, frame};

/// The largest response that the client reads, which is also librdkafka's default.
const RESPONSE_BYTES_MAX: u32 = 100_000_000;

/// One connection to a broker. Each request has the highest version of its API. It is unusable after an error, and after
/// a cancelled call.
#[derive(Debug)]
pub struct Client<S> {
    socket: S,
    client_id: String,
    sent: i32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Wraps a connected socket.
    pub fn new(socket: S, client_id: impl Into<String>) -> Self {
        Self { socket, client_id: client_id.into(), sent: 0 }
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
        let chunks = frame::encode_request(*Q::KEY.versions().end(), self.sent, &self.client_id, request);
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
        match frame::decode_response::<Q>(*Q::KEY.versions().end(), bytes.into()) {
            Ok((id, response)) if id == correlation_id => Ok(response),
            Ok((id, _)) => Err(invalid(format!("received response {id} instead of {correlation_id}"))),
            Err(error) => Err(invalid(error.to_string())),
        }
    }
}
