use super::*;
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::job_file;
use evoring_jobs::kinds::graph::AgreementGraph;
use evoring_runtime::kernel::MapKernel;
use std::path::Path;

/// Runs graph distillation for one seed, from a `graph.lsp` job file that contains `lines`.
fn run(lines: &str, folder: &Path) -> Result<DistillResult, KernelError> {
    crate::initialize();
    let text = format!("name = \"x\"\nkind = \"graph.lsp\"\n{lines}\n");
    let driver = job_file::parse("job.toml", &text).unwrap().driver;
    let call = driver.downcast::<graph::GraphDriver>().unwrap().call();
    let item = encode(&DistillItem {
        seed: 3,
        save_artifacts: true,
    });
    let work = Work {
        kernel: &graph::DISTILL,
        payload: &encode(call),
        inputs: &[],
        digests: &[],
        scratch: folder,
    };
    let output = tch::no_grad(|| Distill.item(&work, &item))?;
    assert!(output.value.len() <= evoring_protocol::limits::RESULT_BYTES);
    Ok(decode(&output.value).unwrap())
}

/// After 80 steps the teacher beats a student trained on labels alone, local structure distillation
/// brings a student closer to the teacher, and a rerun is identical.
#[test]
fn students_learn_structure() {
    let folder = tempfile::tempdir().unwrap();
    let lines = "[data]\nset = \"sbm\"\n[train]\nsteps = 80\n";
    let found = run(lines, folder.path()).unwrap();
    let [labels, lsp] = [Method::Labels, Method::Lsp].map(|method| method as usize);
    assert!(found.scores[0] > found.scores[labels] + 5.0, "{found:?}");
    assert!(found.kl_divergences[0] == 0.0, "{found:?}");
    assert!(
        found.kl_divergences[lsp] < 0.7 * found.kl_divergences[labels],
        "{found:?}"
    );
    let picture = std::fs::read(folder.path().join("graph.json")).unwrap();
    let picture: AgreementGraph = serde_json::from_slice(&picture).unwrap();
    assert_eq!(picture.nodes.len(), picture.agreement[0].1.len());
    assert!(
        picture
            .nodes
            .iter()
            .flatten()
            .all(|place| (0.0..=1.0).contains(place))
    );
    assert_eq!(run(lines, folder.path()).unwrap(), found);
}

/// Distillation also works on point clouds and on a single-label graph loaded from files.
#[test]
fn clouds_and_classes_are_learned() {
    let folder = tempfile::tempdir().unwrap();
    let read = || -> AgreementGraph {
        let picture = std::fs::read(folder.path().join("graph.json")).unwrap();
        serde_json::from_slice(&picture).unwrap()
    };
    let lines = "[data]\nset = \"solids\"\n[train]\nsteps = 30\n";
    let found = run(lines, folder.path()).unwrap();
    // Chance accuracy is 12.5% with eight classes.
    assert!(found.scores.iter().all(|score| *score > 20.0), "{found:?}");
    assert_eq!(read().nodes.len(), 128);

    let edges = |first: i64| {
        (first..first + 40).flat_map(move |a| (a + 1..first + 40).map(move |b| [a, b]))
    };
    let edges: Vec<String> = edges(0)
        .chain(edges(40))
        .map(|[a, b]| format!("{a} {b}\n"))
        .collect();
    std::fs::write(folder.path().join("edges.txt"), edges.concat()).unwrap();
    let classes: Vec<u8> = (0..80i64)
        .flat_map(|node| (node / 40).to_le_bytes())
        .collect();
    let classes = crate::data::tests::npy("<i8", "80", &classes);
    std::fs::write(folder.path().join("labels.npy"), classes).unwrap();
    let place = |name: &str| folder.path().join(name).display().to_string();
    let lines = format!(
        "[data]\nedges = {:?}\nlabels = {:?}\n[train]\nsteps = 60\n",
        place("edges.txt"),
        place("labels.npy")
    );
    let found = run(&lines, folder.path()).unwrap();
    assert!(found.scores[0] > 95.0, "{found:?}");
    let agreement = read().agreement;
    let mut shares = agreement.iter().flat_map(|(_, shares)| shares);
    assert!(
        shares.all(|share| [0.0, 1.0].contains(share)),
        "{agreement:?}"
    );
}

/// The manual GAT backward pass matches central finite differences for every seventh parameter,
/// with a loss on logits, hidden features and the adapter.
#[test]
fn attention_gradients_match_finite_differences() {
    crate::initialize();
    let sides = synthetic::stochastic_block_model(5, 0.5);
    let batch = &sides.train[0];
    let size = evoring_jobs::kinds::graph::NetworkSize {
        hidden_channels: vec![3, 2],
        heads: 2,
    };
    let mut network = Network::new(&size, [16, 10], false, Some(3), 1);
    let links = batch.with_loops();
    let pass = |network: &Network| {
        let seen = network.run(batch, &links, true);
        let adapted = seen.adapted.square().mean(tch::Kind::Float);
        let hidden = seen.hidden.sin().mean(tch::Kind::Float);
        let loss = (&seen.logits * &batch.labels).mean(tch::Kind::Float) + adapted + hidden;
        (loss, seen)
    };
    let mut found = vec![0f32; network.model.all_reduce_len()];
    let (loss, seen) = pass(&network);
    network
        .write_gradients(&loss, &seen, &links, &mut found)
        .unwrap();
    let largest = found.iter().fold(0f32, |most, slope| most.max(slope.abs()));
    for place in (0..found.len()).step_by(7) {
        let mut at = |change: f32| {
            network.model.update(|values, _| values[place] += change);
            pass(&network).0.double_value(&[])
        };
        let (above, below) = (at(0.01), at(-0.02));
        at(0.01);
        let expected = ((above - below) / 0.02) as f32;
        let gap = (found[place] - expected).abs();
        assert!(
            gap < 0.02 * largest,
            "parameter {place}: analytic gradient {}, numerical gradient {expected}",
            found[place]
        );
    }
}
