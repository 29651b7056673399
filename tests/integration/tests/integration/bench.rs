//! Runs `trunkline bench` against a real cluster.

use serde_json::Value;
use trunkline_integration::TestCluster;

#[tokio::test]
async fn bench_loses_and_duplicates_nothing() {
    let mut dev = TestCluster::dev("30ms").await;
    let bench = ["bench", "--rate", "100", "--size", "5000", "--duration", "3s", "--json"];
    for (topics, partitions) in [("2", "1"), ("70", "2")] {
        let printed = dev.cli(&[&bench[..], &["--topics", topics, "--partitions", partitions]].concat());
        let row: Value = serde_json::from_str(&printed).unwrap_or_else(|_| panic!("one object: {printed}"));
        let number = |name: &str| row[name].to_string().trim_matches('"').parse::<f64>().expect(name);
        assert_eq!(
            (number("lost"), number("duplicated"), number("redelivered")),
            (0.0, 0.0, 0.0),
            "{printed}"
        );
        assert_eq!((number("sent"), number("acked")), (300.0, 300.0), "{printed}");
        assert_eq!(row["visibleByPair"].as_array().map(Vec::len), Some(9), "{printed}");
        for name in ["wanBytes", "raftBytes", "cpuSeconds", "replicatedRate"] {
            assert!(number(name) > 0.0, "{name}: {printed}");
        }
        assert!(number("raftBytes") < 300.0 * 2_500.0, "payloads are not in Raft: {printed}");
    }
    assert_eq!(dev.cli(&["topics", "list", "--json"]), "", "it deletes what it made");
    dev.stop().await;
}
