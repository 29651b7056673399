//! A bounded queue to a task that sends its items in batches.
//!
//! Once that task has scheduled a batch, an item that may *linger* until then does not wake it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::{Notify, mpsc};

use crate::error::PopError;

/// Creates a queue for up to `capacity` items.
pub(crate) fn queue<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let ((sender, receiver), wake) = (mpsc::channel(capacity), Arc::new(Notify::new()));
    (Sender { items: sender, wake: wake.clone() }, Receiver { items: receiver, wake })
}

/// The callers' end of the queue.
#[derive(Debug)]
pub(crate) struct Sender<T> {
    items: mpsc::Sender<T>,
    wake: Arc<Notify>,
}

impl<T> Sender<T> {
    /// Waits for room, and adds `item`. Fails if the task has ended.
    pub(crate) async fn send(&self, item: T, may_linger: bool) -> Result<(), PopError> {
        self.items.reserve().await.map_err(|_| PopError::NoReplicaReachable)?.send(item);
        if !may_linger || self.items.capacity() == 0 {
            self.wake.notify_one();
        }
        Ok(())
    }
}

/// The task's end of the queue.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    items: mpsc::Receiver<T>,
    wake: Arc<Notify>,
}

impl<T> Receiver<T> {
    /// Returns the underlying queue, whose every item wakes a task that waits for it.
    pub(crate) fn items(&mut self) -> &mut mpsc::Receiver<T> {
        &mut self.items
    }

    /// Returns the next item, or `None` if the sender is dropped. Cancel safe.
    ///
    /// If a batch `is_scheduled`, an item that may linger is returned only when the task is woken for another reason.
    pub(crate) async fn recv(&mut self, is_scheduled: bool) -> Option<T> {
        while is_scheduled && self.items.is_empty() {
            let mut woken = pin!(self.wake.notified());
            poll_fn(
                |context| if self.items.is_empty() { woken.as_mut().poll(context) } else { Poll::Ready(()) },
            )
            .await;
        }
        self.items.recv().await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake, Waker};

    use super::*;

    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn lingering_item_wakes_only_a_task_without_a_batch_or_with_a_full_queue() {
        for (is_scheduled, may_linger, capacity, expected) in
            [(true, true, 2, false), (true, false, 2, true), (false, true, 2, true), (true, true, 1, true)]
        {
            let (sender, mut receiver) = queue(capacity);
            let woken = Arc::new(Woken(AtomicBool::new(false)));
            let (waker, mut next) = (Waker::from(woken.clone()), pin!(receiver.recv(is_scheduled)));
            assert!(next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            assert!(sender.send(7, may_linger).await.is_ok());
            assert_eq!(woken.0.load(Ordering::Relaxed), expected);
            assert_eq!(next.await, Some(7));
        }
    }
}
