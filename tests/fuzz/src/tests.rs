use std::collections::BTreeSet;
use std::fs;

use super::*;
use crate::schema::METHODS;

#[test]
fn corpus_causes_no_fault() {
    let mut replayed = 0;
    for entry in fs::read_dir("corpus").unwrap() {
        let path = entry.unwrap().path();
        let target = Target::named(path.file_name().unwrap().to_str().unwrap()).expect("a target's name");
        let cases = from_lines(&fs::read_to_string(&path).unwrap());
        assert_eq!(replay(target, &cases), Ok(()), "make fuzz REPLAY=tests/fuzz/{}", path.display());
        replayed += cases.len();
    }
    assert!(replayed > 0, "the corpus is empty");
}

/// A new RPC fails this test until a simulated node serves it and a sample of it is valid.
#[test]
fn every_rpc_is_fuzzed_beyond_validation() {
    LazyLock::force(&RECORDING);
    let mut missing: BTreeSet<_> = METHODS.iter().map(|method| method.path.as_str()).collect();
    let mut batch = Batch::new(Target(Kind::Internal));
    for choice in 0..8 {
        for method in METHODS.iter().filter(|method| missing.contains(method.path.as_str())) {
            // The first choice selects the sample, and the zeros after it leave the sample as it is.
            batch.with_cluster(async |session| session.call_method(method, &mut Input(&[choice])).await);
        }
        batch.with_cluster(async |session| {
            tokio::time::sleep(session::DEADLINE).await;
            missing = &missing - &session.accepted();
        });
    }
    assert_eq!(missing, BTreeSet::new(), "add a valid call to workload.rs");
}

#[test]
fn panic_in_a_task_is_a_fault() {
    let target = Target(Kind::WithoutCluster(|_| {
        session::runtime().block_on(async {
            let process = trunkline_testkit::SimulatedProcess::standalone(1).process();
            process.spawn("task", async { panic!("deliberate") }).join().await;
        });
    }));
    assert_eq!(replay(target, &[Vec::new()]).unwrap_err().message, "deliberate");
}

#[test]
fn stopped_node_is_a_fault() {
    let mut batch = Batch::new(Target(Kind::Internal));
    batch.run(&[]).unwrap();
    let (session, runtime) = batch.cluster.as_ref().unwrap();
    runtime.block_on(async { session.cluster.process("nyc-pop-1").unwrap().process().fail("deliberate") });
    assert_eq!(batch.run(&[]).unwrap_err().message, "nyc-pop-1 has stopped: deliberate");
}
