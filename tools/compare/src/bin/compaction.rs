//! Measures the compaction of one partition through librdkafka, on Apache Kafka or on Trunkline's gateway, and prints the
//! values as a JSON object. tools/bench starts the clusters and runs it.
//!
//! It fills a topic that is not compacted, and then changes its cleanup policy. The cost of loading therefore does not count.
//! The topic stays, with the keys from 0 on as ten decimal digits.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Parser;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use tokio::time::{sleep, timeout};
use trunkline_launcher::host::{CpuTimes, CpuUsage, memory_bytes};

const WRITES_PER_KEY: i64 = 5;
const VALUE: [u8; 100] = [7; 100];
/// The number of unacknowledged messages while the topic is filled.
const IN_FLIGHT: usize = 50_000;
/// The topic whose push latency is measured, and the pause between its pushes.
const PROBED: &str = "probed";
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The duration of the pause after loading, and of the measurement without compaction.
const BASELINE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(1_200);
/// Kafka compacts neither its active segment nor, by default, the rest of a topic that needs several passes.
const COMPACTING: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("segment.ms", "10000"), ("min.cleanable.dirty.ratio", "0")];

/// Fills and compacts a topic, and prints the measured values as JSON.
#[derive(Parser)]
struct Arguments {
    /// The bootstrap address
    #[arg(long)]
    server: String,
    /// A process whose CPU time and memory count; repeat it for each of the three replicas
    #[arg(long = "pid", required = true)]
    pids: Vec<u32>,
    /// The topic, which is created
    #[arg(long)]
    topic: String,
    /// The number of keys
    #[arg(long)]
    keys: u32,
}

/// The observations of one period.
struct Probed {
    cpu: CpuUsage,
    push_p99_ms: f64,
    /// The highest resident memory of each server.
    memory_bytes: Vec<u64>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { server, pids, topic, keys } = Arguments::parse();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", server).set("socket.nagle.disable", "true");
    let (admin, options): (AdminClient<DefaultClientContext>, _) = (config.create()?, AdminOptions::new());
    let topics = [topic.as_str(), PROBED].map(|name| NewTopic::new(name, 1, TopicReplication::Fixed(3)));
    // A new cluster rejects three replicas until it knows all three servers.
    sleep(5 * POLL_INTERVAL).await;
    for created in admin.create_topics(&topics, &options).await? {
        created.map_err(|(name, code)| anyhow!("cannot create {name}: {code}"))?;
    }
    let loader: FutureProducer = config.clone().set("enable.idempotence", "true").create()?;
    let prober: FutureProducer = config.clone().set("acks", "all").set("linger.ms", "0").create()?;
    for _ in 0..WRITES_PER_KEY {
        for first in (0..keys).step_by(IN_FLIGHT) {
            try_join_all((first..keys).take(IN_FLIGHT).map(|key| push(&loader, &topic, key))).await?;
        }
    }
    // The same reads run during the compaction.
    let idle = async || {
        let started = Instant::now();
        while started.elapsed() < BASELINE {
            first_offset(&config, &topic).await?;
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    // The first period warms up the probe's path, and lets the servers finish their background work.
    probe(&prober, &pids, idle()).await?;
    let before = probe(&prober, &pids, idle()).await?;

    let compaction = async {
        let change = AlterConfig::new(ResourceSpecifier::Topic(&topic));
        let change = COMPACTING.into_iter().fold(change, |change, (name, value)| change.set(name, value));
        for changed in admin.alter_configs([&change], &options).await? {
            changed.map_err(|(_, code)| anyhow!("cannot change the cleanup policy: {code}"))?;
        }
        // A message with a new key ends Kafka's active segment.
        push(&loader, &topic, keys).await?;
        while first_offset(&config, &topic).await? < (WRITES_PER_KEY - 1) * i64::from(keys) {
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let during =
        timeout(COMPACTION_TIMEOUT, probe(&prober, &pids, compaction)).await.context("timed out")??;

    let cpu_seconds = (during.cpu.server_cores - before.cpu.server_cores) * during.cpu.seconds;
    let growth =
        during.memory_bytes.iter().zip(&before.memory_bytes).map(|(now, then)| now.saturating_sub(*then));
    let values = BTreeMap::from([
        ("compaction, s", during.cpu.seconds),
        ("CPU for compaction per replica, s", cpu_seconds / pids.len() as f64),
        ("additional memory of a server, MB", growth.max().unwrap_or(0) as f64 / 1e6),
        ("push p99 before compaction, ms", before.push_p99_ms),
        ("push p99 during compaction, ms", during.push_p99_ms),
        ("keys read by librdkafka per second", read_rate(&config, &topic, keys).await?),
    ]);
    println!("{}", serde_json::to_string(&values)?);
    Ok(())
}

async fn push(producer: &FutureProducer, topic: &str, key: u32) -> Result<()> {
    let key = format!("{key:010}");
    let record = FutureRecord::<str, [u8]>::to(topic).key(key.as_str()).payload(&VALUE[..]);
    producer.send(record, COMPACTION_TIMEOUT).await.map_err(|(error, _)| error)?;
    Ok(())
}

/// Pushes single messages and samples the servers' memory until `work` ends.
async fn probe(
    producer: &FutureProducer,
    pids: &[u32],
    work: impl Future<Output = Result<()>>,
) -> Result<Probed> {
    let (start, mut latency_us) = (CpuTimes::now(pids)?, Histogram::<u64>::new(3)?);
    let mut memory = vec![0; pids.len()];
    let probing = async {
        loop {
            let sent = Instant::now();
            push(producer, PROBED, 0).await?;
            latency_us.record(sent.elapsed().as_micros() as u64)?;
            for (peak, &pid) in memory.iter_mut().zip(pids) {
                *peak = memory_bytes(pid, "VmRSS")?.max(*peak);
            }
            sleep(PROBE_INTERVAL).await;
        }
    };
    let result: Result<()> = tokio::select! { result = work => result, failure = probing => failure };
    result?;
    let (cpu, push_p99_ms) =
        (CpuTimes::now(pids)?.since(&start), latency_us.value_at_quantile(0.99) as f64 / 1e3);
    Ok(Probed { cpu, push_p99_ms, memory_bytes: memory })
}

fn consumer(config: &mut ClientConfig, topic: &str) -> Result<StreamConsumer> {
    let consumer: StreamConsumer =
        config.set("group.id", topic).set("enable.auto.commit", "false").create()?;
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(topic, 0, Offset::Beginning)?;
    consumer.assign(&partitions)?;
    Ok(consumer)
}

/// Returns the offset of the first message that compaction has not removed.
async fn first_offset(config: &ClientConfig, topic: &str) -> Result<i64> {
    let consumer = consumer(config.clone().set("queued.min.messages", "1"), topic)?;
    let offset = consumer.recv().await?.offset();
    // Closing a consumer blocks, which must not delay the probe.
    tokio::task::spawn_blocking(move || drop(consumer)).await?;
    Ok(offset)
}

/// Reads the compacted topic up to the message that follows the `keys`, and returns the messages per second.
async fn read_rate(config: &ClientConfig, topic: &str, keys: u32) -> Result<f64> {
    let started = Instant::now();
    // By default, a consumer whose queue was full once pauses for a second.
    let consumer = consumer(config.clone().set("fetch.queue.backoff.ms", "5"), topic)?;
    let mut count = 0;
    while consumer.recv().await?.offset() < WRITES_PER_KEY * i64::from(keys) {
        count += 1;
    }
    ensure!(count == keys, "the topic has {count} messages for {keys} keys");
    Ok(f64::from(keys) / started.elapsed().as_secs_f64())
}
