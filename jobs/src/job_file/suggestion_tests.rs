//! Tests that keys familiar from other tools are either accepted or answered with a hint naming the
//! right key.

use super::parse;
use crate::kinds::reid::ReidDriver;

const STANDARD_KEYS: &str = r#"name = "standard-keys"
kind = "reid.train"
[data]
set = "synthetic"
[encoder]
name = "resnet50"
pretrained = true
[train]
batch_size = 64
lr = 0.00035
num_instances = 4
color_jitter = 0.2
[clusters]
k1 = 30
k2 = 6
eps = 0.6
min_samples = 4
[objective]
ema_decay = 0.999
"#;

#[test]
fn standard_reid_keys_are_accepted_or_corrected() {
    let messages = parse("job.toml", STANDARD_KEYS).unwrap_err().messages;
    assert_eq!(messages.len(), 1, "{messages:#?}");
    assert!(messages[0].starts_with("job.toml:10: train.lr:"));
    assert!(messages[0].ends_with("did you mean \"learning_rate\"?"));

    let text = STANDARD_KEYS.replace("lr =", "learning_rate =");
    let job = parse("job.toml", &text.replace("= 64", "= 128")).unwrap();
    let driver: &ReidDriver = job.driver.downcast().unwrap();
    let call = driver.calls().last().unwrap();
    assert_eq!(
        (call.recipe.num_identities, call.recipe.num_instances),
        (32, 4)
    );
    assert!(call.weights.is_some());
}

/// Checks the "did you mean" hints for a job file of `kind` with the lines `base`. Each line of
/// `cases` is `DOTTED.KEY = VALUE -> HINT`, where `none` stands for no hint.
fn check(kind: &str, base: &str, cases: &str) {
    let hint = |line: &str| {
        let text = format!("name = 'x'\nkind = '{kind}'\n{line}\n{base}");
        let messages = parse("job.toml", &text).unwrap_err().messages;
        let message = messages.iter().find(|text| text.starts_with("job.toml:3:"));
        let hint = message.unwrap().split_once("; did you mean ");
        hint.map_or("none", |(_, hint)| hint)
            .replace(['"', '?'], "")
    };
    let cases = cases
        .lines()
        .map(|case| case.trim().split_once(" -> ").unwrap());
    let wrong: Vec<_> = cases
        .map(|(line, expected)| (line, expected, hint(line)))
        .filter(|(_, expected, hint)| hint != expected)
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn training_keys() {
    let cases = "train.lr = 1 -> learning_rate
        train.learning-rate = 1 -> learning_rate
        train.lerning_rate = 1 -> learning_rate
        train.batch = 8 -> batch_size
        train.bs = 8 -> batch_size
        train.batchSize = 8 -> batch_size
        train.per_device_train_batch_size = 8 -> batch_size
        train.wd = 1 -> weight_decay
        train.num_epochs = 1 -> epochs
        train.max_epochs = 1 -> epochs
        train.num_train_epochs = 1 -> epochs
        train.warmup_epochs = 1 -> warmup_steps
        train.world_size = 1 -> ranks
        train.amp = true -> none
        train.optimizer = 'sgd' -> none
        train.num_workers = 4 -> none
        network.arch = 'a' -> name
        network.backbone = 'a' -> name
        network.img_size = 8 -> input_size
        network.name = 'mobilenet_v2' -> mobilenetv2
        data.root = 'a' -> folder
        data.name = 'a' -> set
        data.n_classes = 2 -> num_classes";
    check("train.classify", "data.set = 'shapes'", cases);
}

#[test]
fn sections_and_misplaced_keys() {
    let cases = "epochs = 1 -> epochs in [train]
        lr = 1 -> learning_rate in [train]
        model = 'resnet50' -> name in [encoder]
        model.name = 'resnet50' -> the section [encoder]
        optimizer.lr = 1 -> the section [train]
        loss.margin = 1 -> the section [objective]
        train.seed = 1 -> seed at the top level
        train.eps = 1 -> eps in [clusters]
        train.pretrained = true -> pretrained in [encoder]
        data.batch_size = 8 -> batch_size in [train]
        data.sources = 'a' -> set
        objective.momentum = 1 -> ema_decay
        method = 'unsupervised' -> pseudo-label";
    check("reid.train", "data.set = 'synthetic'", cases);
}

#[test]
fn search_keys() {
    let cases = "search.pop_size = 8 -> population_size
        search.n_trials = 8 -> evaluations
        search.direction = 'minimize' -> directions
        program.time_limit = 8 -> timeout";
    let base = "program.command = ['a']\ngenome.x = { bits = 1 }";
    check("evolve.command", base, cases);
    let cases = "search.ngen = 8 -> generations
        search.cxpb = 1 -> crossover_rate
        search.n_trials = 8 -> generations
        search.direction = 'minimize' -> none
        search.populaton = 8 -> population_size";
    let base = "data.set = 'fashion-mnist'\nnetwork.name = 'lenet'";
    check("evolve.prune", base, cases);
}

#[test]
fn kinds_and_layer_types() {
    let layer = |layer: &str| {
        format!("kind = 'train.classify'\ndata.set = 'shapes'\nnetwork.layers = [{{ {layer} }}]")
    };
    for (text, expected) in [
        ("kind = 'reid'".to_owned(), "mean \"reid.train\"?"),
        (
            "kind = 'allreduce'".to_owned(),
            "mean \"benchmark.allreduce\"?",
        ),
        (layer("type = 'Linear'"), "mean \"dense\"?"),
        (layer("type = 'MaxPool2d'"), "mean \"max-pool\"?"),
        (layer("type = 'dropout', p = 0.125"), "a multiple of 0.01"),
    ] {
        let error = parse("job.toml", &format!("name = 'x'\n{text}")).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
