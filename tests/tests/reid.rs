//! Unsupervised re-identification training improves mAP substantially and produces identical
//! artifacts on one worker and on two with a killed executor. `evoring reid search` then retrieves
//! the right identity from a directory of synthetic images.

use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, Kernels, exclusive};
use evoring_tests::scenario::{Victim, run_with_kills};
use serde_json::Value;
use std::path::Path;

const JOB: &str = r#"
name = "people"
kind = "reid.train"
[data]
set = "synthetic"
[train]
epochs = 8
checkpoint_steps = 10
"#;

/// Returns the job's view from `evoring show`.
fn show(cluster: &Cluster, job: u64) -> Value {
    let output = cluster.run(&["show", &job.to_string(), "--json"]);
    assert!(output.status.success(), "{}", cluster.logs());
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Writes images of six identities with distinct clothing from two cameras, one of them darker.
fn write_gallery(folder: &Path) {
    let clothes = [
        [[200, 40, 40], [40, 40, 160]],
        [[40, 180, 60], [90, 60, 30]],
        [[230, 210, 60], [60, 60, 60]],
        [[150, 60, 180], [200, 200, 200]],
        [[60, 120, 220], [200, 120, 40]],
        [[230, 130, 180], [30, 90, 60]],
    ];
    for (person, [shirt, trousers]) in clothes.into_iter().enumerate() {
        for (camera, light) in [(1u8, 10u32), (2, 8)] {
            let picture = image::RgbImage::from_fn(16, 32, |x, y| {
                let colour: [u32; 3] = match (x, y) {
                    (4..12, 8..18) => shirt,
                    (5..11, 18..28) => trousers,
                    _ => [130, 125, 120],
                };
                image::Rgb(colour.map(|value| (value * light / 10) as u8))
            });
            let name = format!("{:04}_c{camera}.png", person + 1);
            picture.save(folder.join(name)).expect("write the image");
        }
    }
}

#[test]
fn reid_training_is_reproducible_and_retrieves_identities() {
    let _alone = exclusive();
    let calm = Cluster::start(1);
    let job = calm.submit(JOB);
    let view = calm.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", calm.logs());
    let expected = show(&calm, job);
    let metric = |name: &str| expected["metrics"][name].as_f64().unwrap_or(f64::NAN);
    assert!(
        metric("mAP") > metric("mAP before training") + 30.0 && metric("rank-1") > 80.0,
        "{expected}"
    );

    let (cluster, job) = run_with_kills(Kernels::Real, JOB, &[("train", Victim::Executor)]);
    assert_eq!(show(&cluster, job)["artifacts"], expected["artifacts"]);

    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    let model = folder.path().join("model");
    let fetched = cluster.run(&["fetch", &job.to_string(), model.to_str().expect("UTF-8")]);
    assert!(fetched.status.success(), "{}", cluster.logs());
    drop(cluster);
    let people = folder.path().join("people");
    std::fs::create_dir(&people).expect("create the gallery directory");
    write_gallery(&people);
    let search = binaries::evoring(folder.path())
        .args(["reid", "search", "model", "people/0003_c1.png", "people"])
        .args(["--top-k", "3", "--out", "out"])
        .output()
        .expect("evoring starts");
    let said = String::from_utf8_lossy(&search.stderr);
    assert_eq!(search.status.code(), Some(0), "{said}");
    let found =
        std::fs::read(folder.path().join("out/matches.json")).expect("read the search results");
    let found: Value = serde_json::from_slice(&found).expect("JSON");
    assert_eq!(found[0]["file"], "0003_c2.png", "{found}");
    assert_eq!(found.as_array().map(Vec::len), Some(3));
}
