//! Name lookups that tolerate slow and failing name servers.
//!
//! The system's resolver blocks and cannot be cancelled, and glibc waits 5 s for each name server that is down. So each lookup
//! has a thread, all callers of a name share it, and its answer is kept even if they have given up.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io, thread};

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use trunkline_types::MutexExt as _;

/// An answer is used without a new lookup for this long, so that a burst of connections causes only one.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// How long a caller waits for a new answer before it uses the previous one.
const REFRESH_WAIT: Duration = Duration::from_millis(250);
/// A lookup that takes longer is abandoned, and the next caller starts another.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Lookups that run at once. Half of them are reserved for names without an answer.
const LOOKUPS_MAX: usize = 512;
/// Names that are kept. A further one replaces the least recently looked up.
const NAMES_MAX: usize = 4_096;
/// Addresses that are kept for each name.
const ADDRESSES_MAX: usize = 32;

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;
/// The result of a lookup, or `None` while it is running.
type Outcome = Option<Result<Vec<SocketAddr>, String>>;

/// Looks up host names, and remembers the latest answer for each. Clones share the answers.
#[derive(Clone)]
pub struct Resolver {
    look_up: Arc<LookUp>,
    kept_for: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    names: BTreeMap<String, Name>,
    threads: usize,
}

struct Name {
    /// The latest addresses, and when they were found.
    answer: Option<(Vec<SocketAddr>, Instant)>,
    /// The latest lookup.
    lookup: watch::Receiver<Outcome>,
    started: Instant,
}

impl Resolver {
    /// Creates a resolver that uses the system's. While lookups are slow or no name server responds, it returns the previous
    /// answer, if that is younger than `kept_for`.
    pub fn new(kept_for: Duration) -> Self {
        Self::with(kept_for, |host| Ok((host, 0_u16).to_socket_addrs()?.collect()))
    }

    fn with(
        kept_for: Duration,
        look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self { look_up: Arc::new(look_up), kept_for, state: Arc::default() }
    }

    /// Returns the addresses of `host`, with port 0, in the order in which to try them. Waits up to a minute.
    ///
    /// # Errors
    /// Fails if the name does not exist, or if the lookup fails and there is no previous answer.
    pub async fn resolve(&self, host: &str) -> io::Result<Vec<SocketAddr>> {
        let age = self.answer(host).map(|(_, age)| age);
        let mut problem = format!("the lookup of {host} has not finished");
        if age.is_none_or(|age| age >= FRESH_FOR) {
            match self.join_lookup(host, age.is_some()) {
                Ok(mut lookup) => {
                    let wait = if age.is_some() { REFRESH_WAIT } else { LOOKUP_TIMEOUT };
                    let _ = timeout(wait, lookup.wait_for(Option::is_some)).await;
                    let outcome = lookup.borrow().clone();
                    match outcome {
                        Some(Ok(addresses)) => return Ok(addresses),
                        Some(Err(error)) => problem = error,
                        None => {}
                    }
                }
                Err(error) => problem = error.to_string(),
            }
        }
        self.answer(host).map(|(addresses, _)| addresses).ok_or_else(|| io::Error::other(problem))
    }

    /// Returns the latest addresses of `host` and their age, unless they are too old.
    fn answer(&self, host: &str) -> Option<(Vec<SocketAddr>, Duration)> {
        let state = self.state.locked();
        let (addresses, found) = state.names.get(host)?.answer.as_ref()?;
        let age = found.elapsed();
        (age < self.kept_for).then(|| (addresses.clone(), age))
    }

    /// Returns the running lookup of `host`, and starts one if there is none.
    fn join_lookup(&self, host: &str, has_answer: bool) -> io::Result<watch::Receiver<Outcome>> {
        let mut state = self.state.locked();
        if let Some(name) = state.names.get(host)
            && name.lookup.borrow().is_none()
            && name.started.elapsed() < LOOKUP_TIMEOUT
        {
            return Ok(name.lookup.clone());
        }
        if state.threads >= if has_answer { LOOKUPS_MAX / 2 } else { LOOKUPS_MAX } {
            return Err(io::Error::other("too many name lookups are running; check the name servers"));
        }
        let (outcome, lookup) = watch::channel(None);
        let (resolver, name) = (self.clone(), host.to_owned());
        // Tokio's blocking pool would make a runtime wait for the lookup when it shuts down.
        thread::Builder::new().name("lookup".to_owned()).spawn(move || resolver.run(&name, &outcome))?;
        state.threads += 1;
        let answer = state.names.remove(host).and_then(|name| name.answer);
        if state.names.len() >= NAMES_MAX
            && let Some((oldest, _)) = state.names.iter().min_by_key(|(_, name)| name.started)
        {
            let oldest = oldest.clone();
            state.names.remove(&oldest);
        }
        state.names.insert(host.to_owned(), Name { answer, lookup: lookup.clone(), started: Instant::now() });
        Ok(lookup)
    }

    /// Performs a lookup, and blocks meanwhile.
    fn run(&self, host: &str, outcome: &watch::Sender<Outcome>) {
        let found = (self.look_up)(host).map(alternate_families).map_err(|error| error.to_string());
        let mut state = self.state.locked();
        state.threads -= 1;
        if let Some(name) = state.names.get_mut(host) {
            match &found {
                Ok(addresses) => name.answer = Some((addresses.clone(), Instant::now())),
                Err(error) if is_temporary(error) => {}
                Err(_) => name.answer = None,
            }
        }
        outcome.send_replace(Some(found));
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

/// Returns whether `error` is `EAI_AGAIN` of glibc or musl: no name server has responded. Rust exposes only its text.
fn is_temporary(error: &str) -> bool {
    error.ends_with("Temporary failure in name resolution") || error.ends_with("Try again")
}

/// Alternates between IPv4 and IPv6, so that a broken route for one does not delay the other.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv4() == prefers_ipv4);
    let (mut ordered, mut others) = (Vec::new(), others.into_iter());
    for address in preferred {
        ordered.push(address);
        ordered.extend(others.next());
    }
    ordered.into_iter().chain(others).take(ADDRESSES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    /// Returns a resolver whose lookups each wait for one result on the channel.
    fn resolver() -> (Resolver, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (sender, results) = mpsc::channel();
        let results = Mutex::new(results);
        let look_up = move |_: &str| results.locked().recv().unwrap_or_else(|_| Ok(Vec::new()));
        (Resolver::with(Duration::from_secs(3_600), look_up), sender)
    }

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([192, 0, 2, last], 0))]
    }

    async fn wait_for_lookup(resolver: &Resolver) {
        let mut lookup = resolver.state.locked().names["host"].lookup.clone();
        lookup.wait_for(Option::is_some).await.unwrap();
    }

    fn age_answer(resolver: &Resolver) {
        resolver.state.locked().names.get_mut("host").unwrap().answer.as_mut().unwrap().1 -= FRESH_FOR;
    }

    #[tokio::test]
    async fn callers_share_a_lookup_whose_late_answer_is_kept() {
        let (resolver, results) = resolver();
        for _ in 0..100 {
            assert!(resolver.resolve("host").now_or_never().is_none());
        }
        assert_eq!(resolver.state.locked().threads, 1);
        results.send(Ok(address(1))).unwrap();
        wait_for_lookup(&resolver).await;
        assert_eq!(resolver.resolve("host").await.unwrap(), address(1));
    }

    #[tokio::test]
    async fn previous_answer_is_used_until_a_name_server_responds() {
        let (resolver, results) = resolver();
        results.send(Ok(address(1))).unwrap();
        resolver.resolve("host").await.unwrap();
        for (result, expected) in [
            (Err(io::Error::other("failed: Temporary failure in name resolution")), Some(address(1))),
            (Ok(address(2)), Some(address(2))),
            (Err(io::Error::other("failed: Name or service not known")), None),
        ] {
            age_answer(&resolver);
            let (previous, _) = resolver.answer("host").unwrap();
            assert_eq!(resolver.resolve("host").await.unwrap(), previous);
            results.send(result).unwrap();
            wait_for_lookup(&resolver).await;
            assert_eq!(resolver.answer("host").map(|(addresses, _)| addresses), expected);
        }
    }

    #[test]
    fn families_alternate() {
        let parse = |addresses: [&str; 4]| addresses.map(|text| text.parse::<SocketAddr>().unwrap()).to_vec();
        let ordered = alternate_families(parse(["[::1]:0", "[::2]:0", "[::3]:0", "127.0.0.1:0"]));
        assert_eq!(ordered, parse(["[::1]:0", "127.0.0.1:0", "[::2]:0", "[::3]:0"]));
    }
}
