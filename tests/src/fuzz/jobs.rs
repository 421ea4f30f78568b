//! Fuzz targets for job files and for kernel arguments and results.

use evoring_jobs::calls::{
    self, EvaluateCall, EvaluateItem, EvaluateResult, Score, TrainCall, TrainResult,
};
use evoring_jobs::driver::Driver;
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::job_file;
use evoring_jobs::kind::JobDriver;
use evoring_jobs::kinds::prune::calls::{PruneEvaluateCall, RankCall, RankItem};
use evoring_jobs::network::NetworkSpec;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Parses a submitted job file. Checks that its driver round-trips and that path resolution is
/// idempotent.
pub fn job_file(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(job) = job_file::parse("job.toml", &text) {
        let bytes = calls::encode(&job.driver);
        let again: JobDriver = calls::decode(&bytes).expect("encoded driver should decode");
        assert_eq!(again, job.driver);
        assert!(!job.driver.stages().is_empty());
    }
    if let Ok(absolute) = job_file::with_absolute_paths("job.toml", &text, "/folder") {
        let again = job_file::with_absolute_paths("job.toml", &absolute, "/elsewhere");
        assert_eq!(again.as_ref(), Ok(&absolute), "input: {text:?}");
    }
}

/// Decodes a kernel argument, item or result. The first byte selects the type.
pub fn call(data: &[u8]) {
    let Some((&kind, bytes)) = data.split_first() else {
        return;
    };
    match kind % 11 {
        0 => {
            if let Some(call) = round_trip::<TrainCall>(bytes) {
                let layers = call.network.layers();
                layers.inspect(|layers| network(layers, call.chromosome.as_ref()));
            }
        }
        1 => drop(round_trip::<TrainResult>(bytes)),
        2 => {
            if let Some(call) = round_trip::<RankCall>(bytes) {
                network(&call.network, None);
            }
        }
        3 => drop(round_trip::<RankItem>(bytes)),
        4 => {
            if let Some(call) = round_trip::<PruneEvaluateCall>(bytes) {
                network(&call.network, None);
            }
        }
        5 => drop(round_trip::<Score>(bytes)),
        6 => {
            if let Some(call) = round_trip::<EvaluateCall>(bytes) {
                network(&call.network, None);
            }
        }
        7 => drop(round_trip::<EvaluateItem>(bytes)),
        8 => drop(round_trip::<EvaluateResult>(bytes)),
        9 => drop(round_trip::<Vec<u16>>(bytes)),
        _ => {
            if let Some(chromosome) = round_trip::<Chromosome>(bytes) {
                assert!(chromosome.is_canonical());
                let digits = chromosome.to_string();
                assert_eq!(Chromosome::parse(&digits), Some(chromosome));
            }
        }
    }
}

/// Decodes a value and, on success, checks that it round-trips.
fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value: T = calls::decode(bytes).ok()?;
    let encoded = calls::encode(&value);
    let again: T = calls::decode(&encoded).expect("re-encoded value should decode");
    // Compare encodings rather than values, because NaN is not equal to itself.
    assert_eq!(calls::encode(&again), encoded);
    Some(value)
}

/// Validates a network description and, if it is valid, checks that it can be measured and pruned.
fn network(network: &NetworkSpec, chromosome: Option<&Chromosome>) {
    if network.validate().is_err() {
        return;
    }
    assert_eq!(network.tensors().is_empty(), network.parameters() == 0);
    assert!(network.macs() > 0 && network.genes() > 0);
    if let Some(chromosome) = chromosome
        && network.fits(chromosome)
    {
        let small = network.pruned(chromosome);
        assert_eq!(small.validate(), Ok(()));
        assert!(small.parameters() <= network.parameters());
    }
}
