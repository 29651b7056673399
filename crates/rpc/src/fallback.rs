//! Connects to a host that has several addresses, of which some may be dead (RFC 8305).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::timeout;

/// Attempts that run at once. A further one cancels the oldest.
const ATTEMPTS_MAX: usize = 4;

/// Runs `connect` for one address after the other, and returns the first success.
///
/// The next attempt starts as soon as one has failed, and otherwise after `stagger`. The earlier ones continue meanwhile.
///
/// # Errors
/// The errors of the attempts, in the order of their arrival. The list is empty only if `addresses` is.
pub async fn connect_any<A, T, E, F: Future<Output = Result<T, E>>>(
    addresses: Vec<A>,
    stagger: Duration,
    mut connect: impl FnMut(A) -> F,
) -> Result<T, Vec<E>> {
    let (mut untried, mut errors) = (VecDeque::from(addresses), Vec::new());
    let mut running: Vec<Pin<Box<F>>> = Vec::new();
    loop {
        if let Some(address) = untried.pop_front() {
            if running.len() == ATTEMPTS_MAX {
                drop(running.remove(0));
            }
            running.push(Box::pin(connect(address)));
        }
        if running.is_empty() {
            return Err(errors);
        }
        let next = next_outcome(&mut running);
        match if untried.is_empty() { Ok(next.await) } else { timeout(stagger, next).await } {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => errors.push(error),
            Err(_) => {}
        }
    }
}

/// Waits until one of `running` has finished, and removes it. The others keep their order.
async fn next_outcome<F: Future>(running: &mut Vec<Pin<Box<F>>>) -> F::Output {
    poll_fn(|context| {
        for index in 0..running.len() {
            if let Poll::Ready(outcome) = running[index].as_mut().poll(context) {
                drop(running.remove(index));
                return Poll::Ready(outcome);
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn dead_address_costs_only_the_stagger() {
        // Each address is the duration of its attempt in milliseconds, and whether it succeeds.
        let (dead, refusing, fast, slow) = ((2_000, false), (1, false), (10, true), (1_500, true));
        for (addresses, expected, expected_ms) in [
            (vec![fast, dead], Ok(10), 10),
            (vec![refusing, fast], Ok(10), 11),
            (vec![dead, dead, fast], Ok(10), 510),
            (vec![slow, dead], Ok(1_500), 1_500),
            ([vec![dead; 8], vec![slow]].concat(), Ok(1_500), 3_500),
            (vec![dead, refusing], Err(vec![1, 2_000]), 2_000),
            (vec![], Err(vec![]), 0),
        ] {
            let started = Instant::now();
            let connect = |(ms, is_live): (u64, bool)| async move {
                sleep(Duration::from_millis(ms)).await;
                if is_live { Ok(ms) } else { Err(ms) }
            };
            let outcome = connect_any(addresses, Duration::from_millis(250), connect).await;
            assert_eq!((outcome, started.elapsed().as_millis()), (expected, expected_ms));
        }
    }
}
