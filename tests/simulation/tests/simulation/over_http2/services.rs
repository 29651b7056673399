//! Runs a push server, a pop server, two stores and their voters over the real transport. Acknowledged
//! messages are delivered once and in order, although connections stall, become half-open and close.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_ports::{Identity, NodeContext};
use trunkline_rpc::{Network, Router};
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::pipes::{LinkConfig, Pipes};
use trunkline_simulation::services::{Options, PortHooks};
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{Client, Load, MapBuilder};
use trunkline_transport::{ClientLimits, ClientOptions, GrpcTransport, Listener, ListenerKind, Routes};

use super::harness::millis;

const CLIENT: &str = "somebody";
const STORES: [&str; 2] = ["nyc-message-store-1", "nyc-message-store-2"];
const OTHERS: [&str; 4] = ["nyc-push-1", "nyc-pop-1", "nyc-message-id-1", "nyc-subscription-position-1"];
const CALLS_MAX: usize = 1_000;
/// Time after the last fault within which all acknowledged messages must be ordered and popped.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Replaces the simulated network with the real transport over pipes.
#[derive(Debug)]
struct OverPipes {
    pipes: Pipes,
    contexts: Mutex<BTreeMap<String, NodeContext>>,
    listeners: Mutex<BTreeMap<String, Listener>>,
}

impl PortHooks for OverPipes {
    fn ctx(&self, mut ctx: NodeContext) -> NodeContext {
        let name = ctx.identity.name.clone();
        let transport = GrpcTransport::over(ctx.process.clone(), self.pipes.dialer(&name));
        ctx.network = Network::new(transport);
        self.contexts.lock().unwrap_or_else(PoisonError::into_inner).insert(name, ctx.clone());
        ctx
    }

    fn router(&self, identity: &Identity, router: Router) -> Router {
        let contexts = self.contexts.lock().unwrap_or_else(PoisonError::into_inner);
        let process = &contexts[&identity.name].process;
        let routes = Routes::default();
        routes.replace(router.clone());
        let kind = ListenerKind::Clients(ClientLimits::new(ClientOptions {
            calls_max: CALLS_MAX,
            ..Default::default()
        }));
        let accept = self.pipes.listen(&identity.address);
        let listener = Listener::serve(accept, kind, routes, Arc::new(|| true), process);
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).insert(identity.name.clone(), listener);
        router
    }
}

/// Injects one fault, either between a store and another node or in the store itself, and repairs it.
async fn inject_fault(world: &World, pipes: &Pipes, cluster: &mut Cluster) {
    let store = *world.random.pick(&STORES).expect("two");
    let others: Vec<&str> = STORES.into_iter().chain(OTHERS).filter(|name| *name != store).collect();
    let other = *world.random.pick(&others).expect("five");
    let duration = millis(100 + world.random.below(5_000));
    let kind = world.random.below(5);
    world.log(format_args!("fault {kind} between {store} and {other} for {} ms", duration.as_millis()));
    match kind {
        0 | 1 => {
            pipes.stall(store, other);
            if kind == 1 {
                pipes.stall(other, store);
            }
            sleep(duration).await;
            pipes.heal(store, other);
            pipes.heal(other, store);
        }
        2 => pipes.blackhole(store, other),
        3 => pipes.blackhole(other, store),
        _ => {
            pipes.power_off(store);
            cluster.crash(store);
            sleep(duration).await;
            pipes.power_on(store);
            cluster.start_node(store);
        }
    }
}

async fn services(world: World) {
    let map = MapBuilder::with_datacenters(&["nyc"]).build();
    let pipes = Pipes::new(&world.random);
    let names = || STORES.iter().chain(&OTHERS).chain([&CLIENT]);
    for (from, to) in names().flat_map(|from| names().map(move |to| (from, to))) {
        let delay = millis(world.random.below(3));
        pipes.set_link(from, to, LinkConfig { delay, jitter: millis(1), bytes_per_second: Some(20_000_000) });
    }
    let parts = OverPipes { pipes: pipes.clone(), contexts: Mutex::default(), listeners: Mutex::default() };
    let mut cluster = Cluster::new(&world, &map, Arc::new(parts), Options::default());
    cluster.start_all().await;
    let process = world.network.process(CLIENT, &"nyc".into());
    let network = Network::new(GrpcTransport::over(process.process(), pipes.dialer(CLIENT)));
    let client = Client::new(CLIENT, network, "nyc-push-1:7000", "nyc-pop-1:7000");
    let log_world = world.clone();
    let log = Arc::new(move |line: String| log_world.log(line));
    let load = Load::start(&process.process(), "topic", &[client], millis(20), log).await;
    load.wait_for_acks(20).await;
    for _ in 0..5 {
        inject_fault(&world, &pipes, &mut cluster).await;
        cluster.wait_until_ready().await;
        load.wait_for_acks(20).await;
    }
    let (acked, began) = (load.acked(), Instant::now());
    load.stop_and_verify().await;
    let took = began.elapsed();
    assert!(took <= SETTLE_TIMEOUT, "settled after {took:?}");
    cluster.assert_alive();
    let (bytes, hash) = pipes.delivered();
    eprintln!(
        "services seed {}: {acked} acked, settled in {} ms, {bytes} bytes",
        world.seed,
        took.as_millis()
    );
    world.log(format_args!("{bytes} bytes were delivered, hash {hash:016x}"));
}

#[test]
fn guarantees_hold_over_faulty_connections() {
    Simulation::check_first(5, 30, services);
}
