//! A classifier trained on a directory of synthetic shapes is accurate and has identical artifacts
//! on one worker and on two with a killed executor. `evoring predict` then classifies images from
//! another directory.

use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, Kernels, exclusive};
use evoring_tests::scenario::{Victim, run_with_kills};
use std::path::Path;

/// Writes an image of a bright cross or ring on a dark background, at a position that depends on
/// `number`.
fn draw(folder: &Path, number: u32, is_ring: bool) {
    let (left, top) = (6 + number % 5, 6 + number / 5 % 5);
    let picture = image::GrayImage::from_fn(28, 28, |x, y| {
        let (right, down) = (x.abs_diff(left + 6), y.abs_diff(top + 6));
        let is_bright = match is_ring {
            true => (4..=5).contains(&right.max(down)),
            false => right.min(down) == 0 && right.max(down) < 6,
        };
        image::Luma([if is_bright {
            230
        } else {
            20 + (number % 7) as u8
        }])
    });
    std::fs::create_dir_all(folder).expect("create a directory");
    let file = folder.join(format!("{number:03}.png"));
    picture.save(file).expect("write the image");
}

#[test]
fn trains_a_classifier_from_a_directory() {
    let _alone = exclusive();
    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    let (images, others) = (folder.path().join("images"), folder.path().join("others"));
    for number in 0..75 {
        draw(&images.join("cross"), number, false);
        draw(&images.join("ring"), number, true);
    }
    draw(&others.join("deep"), 7, true);
    std::fs::write(others.join("broken.png"), "no picture").expect("a file");
    let job = format!(
        "name = \"shapes\"\nkind = \"train.classify\"\n[data]\nfolder = {:?}\n[network]\nname = \"lenet\"\n[train]\nepochs = 30\ncheckpoint_steps = 10\n",
        images.display().to_string()
    );

    let calm = Cluster::start(1);
    let id = calm.submit(&job);
    let view = calm.wait_for_end(id);
    assert_eq!(view["status"], "finished", "{view}\n{}", calm.logs());
    let expected = calm.job(id).expect("the job");
    let accuracy = expected["metrics"]["accuracy"].as_f64().unwrap_or(0.0);
    assert!(accuracy > 90.0, "{expected}");
    drop(calm);

    let (cluster, id) = run_with_kills(Kernels::Real, &job, &[("train", Victim::Executor)]);
    assert_eq!(
        cluster.job(id).expect("the job")["artifacts"],
        expected["artifacts"]
    );
    let model = folder.path().join("model");
    let text = |path: &Path| path.to_str().expect("UTF-8").to_owned();
    let fetched = cluster.run(&["fetch", &id.to_string(), &text(&model)]);
    assert!(fetched.status.success(), "{}", cluster.logs());
    drop(cluster);

    let out = folder.path().join("out");
    let output = binaries::evoring(folder.path())
        .args([
            "predict",
            &text(&model),
            &text(&others),
            "--workers",
            "1",
            "--out",
            &text(&out),
        ])
        .output()
        .expect("evoring starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{printed}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let found = std::fs::read(out.join("predictions.json")).expect("predictions");
    let found: serde_json::Value = serde_json::from_slice(&found).expect("JSON");
    assert_eq!(found[0]["file"], "broken.png");
    assert!(found[0]["prediction"].is_null(), "{found}");
    assert_eq!(found[1]["prediction"], "ring", "{found}");
}
