//! Random crashes and network cuts under load. Every acknowledged message must be ordered exactly once, in the
//! same order on every store.

use std::collections::BTreeSet;

use super::*;

const STEPS: u64 = 60;

fn run_seed(number: u64) -> u64 {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(run_scenario(number))
}

#[test]
fn acknowledged_messages_survive_random_faults() {
    run_seeds(0..4);
}

mod slow {
    #[test]
    fn acknowledged_messages_survive_more_random_faults() {
        super::run_seeds(4..20);
    }
}

fn run_seeds(seeds: std::ops::Range<u64>) {
    let mut closed = 0;
    for number in seeds {
        eprintln!("seed {number}");
        closed += run_seed(number);
    }
    assert!(closed > 0, "no log was closed");
}

/// Runs one random scenario, and returns the number of logs that were closed.
async fn run_scenario(seed: u64) -> u64 {
    let random = Random::new(seed);
    let options = Options {
        record_cache_bytes: ByteSize(30_000),
        journal_bytes: ByteSize::kib(2),
        catch_up_bytes: ByteSize::kib(64),
        ..Options::default()
    };
    let builder = MapBuilder::three_datacenters();
    let mut cluster = Cluster::with_options(builder, options, Duration::from_millis(random.below(3))).await;
    let topics: Vec<TopicId> = (0..5).map(|n| cluster.groups.create_topic(&format!("t{n}"))).collect();
    let mut acked: BTreeMap<TopicId, BTreeSet<String>> = BTreeMap::new();
    for step in 0..STEPS {
        cluster.assert_no_store_exited();
        inject_fault(&mut cluster, &random).await;
        let alive: Vec<String> = cluster.stores().into_iter().filter(|name| cluster.is_alive(name)).collect();
        let store = random.pick(&alive).unwrap().clone();
        let topic = *random.pick(&topics).unwrap();
        let bodies =
            bodies(&format!("{step}-{}", "x".repeat(random.below(2_000) as usize)), 0..1 + random.below(20));
        let stored = cluster.try_push(&store, topic, &bodies, Duration::from_secs(1)).await;
        acked.entry(topic).or_default().extend(stored.into_iter().map(|at| bodies[at].clone()));
        sleep(Duration::from_millis(random.below(500))).await;
    }
    cluster.network.heal_all();
    for store in cluster.stores() {
        if !cluster.is_alive(&store) {
            cluster.start(&store).await;
        }
    }
    assert_convergence(&cluster, &topics, &acked).await;
    // The leaders close the ended logs after the next progress reports.
    sleep(Duration::from_secs(5)).await;
    cluster.assert_no_store_exited();
    cluster.groups.counts().logs_closed
}

async fn inject_fault(cluster: &mut Cluster, random: &Random) {
    let stores = cluster.stores();
    let names = ["nyc", "mci", "sea"];
    match random.below(8) {
        0 | 1 => {
            let store = random.pick(&stores).unwrap();
            let alive = stores.iter().filter(|name| cluster.is_alive(name)).count();
            if !cluster.is_alive(store) {
                cluster.start(store).await;
            } else if alive > 3 {
                cluster.crash(store);
            }
        }
        2 => cluster.machines.cut_off(random.pick(&names).unwrap()),
        3 => {
            let (a, b) = (random.pick(&names).unwrap(), random.pick(&stores).unwrap());
            cluster.network.cut(&Side::datacenter(a), &Side::node(b));
        }
        4 | 5 => cluster.network.heal_all(),
        6 if random.one_in(3) => cluster.drop_replicated_events(),
        _ => {}
    }
}

/// Asserts that all stores converge on the same order, which contains each acknowledged message once.
async fn assert_convergence(
    cluster: &Cluster,
    topics: &[TopicId],
    acked: &BTreeMap<TopicId, BTreeSet<String>>,
) {
    for &topic in topics {
        let acked = acked.get(&topic).cloned().unwrap_or_default();
        let mut last = 0;
        let all = eventually(Duration::from_secs(60), "everything that was acknowledged", async || {
            let watermark = cluster.read("nyc-message-store-1", topic, 1, Duration::ZERO).await.watermark;
            let all = cluster.read_all("nyc-message-store-1", topic, watermark).await;
            let settled = watermark == std::mem::replace(&mut last, watermark);
            let actual: BTreeSet<&String> = all.iter().collect();
            (settled && acked.iter().all(|body| actual.contains(body))).then_some(all)
        })
        .await;
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len(), "nothing twice");
        for store in cluster.stores() {
            let actual = cluster.read_all(&store, topic, all.len() as u64).await;
            let differs = actual.iter().zip(&all).position(|(actual, expected)| actual != expected);
            assert_eq!(differs, None, "{store} has another order");
        }
    }
}
