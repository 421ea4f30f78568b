//! Compares clustering and ranking with the common Python implementations (`make bench-reid`).
//!
//! `usual.py` must run just before and leave its data, timings and results in the given directory.
//! Two threads act as two ranks. The last line of output is a JSON object.

use evoring_jobs::kinds::reid::Clusters;
use evoring_runtime::KernelError;
use evoring_runtime::kernel::BufferLayout;
use evoring_runtime::process_group::{ProcessGroup, threads};
use evoring_torch::local::enter_executor_environment;
use evoring_torch::reid::{Person, Ranking, adjusted_rand_index, cluster, score};
use serde_json::{Value, json};
use std::error::Error;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tch::Tensor;

/// Dimension of the embeddings to cluster; `FEW_FEATURES` is that of the embeddings to rank.
const FEATURES: i64 = 2_048;
const FEW_FEATURES: i64 = 16;
/// Number of runs per measurement; the fastest counts.
const RUNS: usize = 3;

/// Returns this process's peak resident memory in MB since the previous call.
fn peak_megabytes() -> Result<f64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    // Reset the peak.
    std::fs::write("/proc/self/clear_refs", "5")?;
    Ok(kilobytes.ok_or("no VmHWM")?.trim().parse::<f64>()? / 1e3)
}

fn features(path: &Path, length: i64) -> Result<Tensor, Box<dyn Error>> {
    let bytes = std::fs::read(path)?;
    let rows = bytes.len() as i64 / 4 / length;
    Ok(Tensor::f_from_data_size(
        &bytes,
        &[rows, length],
        tch::Kind::Float,
    )?)
}

fn integers(path: &Path) -> Result<Vec<i32>, Box<dyn Error>> {
    let bytes = std::fs::read(path)?;
    let four = bytes
        .chunks_exact(4)
        .map(|four| [four[0], four[1], four[2], four[3]]);
    Ok(four.map(i32::from_le_bytes).collect())
}

fn people(path: &Path) -> Result<Vec<Person>, Box<dyn Error>> {
    let person = |pair: &[i32]| Person {
        id: pair[0],
        camera: pair[1] as u32,
    };
    Ok(integers(path)?.chunks_exact(2).map(person).collect())
}

/// Runs `work` on two ranks with the same tensors. Returns rank 0's result and the fastest time in
/// seconds.
fn ranks<T: Send>(
    tensors: &[&Tensor],
    work: impl Fn(&[Tensor], &mut dyn ProcessGroup) -> Result<T, KernelError> + Sync,
) -> Result<(T, f64), Box<dyn Error>> {
    let mut best = None;
    for _ in 0..RUNS {
        let copy = || {
            tensors
                .iter()
                .map(|tensor| tensor.shallow_clone())
                .collect::<Vec<_>>()
        };
        let copies = Mutex::new(vec![copy(), copy()]);
        let exchange = BufferLayout {
            shards: 4,
            values: 1,
        };
        let begin = Instant::now();
        let mut results = threads::run(2, exchange, |gang| {
            let own = copies.lock().unwrap_or_else(PoisonError::into_inner).pop();
            work(&own.unwrap_or_default(), gang)
        });
        let seconds = begin.elapsed().as_secs_f64();
        let result = results.remove(0)?;
        if best.as_ref().is_none_or(|(_, least)| seconds < *least) {
            best = Some((result, seconds));
        }
    }
    best.ok_or_else(|| "no runs".into())
}

fn main() -> Result<(), Box<dyn Error>> {
    enter_executor_environment()?;
    evoring_torch::initialize();
    let folder = std::env::args()
        .nth(1)
        .ok_or("usage: reid DIR, where DIR holds the output of usual.py")?;
    let folder = Path::new(&folder);
    let usual: Value = serde_json::from_slice(&std::fs::read(folder.join("usual.json"))?)?;
    let usual = |name: &str| usual[name].as_f64().unwrap_or(f64::NAN);

    let rows = features(&folder.join("features.f32"), FEATURES)?;
    let settings = Clusters {
        k1: 30,
        k2: 6,
        eps: 0.6,
        min_samples: 4,
        label_noise: 0.0,
    };
    peak_megabytes()?;
    let before = peak_megabytes()?;
    let (labels, cluster_seconds) =
        ranks(&[&rows], |rows, gang| cluster(&rows[0], &settings, gang))?;
    let megabytes = peak_megabytes()? - before;
    drop(rows);
    let labelled = integers(&folder.join("labels.i32"))?;
    let clusters = labels.iter().flatten().max().map_or(0, |last| last + 1);

    let [queries, gallery] =
        ["queries.f32", "gallery.f32"].map(|name| features(&folder.join(name), FEW_FEATURES));
    let [wanted, seen] = ["wanted.i32", "seen.i32"].map(|name| people(&folder.join(name)));
    let (queries, gallery, wanted, seen) = (queries?, gallery?, wanted?, seen?);
    let (found, rank_seconds) = ranks(&[&queries, &gallery], |tensors, gang| {
        let ranking = Ranking {
            queries: &tensors[0],
            query_ids: &wanted,
            gallery: &tensors[1],
            gallery_ids: &seen,
        };
        score(ranking, false, gang)
    })?;
    let scores = found.scores.unwrap_or_default();
    let result = json!({
        "cluster_seconds": cluster_seconds,
        "cluster_times_faster": usual("cluster_seconds") / cluster_seconds,
        "cluster_megabytes": megabytes,
        "cluster_memory_share": megabytes / usual("cluster_megabytes"),
        "clusters": [clusters, usual("clusters")],
        "same_clusters": adjusted_rand_index(&labels, &labelled),
        "rank_seconds": rank_seconds,
        "rank_times_faster": usual("rank_seconds") / rank_seconds,
        "mAP_difference": f64::from(scores.mean_ap) - usual("mAP"),
        "rank_1_difference": f64::from(scores.cmc[0]) - usual("rank_1"),
    });
    println!("{result}");
    Ok(())
}
