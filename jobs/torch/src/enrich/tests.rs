//! End-to-end tests of learning and proposing missing objects on synthetic room scenes.

use super::propose::Propose;
use super::train::Train;
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::kinds::enrich::{Proposal, ProposeCall, Scenes, TRAIN, TrainCall, TrainResult};
use evoring_protocol::work::KernelName;
use evoring_runtime::kernel::{GangKernel, Work};
use evoring_runtime::process_group::threads;
use evoring_runtime::recorder::Recorder;
use evoring_runtime::step_loop;
use std::path::{Path, PathBuf};

static NAME: KernelName = TRAIN;

fn work<'a>(payload: &'a [u8], scratch: &'a Path) -> Work<'a> {
    Work {
        kernel: &NAME,
        payload,
        inputs: &[],
        digests: &[],
        scratch,
    }
}

/// The network recalls missing objects better than the class-frequency baseline (22%), with
/// identical results for any rank count and after resuming.
#[test]
fn any_number_of_ranks_finds_missing_objects() {
    crate::initialize();
    let folder = tempfile::tempdir().unwrap();
    let payload = encode(&TrainCall {
        scenes: Scenes::Rooms { seed: 5 },
        vocabulary_sizes: [0; 2],
        epochs: 12,
        batch_size: 128,
        learning_rate: 0.01,
        seed: 5,
        shards: 4,
        checkpoint_steps: 100,
    });
    let run = |ranks: u32, resume: Option<&(u64, PathBuf)>| {
        let exchange = Train.exchange(&work(&payload, Path::new(""))).unwrap();
        let results = threads::run(ranks, exchange, |gang| {
            let scratch = folder.path().join(format!("{ranks}-{}", gang.rank()));
            let mut recorder = Recorder::default();
            let resume = resume.map(|(step, path)| (*step, path.as_path()));
            let output = step_loop::run(
                &Train,
                &work(&payload, &scratch),
                resume,
                &mut None,
                gang,
                &mut recorder,
            );
            let result: TrainResult = decode(&output.unwrap().value).unwrap();
            (result, recorder.0)
        });
        results.into_iter().next().unwrap()
    };
    let (one, checkpoints) = run(1, None);
    assert!(one.recall > 0.27, "{one:?}");
    assert!(
        one.recall_upper_bound.unwrap() > one.cooccurrence_recall
            && one.valid_relations.unwrap() > 0.8,
        "{one:?}"
    );
    assert_eq!(run(4, None).0, one);
    assert_eq!(checkpoints[0].0, 100);
    assert_eq!(run(2, Some(&checkpoints[0])).0, one);

    check_proposals(&folder.path().join("1-0"));
}

/// Checks that proposed objects are sorted by probability and cite related and supporting objects.
fn check_proposals(model: &Path) {
    let payload = encode(&ProposeCall {
        model: model.display().to_string(),
        scene: "bed, lamp on table".to_owned(),
        top_k: 4,
    });
    let scratch = model.join("proposals");
    let work = work(&payload, &scratch);
    let exchange = Propose.exchange(&work).unwrap();
    threads::run(1, exchange, |gang| {
        step_loop::run(
            &Propose,
            &work,
            None,
            &mut None,
            gang,
            &mut Recorder::default(),
        )
        .unwrap();
    });
    let proposals = std::fs::read(scratch.join("proposals.json")).unwrap();
    let proposals: Vec<Proposal> = serde_json::from_slice(&proposals).unwrap();
    assert_eq!(proposals.len(), 4);
    assert!(proposals.is_sorted_by(|one, next| one.probability >= next.probability));
    let given = ["bed", "lamp", "table"];
    for proposal in &proposals {
        assert!(!given.contains(&&*proposal.object), "{proposal:?}");
        let names_given = |text: &String| given.iter().any(|name| text.ends_with(name));
        assert!(proposal.relations.iter().all(names_given), "{proposal:?}");
    }
    let because = proposals.iter().filter_map(|one| one.evidence.as_ref());
    let because: Vec<_> = because.collect();
    assert!(!because.is_empty(), "{proposals:?}");
    assert!(
        because
            .iter()
            .all(|(object, gain)| given.contains(&&**object) && *gain > 0.0)
    );
    assert!(scratch.join("scene.json").exists());
}
