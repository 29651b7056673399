//! The replacement of a node is permanent, and an invalid one is rejected.

use std::fs;

use trunkline_integration::TestCluster;

#[tokio::test]
async fn replaced_node_cannot_rejoin() {
    let mut dev = TestCluster::dev("none").await;
    let (directory, kept) = (dev.node_data("sea-store-2"), dev.directory().join("kept"));
    dev.cli(&["stop", "sea-store-2"]);
    fs::rename(&directory, &kept).expect("it can be moved");
    dev.cli(&["start", "sea-store-2"]);
    dev.cli(&["nodes", "replace", "--yes", "sea-store-2", "sea-store-2"]);
    dev.cli(&["stop", "sea-store-2"]);
    let new = dev.directory().join("new");
    fs::rename(&directory, &new).expect("it can be moved");
    fs::rename(&kept, &directory).expect("it can be moved");
    let result = dev.run(&["start", "sea-store-2"]);
    let output = String::from_utf8_lossy(&result.stderr);
    assert!(!result.status.success() && output.contains("was replaced by"), "{output}");
    for (name, old, new, expected) in [
        ("no such node", "sea-store-9", "sea-store-1", "is not in the cluster map"),
        ("no such address", "sea-store-1", "elsewhere", "is neither HOST:PORT"),
        ("a node of the map", "sea-store-1", "nyc-store-1", "is in the map already"),
        ("a node that was not emptied", "sea-store-1", "sea-store-1", "is in the map already"),
    ] {
        let result = dev.run(&["nodes", "replace", "--yes", old, new]);
        let output = String::from_utf8_lossy(&result.stderr).into_owned();
        assert!(!result.status.success() && output.contains(expected), "{name}: {output}");
    }
    dev.stop().await;
}
