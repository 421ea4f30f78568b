//! Tests that a pruning job uses the dataset digest to keep all workers on the same data.

use super::*;

/// Every work request after the first training carries the dataset digest, and workers that
/// disagree on the test data fail the job.
#[test]
fn calls_carry_the_dataset_digest() {
    let record = run(JOB, Order::First, None);
    assert_eq!(record.data_digests[0], None);
    let calls = record.gangs.len() + record.evaluations.len() + 1;
    assert_eq!(record.data_digests.len(), calls);
    assert!(
        record.data_digests[1..]
            .iter()
            .all(|name| *name == Some(TRAIN_DATA))
    );
    let result = record.json("result.json");
    assert_eq!(result["job"]["data"]["digest"], TRAIN_DATA.to_string());
    assert_eq!(result["test_digest"], Digest([2; 32]).to_string());

    let torn = run(&JOB.replace("simulated", "torn"), Order::First, None);
    let failure = torn.failure.unwrap();
    assert!(
        failure.contains("expected the same images for all networks"),
        "{failure}"
    );
}
