//! The server's sending half of a stream.

use std::fmt;
use std::sync::Arc;

use prost::Message;
use tokio::sync::mpsc;

use crate::budget::{Reservation, ResponseMeter};
use crate::network::{Sender, StreamClosed};
use crate::raw_message::RawMessage;

/// Sends a server's responses on a streaming call. Its buffer is bounded, so a caller that does not read causes
/// backpressure.
pub struct Responder<A> {
    sink: Sink<A>,
    meter: Option<Arc<dyn ResponseMeter>>,
}

/// The queue of a stream's responses.
pub(crate) enum Sink<A> {
    /// A transport takes the encoded responses.
    Transport(mpsc::Sender<RawMessage>),
    /// A node in the same process takes the responses, encoded or typed.
    InProcess(mpsc::Sender<RawMessage>),
    /// A gateway in the same node takes the responses as they are.
    Gateway(mpsc::Sender<(A, Option<Reservation>)>),
}

/// A response that is ready to be sent. It counts toward the server's limit on memory for unsent responses.
#[derive(Debug)]
pub struct Prepared<A> {
    bytes: usize,
    form: Form<A>,
}

#[derive(Debug)]
enum Form<A> {
    Encoded(RawMessage),
    Typed(A, Option<Reservation>),
}

impl<A> Prepared<A> {
    /// Returns the encoded size of the response in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl<A> fmt::Debug for Responder<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Responder")
    }
}

impl<A> Clone for Responder<A> {
    fn clone(&self) -> Self {
        let sink = match &self.sink {
            Sink::Transport(queue) => Sink::Transport(queue.clone()),
            Sink::InProcess(queue) => Sink::InProcess(queue.clone()),
            Sink::Gateway(queue) => Sink::Gateway(queue.clone()),
        };
        Self { sink, meter: self.meter.clone() }
    }
}

impl<A: Message> Responder<A> {
    pub(crate) fn new(sink: Sink<A>, meter: Option<Arc<dyn ResponseMeter>>) -> Self {
        Self { sink, meter }
    }

    /// Queues a response, waiting while the buffer is full.
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn send(&self, message: &A) -> Result<(), StreamClosed>
    where
        A: Clone,
    {
        let prepared = match self.sink {
            Sink::Transport(_) | Sink::InProcess(_) => self.encode(message),
            Sink::Gateway(_) => self.prepare(message.clone()),
        };
        self.send_prepared(prepared).await
    }

    /// Like [`Self::send`], but without encoding for a caller in the same process. See [`Sender::send_owned`].
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn send_owned(&self, message: A) -> Result<(), StreamClosed>
    where
        A: 'static,
    {
        match &self.sink {
            Sink::InProcess(queue) => queue.send(RawMessage::typed(message)).await.map_err(|_| StreamClosed),
            Sink::Transport(_) | Sink::Gateway(_) => self.send_prepared(self.prepare(message)).await,
        }
    }

    /// Prepares `message` for [`Responder::send_prepared`]. A handler that keeps its own queue of responses should queue
    /// them in this form, so that their memory is counted.
    pub fn prepare(&self, message: A) -> Prepared<A> {
        if let Sink::Transport(_) | Sink::InProcess(_) = self.sink {
            return self.encode(&message);
        }
        let bytes = message.encoded_len();
        Prepared {
            bytes,
            form: Form::Typed(message, self.meter.as_ref().and_then(|meter| meter.reserve(bytes))),
        }
    }

    fn encode(&self, message: &A) -> Prepared<A> {
        let mut encoded = RawMessage::encode(message);
        if let Some(meter) = &self.meter {
            encoded = meter.count_message(encoded);
        }
        Prepared { bytes: encoded.len(), form: Form::Encoded(encoded) }
    }

    /// Queues a response that this responder has prepared, waiting while the buffer is full.
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn send_prepared(&self, response: Prepared<A>) -> Result<(), StreamClosed> {
        match (&self.sink, response.form) {
            (Sink::Transport(queue) | Sink::InProcess(queue), Form::Encoded(bytes)) => {
                queue.send(bytes).await.map_err(|_| StreamClosed)
            }
            (Sink::Gateway(queue), Form::Typed(message, reservation)) => {
                queue.send((message, reservation)).await.map_err(|_| StreamClosed)
            }
            _ => unreachable!("the response was prepared for another stream"),
        }
    }

    /// Returns how many more bytes of responses the handler should produce for now.
    ///
    /// The server limits the memory for unsent responses, and the result is what remains of this connection's
    /// share. Returns `usize::MAX` if no limit applies.
    pub fn headroom(&self) -> usize {
        self.meter.as_ref().map_or(usize::MAX, |meter| meter.headroom())
    }

    /// Waits until the transport has taken all buffered responses. Call it between large responses, so that
    /// they do not pile up in the buffer.
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn flushed(&self) -> Result<(), StreamClosed> {
        let emptied = match &self.sink {
            Sink::Transport(queue) | Sink::InProcess(queue) => {
                queue.reserve_many(queue.max_capacity()).await.map(drop)
            }
            Sink::Gateway(queue) => queue.reserve_many(queue.max_capacity()).await.map(drop),
        };
        emptied.map_err(|_| StreamClosed)
    }

    /// Converts the responder to a plain sender, whose messages do not count toward the limit on memory for unsent
    /// responses. That limit applies only to clients, so use this for streams between nodes.
    ///
    /// # Panics
    /// If a gateway has opened the stream.
    pub fn into_sender(self) -> Sender<A> {
        match self.sink {
            Sink::Transport(queue) => Sender::new(queue),
            Sink::InProcess(queue) => Sender::in_process(queue),
            Sink::Gateway(_) => panic!("gateways call only public methods"),
        }
    }

    /// Waits until the caller has closed the stream.
    pub async fn closed(&self) {
        match &self.sink {
            Sink::Transport(queue) | Sink::InProcess(queue) => queue.closed().await,
            Sink::Gateway(queue) => queue.closed().await,
        }
    }
}
