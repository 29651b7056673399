//! Connection setup: the handshake and the accept queue.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_transport::{Accept, Accepted, Dial, Socket};

use super::end::PipeSocket;
use super::half::Half;
use super::{Connection, Pipes, host_of};

/// Times at which the SYN is sent, in milliseconds after the first attempt. Linux starts at 1 s and doubles
/// the interval.
const SYN_TIMES_MS: [u64; 4] = [0, 1_000, 3_000, 7_000];

#[derive(Debug)]
pub(super) struct Dialer {
    pipes: Pipes,
    from: String,
}

impl Dialer {
    pub(super) fn new(pipes: Pipes, from: &str) -> Self {
        Self { pipes, from: from.to_owned() }
    }
}

impl Dial for Dialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        self.pipes.clone().connect(self.from.clone(), address.to_owned()).boxed()
    }
}

pub(super) struct AcceptQueue(mpsc::Receiver<Box<dyn Socket>>);

impl AcceptQueue {
    pub(super) fn new(waiting: mpsc::Receiver<Box<dyn Socket>>) -> Self {
        Self(waiting)
    }
}

impl Accept for AcceptQueue {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        async {
            match self.0.recv().await {
                Some(socket) => Ok((socket, None)),
                None => std::future::pending().await,
            }
        }
        .boxed()
    }
}

impl Pipes {
    async fn connect(self, from: String, address: String) -> io::Result<Box<dyn Socket>> {
        let to = host_of(&address).to_owned();
        self.send_syn(&from, &to).await;
        let back = self.state().link(&to, &from).delay;
        let listener = self.state().listeners.get(&address).cloned();
        sleep(back).await;
        let Some(listener) = listener.filter(|listener| !listener.is_closed()) else {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
        };
        let (near, far) = self.new_connection(&from, &to);
        match listener.try_send(Box::new(far)) {
            Ok(()) => Ok(Box::new(near)),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(io::ErrorKind::ConnectionRefused.into()),
            // The accept queue is full, so the SYN is dropped and the dial hangs until the caller gives up.
            Err(mpsc::error::TrySendError::Full(_)) => std::future::pending().await,
        }
    }

    /// Waits until a SYN reaches `to` over a link that works in both directions. Never returns if all
    /// attempts are lost.
    async fn send_syn(&self, from: &str, to: &str) {
        let began = Instant::now();
        for at in SYN_TIMES_MS {
            sleep_until(began + Duration::from_millis(at)).await;
            let (delay, passes) = {
                let state = self.state();
                (state.link(from, to).delay, state.passes(from, to) && state.passes(to, from))
            };
            if passes {
                return sleep(delay).await;
            }
        }
        std::future::pending().await
    }

    fn new_connection(&self, from: &str, to: &str) -> (PipeSocket, PipeSocket) {
        let mut state = self.state();
        state.next += 1;
        let number = state.next;
        let halves: [Arc<Mutex<Half>>; 2] = std::array::from_fn(|_| Arc::default());
        let connection = Connection {
            hosts: [from.to_owned(), to.to_owned()],
            halves: halves.clone(),
            blackholed: [false; 2],
            lost_by: None,
            ends: 2,
        };
        state.connections.insert(number, connection);
        let end = |side| {
            PipeSocket::new(self.clone(), number, side, halves[side].clone(), halves[1 - side].clone())
        };
        (end(0), end(1))
    }
}
