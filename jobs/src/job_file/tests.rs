//! Tests of job file parsing and error messages.

use super::*;
use crate::kinds::prune::{PruneJob, PruneKind};
use evoring_protocol::job::{Policy, Resources};
use proptest::prelude::*;

const MINIMAL_JOB: &str = "name = \"a\"\nkind = \"evolve.prune\"\n[data]\nset = \"fashion-mnist\"\n[network]\nname = \"lenet\"\n";

fn job(text: &str) -> PruneJob {
    let driver = parse("job.toml", text).unwrap().driver;
    driver
        .downcast::<PruneKind>()
        .unwrap()
        .one_shot()
        .unwrap()
        .job()
        .clone()
}

fn parse_with_fields(file: &str, text: &str) -> (Result<JobSpec, JobFileError>, Vec<String>) {
    let parsed = read(file, text, Trust::Operator).unwrap();
    (parsed.job, parsed.fields)
}

fn messages(text: &str) -> Vec<String> {
    parse("job.toml", text).unwrap_err().messages
}

/// Adds `lines` to `section` of the minimal job file and returns the single resulting error
/// message.
fn message(section: &str, lines: &str) -> String {
    let header = format!("[{section}]\n");
    let text = match MINIMAL_JOB.contains(&header) {
        true => MINIMAL_JOB.replace(&header, &format!("{header}{lines}\n")),
        false => format!("{MINIMAL_JOB}{header}{lines}\n"),
    };
    let messages = messages(&text);
    assert_eq!(messages.len(), 1, "{messages:#?}");
    messages[0].clone()
}

/// The limit on TOML tokens per job file is enforced exactly, before parsing.
#[test]
fn token_count_is_limited() {
    let numbers = |count: usize| format!("{MINIMAL_JOB}a = [{}]", "1,".repeat(count));
    let left = MAX_TOKENS - count_tokens(&numbers(0));
    let fits = numbers(left / 2) + &"\n".repeat(left % 2);
    assert!(
        messages(&fits)[0].contains("unknown field"),
        "{:?}",
        messages(&fits)
    );
    for text in [fits.clone() + "\n", "a ".repeat(MAX_TOKENS + 1)] {
        let refused = "job.toml:1: expected a job file of at most 16384 TOML tokens, got 16385; shorten its lists";
        assert_eq!(messages(&text), [refused]);
        let error = with_absolute_paths("job.toml", &text, "/folder").unwrap_err();
        assert_eq!(error.messages, [refused]);
    }
}

/// A minimal pruning job file gets the defaults documented in `docs/job-file.md`.
#[test]
fn smallest_job_has_the_defaults() {
    let job = job(MINIMAL_JOB);
    assert_eq!(job.network.genes(), 570);
    assert_eq!(job.data.shape, [1, 28, 28]);
    assert_eq!(
        (job.data.fitness_images, job.data.validation_images),
        (2_000, 8_000)
    );
    assert_eq!(
        (job.search.breeding.population_size, job.search.generations),
        (32, 50)
    );
    assert_eq!((job.shards, job.train.ranks), (4, [1, 4]));
    assert_eq!(
        job.finetune.recipe.learning_rate,
        job.train.recipe.learning_rate / 10.0
    );
    assert!(job.baselines.l1_allocations >= 48);
    for preset in ["default", "paper"] {
        let job = super::tests::job(&format!("{MINIMAL_JOB}[search]\npreset = \"{preset}\"\n"));
        let breeding = job.search.breeding;
        let rates = [
            breeding.reproduction_rate,
            breeding.crossover_rate,
            breeding.mutation_rate,
        ];
        assert_eq!(rates, [0.2, 0.7, 0.1]);
        assert_eq!(job.search.lambda, 0.3);
        let is_paper = (breeding.num_elites, breeding.offspring_mutation_prob) == (1, 0.0);
        assert_eq!(is_paper, preset == "paper");
    }
}

/// The example job file is valid.
#[test]
fn the_example_is_valid() {
    let spec = parse(
        "prune-fashion.toml",
        include_str!("../../../examples/prune-fashion.toml"),
    )
    .unwrap();
    assert_eq!(
        (spec.name.as_str(), spec.kind.as_str()),
        ("prune-fashion", "evolve.prune")
    );
    assert_eq!(spec.min_ranks, 1);
}

/// Errors name the file, line, field, expected and actual value, and closest valid name.
#[test]
fn errors_name_the_field() {
    let cases = [
        (
            "search",
            "populaton = 32",
            "job.toml:8: search.populaton: unknown field; [search] may have fitness, preset, ",
            "; did you mean \"population_size\"?",
        ),
        (
            "search",
            "population_size = \"32\"",
            "job.toml:8: search.population_size: expected an integer from 1 to 4096",
            "got \"32\"",
        ),
        (
            "search",
            "population_size = 0",
            "job.toml:8: search.population_size: expected an integer from 1 to 4096",
            "got 0",
        ),
        (
            "search",
            "\n\npopulation_size = -1",
            "job.toml:10: search.population_size",
            "got -1",
        ),
        (
            "search",
            "lambda = nan",
            "search.lambda: expected a number from 0 to 100",
            "got NaN",
        ),
        (
            "search",
            "lambda = inf",
            "search.lambda: expected a number from 0 to 100",
            "got inf",
        ),
        (
            "search",
            "reproduction_rate = 1.5",
            "search.reproduction_rate: expected a number from 0 to 1",
            "got 1.5",
        ),
        (
            "search",
            "reproduction_rate = 0.5",
            "search: expected reproduction_rate + crossover_rate + mutation_rate = 1",
            "",
        ),
        (
            "search",
            "num_elites = 40",
            "search.num_elites: expected at most the population (32)",
            "got 40",
        ),
        (
            "search",
            "keep_rates = [0.9, 0.2]",
            "search.keep_rates: expected [low, high]",
            "got [0.9, 0.2]",
        ),
        (
            "search",
            "crossover = \"two_point\"",
            "search.crossover: expected \"two-point\" or \"uniform\"",
            "did you mean \"two-point\"?",
        ),
        (
            "network",
            "layers = []",
            "network.name: expected either a name or layers",
            "",
        ),
        (
            "train",
            "ranks = 0",
            "train.ranks: expected \"MIN..MAX\" with 1 ≤ MIN ≤ MAX ≤ 4 (shards)",
            "got 0",
        ),
        (
            "train",
            "ranks = \"0..4\"",
            "train.ranks: expected",
            "got \"0..4\"",
        ),
        (
            "train",
            "ranks = \"1..8\"",
            "train.ranks: expected",
            "got \"1..8\"",
        ),
        (
            "train",
            "shards = 3",
            "train.shards: expected a power of two from 1 to 4096",
            "got 3",
        ),
        (
            "train",
            "batch_size = 126",
            "train.batch_size: expected a multiple of shards (4)",
            "got 126",
        ),
        (
            "train",
            "batch_size = 50004",
            "job.toml:8: train.batch_size: expected at most 50000, the size of the training set",
            "got 50004",
        ),
        (
            "data",
            "train_images = 127",
            "job.toml:4: train.batch_size: expected at most 127, the size of the training set",
            "got 128",
        ),
        (
            "finetune",
            "batch_size = 50004",
            "job.toml:8: finetune.batch_size: expected at most 50000",
            "got 50004",
        ),
        (
            "train",
            "momentum = true",
            "train.momentum: expected a number",
            "got true",
        ),
        (
            "train",
            "horizontal_flip = 1",
            "train.horizontal_flip: expected true or false",
            "got 1",
        ),
        (
            "data",
            "fitness_images = 59000",
            "data: fitness_images (59000)",
            "got 67001",
        ),
        (
            "data",
            "npz = \"x.npz\"",
            "data.set: expected exactly one of set, idx, folder, npz",
            "got set and npz",
        ),
        (
            "data",
            "num_classes = 5",
            "data: fashion-mnist has 10 classes",
            "got 5",
        ),
        (
            "serach",
            "",
            "job.toml:7: serach: unknown field; the file may have name, kind, seed",
            "did you mean the section [search]?",
        ),
    ];
    for (section, lines, start, end) in cases {
        let message = message(section, lines);
        assert!(
            message.contains(start) && message.ends_with(end),
            "{lines}: {message}"
        );
    }
    let unknown = messages(&MINIMAL_JOB.replace("\"lenet\"", "\"lennet\""));
    assert_eq!(
        unknown,
        [
            "job.toml:6: network.name: expected \"lenet\" or \"vgg-small\", got \"lennet\"; did you mean \"lenet\"?"
        ]
    );
    let set = messages(&MINIMAL_JOB.replace("\"fashion-mnist\"", "\"fashion-mnits\""));
    assert_eq!(
        set,
        [
            "job.toml:4: data.set: expected \"fashion-mnist\", \"shapes\" or \"stripes\", got \"fashion-mnits\"; did you mean \"fashion-mnist\"?"
        ]
    );
    // Independent of the list of registered kinds.
    let kind = messages(&MINIMAL_JOB.replace("evolve.prune", "evolve.prone")).remove(0);
    let said = "got \"evolve.prone\"; did you mean \"evolve.prune\"?";
    assert!(
        kind.starts_with("job.toml:2: kind: expected \"evolve.prune\"") && kind.ends_with(said),
        "{kind}"
    );
    assert_eq!(messages("x = \n").len(), 1);
    assert!(messages("a = 1\nx = = 2\n")[0].starts_with("job.toml:2: not TOML: "));
    let vgg = messages(&MINIMAL_JOB.replace("\"lenet\"", "\"vgg-small\""));
    assert!(
        vgg[0].contains("has images of shape [1, 28, 28], which can only be downsampled by an integer factor; the network expects [3, 32, 32]"),
        "{vgg:?}"
    );
}

/// Pruning jobs too large for the coordinator to process an event in 10 ms are rejected.
#[test]
fn driver_step_cost_is_bounded() {
    let message = message("search", "population_size = 2000");
    assert!(
        message
            .ends_with("search.population_size: expected at most 1269 with 570 filters, got 2000"),
        "{message}"
    );
    let convolution = "{ type = \"conv\", filters = 1, kernel_size = 1 },";
    let deep = format!(
        "input_size = [1, 28, 28]\nlayers = [{}{{ type = \"flatten\" }}, {{ type = \"dense\", units = 10 }}]",
        convolution.repeat(250)
    );
    let text =
        MINIMAL_JOB.replace("name = \"lenet\"", &deep) + "[baselines]\nl1_allocations = 21\n";
    assert!(
        messages(&text)[0]
            .contains("expected at most 20 width allocations for this network, got 21")
    );
}

/// Shard counts whose gradients exceed the host memory limit are rejected.
#[test]
fn shards_are_bounded_by_the_network() {
    let wide = "input_size = [1, 100, 100]\nlayers = [{ type = \"flatten\" }, { type = \"dense\", units = 10000 }, { type = \"dense\", units = 10 }]";
    let text = |shards: u32| {
        let network = with_custom_dataset("name = \"lenet\"", wide);
        format!("{network}[train]\nshards = {shards}\nbatch_size = 64\n")
    };
    assert_eq!(
        messages(&text(64)),
        [
            "job.toml:9: train.shards: expected at most 42 for a network of 100110011 values, each shard has its own gradients; got 64"
        ]
    );
    assert_eq!(job(&text(32)).shards, 32);
}

/// A pruning search's `num_finalists` is limited so that their masks fit in `finalists.json`.
#[test]
fn finalists_are_bounded_by_their_genes() {
    let wide = "input_size = [1, 8, 8]\nlayers = [{ type = \"flatten\" }, { type = \"dense\", units = 16000 }, { type = \"dense\", units = 10 }]";
    let text = |finalists| {
        let network = with_custom_dataset("name = \"lenet\"", wide);
        format!("{network}[search]\nnum_finalists = {finalists}\n")
    };
    assert_eq!(
        messages(&text(64)),
        ["job.toml:9: search.num_finalists: expected at most 63 with 16000 filters, got 64"]
    );
    assert_eq!(job(&text(63)).search.num_finalists, 63);
}

/// Returns the minimal job file with a custom dataset and with `from` replaced by `to`.
fn with_custom_dataset(from: &str, to: &str) -> String {
    MINIMAL_JOB
        .replace(from, to)
        .replace("set = \"fashion-mnist\"", "npz = \"x.npz\"")
}

/// Batch sizes that give batch norm one value per channel and shard are rejected.
#[test]
fn batch_norm_gets_two_values_of_a_channel() {
    let text = |layers: &str, sections: &str| {
        let network = format!(
            "input_size = [1, 3, 3]\nlayers = [{layers} {{ type = \"dense\", units = 10 }}]"
        );
        with_custom_dataset("name = \"lenet\"", &network) + sections
    };
    let dense =
        "{ type = \"flatten\" }, { type = \"dense\", units = 5 }, { type = \"batch-norm\" },";
    let reason = "batch norm in layer 2 needs 2 values of each channel in every shard";
    let cases = [
        (
            "[train]\nshards = 8\nbatch_size = 8\n",
            "job.toml:10: train.batch_size: expected at least 16 with 8 shards, got 8",
        ),
        (
            "[train]\nshards = 128\n",
            "job.toml:9: train.batch_size: expected at least 256 with 128 shards, got 128",
        ),
        (
            "[finetune]\nbatch_size = 4\n",
            "job.toml:9: finetune.batch_size: expected at least 8 with 4 shards, got 4",
        ),
    ];
    for (sections, expected) in cases {
        assert_eq!(
            messages(&text(dense, sections)),
            [format!("{expected}: {reason}")]
        );
    }
    job(&text(dense, "[train]\nbatch_size = 8\n"));
    let conv = |kernel| {
        format!(
            "{{ type = \"conv\", filters = 2, kernel_size = {kernel} }}, {{ type = \"batch-norm\" }}, {{ type = \"flatten\" }},"
        )
    };
    job(&text(&conv(2), "[train]\nbatch_size = 4\n"));
    assert_eq!(
        messages(&text(&conv(3), "[train]\nbatch_size = 4\n")).len(),
        1
    );
}

/// A job file's errors are reported all at once, in line order, up to a limit.
#[test]
fn all_errors_are_reported_at_once() {
    let text = "kind = \"evolve.prune\"\nsed = 1\nname = \"-\"\n[search]\npopulation_size = 0\n[data]\nset = 4\n[network]\nname = 1\n[train]\nranks = {}\n";
    let found = messages(text);
    let lines: Vec<&str> = found
        .iter()
        .map(|message| message.split(':').nth(1).unwrap())
        .collect();
    assert_eq!(lines, ["2", "3", "5", "7", "9", "11"], "{found:#?}");
    assert!(found[0].ends_with("; did you mean \"seed\"?"));
    let many: String = (0..200_000).map(|k| format!("a{k}=1\n")).collect();
    let many = messages(&many[..1_000_000]);
    assert!(many.len() <= 52, "{}", many.len());
}

/// Job files are limited to 1 MiB and a nesting depth of 32.
#[test]
fn size_and_depth_are_bounded() {
    let long = format!("{MINIMAL_JOB}#{}", "x".repeat(1 << 20));
    assert!(messages(&long)[0].contains("at most 1048576 bytes"));
    let nested = |depth: usize| {
        format!(
            "{MINIMAL_JOB}[x]\ny = {}{}\n",
            "[".repeat(depth),
            "]".repeat(depth)
        )
    };
    for depth in [40, 79, 100, 10_000, 400_000] {
        assert_eq!(messages(&nested(depth)).len(), 1, "{depth}");
    }
    assert!(messages(&nested(40))[0].contains("at most 32 deep"));
    for dots in [40, 79, 100, 400_000] {
        messages(&format!("{}a = 1", "a.".repeat(dots)));
        messages(&format!("[{}a]\n", "a.".repeat(dots)));
    }
    // Nesting built up over many table headers must not bypass the parser's depth limit.
    let steps: String = (1..600)
        .map(|k| format!("[{}]\n", vec!["a"; k].join(".")))
        .collect();
    messages(&steps);
}

/// A job file may list network layers as inline tables or as an array of tables.
#[test]
fn networks_layer_by_layer() {
    let inline = MINIMAL_JOB.replace(
        "name = \"lenet\"",
        "input_size = [1, 28, 28]\nlayers = [\n{ type = \"conv\", filters = 4, kernel_size = 3, padding = 1 },\n{ type = \"max-pool\", kernel_size = 2 },\n{ type = \"flatten\" },\n{ type = \"dense\", units = 10 },\n]",
    );
    let tables = MINIMAL_JOB.replace(
        "name = \"lenet\"",
        "input_size = [1, 28, 28]\n[[network.layers]]\ntype = \"conv\"\nfilters = 4\nkernel_size = 3\npadding = 1\n[[network.layers]]\ntype = \"max-pool\"\nkernel_size = 2\n[[network.layers]]\ntype = \"flatten\"\n[[network.layers]]\ntype = \"dense\"\nunits = 10\n",
    );
    assert_eq!(job(&inline).network, job(&tables).network);
    assert_eq!(job(&inline).network.genes(), 4);
    let cases = [
        (
            inline.replace("kernel_size = 3, ", ""),
            "job.toml:8: network.layers[0].kernel_size: expected an integer from 1 to 31, got nothing",
        ),
        (
            inline.replace("kernel_size = 2", "kernel_sizes = 2"),
            "job.toml:9: network.layers[1].kernel_size: expected an integer",
        ),
        (
            inline.replace("max-pool", "maxpool"),
            "did you mean \"max-pool\"?",
        ),
        (
            inline.replace("units = 10", "units = 11"),
            "network: expected 10 units in the last layer",
        ),
        (
            inline.replace("kernel_size = 3", "kernel_size = 31"),
            "network: layer 0: conv: output is empty",
        ),
        (
            inline.replace("input_size = [1, 28, 28]\n", ""),
            "network.input_size: expected [channels, height, width] when layers is set",
        ),
        (
            inline.replace("[1, 28, 28]", "[28, 28]"),
            "network.input_size: expected [channels, height, width]",
        ),
    ];
    for (text, expected) in cases {
        let found = messages(&text);
        assert!(
            found[0].contains(expected),
            "{found:#?} should contain {expected}"
        );
    }
}

/// Relative paths resolve against the job file; everything else is preserved.
#[test]
fn paths_become_absolute() {
    let text = "# comment\nname = \"a\"\nkind = \"evolve.prune\"\n[data]\nfolder = \"images/x\" # mine\n[network]\nname = \"lenet\"\n";
    let absolute = with_absolute_paths("job.toml", text, "/data/me").unwrap();
    assert_eq!(
        job(&absolute).data.source,
        crate::data::DataSource::Folder("/data/me/images/x".to_owned())
    );
    assert_eq!(absolute.lines().count(), text.lines().count());
    assert_eq!(
        with_absolute_paths("job.toml", &absolute, "/elsewhere").unwrap(),
        absolute
    );
    assert_eq!(
        with_absolute_paths("job.toml", MINIMAL_JOB, "/data/me").unwrap(),
        MINIMAL_JOB
    );
    assert!(with_absolute_paths("job.toml", "x = = 1", "/data/me").is_err());
}

/// Every parsed field is documented in `docs/job-file.md`.
#[test]
fn every_field_is_documented() {
    let page = include_str!("../../../docs/job-file.md");
    let layers = MINIMAL_JOB.replace(
        "name = \"lenet\"",
        "layers = [{ type = \"conv\", filters = 1, kernel_size = 1 }, { type = \"max-pool\", kernel_size = 1 }, { type = \"dropout\", p = 0.01 }, { type = \"dense\", units = 2 }]",
    );
    let mut fields = parse_with_fields("job.toml", MINIMAL_JOB).1;
    fields.extend(parse_with_fields("job.toml", &layers).1);
    assert!(fields.len() > 55, "{}", fields.len());
    for field in fields {
        let name = field.rsplit('.').next().unwrap();
        let section = field.strip_suffix(name).unwrap().trim_end_matches('.');
        let section = if section.starts_with("network.layers[") {
            "network.layers"
        } else {
            section
        };
        let heading = if section.is_empty() {
            "## Top level".to_owned()
        } else {
            format!("## `[{section}]`")
        };
        let (_, rest) = page
            .split_once(&heading)
            .unwrap_or_else(|| panic!("no heading {heading}"));
        let text = rest.split("\n## ").next().unwrap();
        assert!(
            text.contains(&format!("\n| `{name}` |")),
            "{field} is missing under {heading}"
        );
    }
}

/// Fields common to all job kinds.
const COMMON_FIELDS: [&str; 8] = [
    "name",
    "kind",
    "seed",
    "priority",
    "verify",
    "speculate",
    "gpus",
    "gpu_memory",
];

/// Every job file field of the non-pruning job kinds is documented under its kind's heading.
#[test]
fn fields_of_other_kinds_are_documented() {
    let page = include_str!("../../../docs/job-file.md");
    for text in [
        include_str!("../../../examples/function.toml"),
        include_str!("../../../examples/benchmark-allreduce.toml"),
        "name = \"x\"\nkind = \"reid.train\"\nmethod = \"sskd\"\n[data]\nset = \"synthetic\"\n[source]\nset = \"synthetic\"\n",
        include_str!("../../../examples/enrich-rooms.toml"),
        include_str!("../../../examples/graph-lsp.toml"),
        "name = \"x\"\nkind = \"graph.lsp\"\n[data]\nedges = \"a\"\nlabels = \"b\"\n",
        "name = \"x\"\nkind = \"graph.lsp\"\n[data]\npoints = \"a\"\nlabels = \"b\"\n",
        "name = \"x\"\nkind = \"attribution.maps\"\n[attribution]\nmodel = \"a\"\nimages = \"b\"\n",
        "name = \"x\"\nkind = \"enrich.gce\"\n[data]\nfile = \"a\"\n",
        "name = \"x\"\nkind = \"enrich.propose\"\n[enrich]\nmodel = \"a\"\nscene = \"b\"\n",
        "name = \"x\"\nkind = \"predict.classify\"\n[predict]\nmodel = \"a\"\nimages = \"b\"\n",
        "name = \"x\"\nkind = \"reid.search\"\n[search]\nmodel = \"a\"\nquery = \"b\"\ngallery = \"c\"\n",
        "name = \"x\"\nkind = \"map.command\"\n[program]\ncommand = [\"a\"]\n[items]\narray = \"1-2\"\n",
        "name = \"x\"\nkind = \"map.calls\"\n[program]\ncommand = [\"a\"]\n",
        "name = \"x\"\nkind = \"train.command\"\n[program]\ncommand = [\"a\"]\n",
        "name = \"x\"\nkind = \"evolve.command\"\n[program]\ncommand = [\"a\"]\n[genome]\nx = { choice = [\"b\"] }\n",
    ] {
        let (job, fields) = parse_with_fields("job.toml", text);
        let heading = format!("\n## `{}`\n", job.unwrap().kind);
        let (_, rest) = page.split_once(&heading).unwrap();
        let part = rest.split("\n## ").next().unwrap();
        for field in fields
            .iter()
            .filter(|field| !COMMON_FIELDS.contains(&field.as_str()))
        {
            let name = field.rsplit('.').next().unwrap();
            let name = if name == "genome" { "[genome]" } else { name };
            assert!(
                part.contains(&format!("`{name}`")),
                "{field} is missing under {heading}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// Random edits to a job file never make the parser panic.
    #[test]
    fn parsing_never_panics(
        edits in proptest::collection::vec((any::<prop::sample::Index>(), 0usize..12, "[ -~\n]{0,12}"), 1..6),
    ) {
        let mut text: Vec<char> = include_str!("../../../examples/prune-fashion.toml").chars().collect();
        for (place, removed, added) in edits {
            let start = place.index(text.len() + 1);
            let end = (start + removed).min(text.len());
            text.splice(start..end, added.chars());
        }
        let text: String = text.into_iter().collect();
        let _ = parse("job.toml", &text);
        let _ = with_absolute_paths("job.toml", &text, "/x");
    }

    /// Arbitrary values in any field never make the parser panic.
    #[test]
    fn any_value_in_any_field(place in any::<prop::sample::Index>(), value in value()) {
        let fields = parse_with_fields("job.toml", MINIMAL_JOB).1;
        let field = place.get(&fields);
        let (section, name) = field.split_once('.').unwrap_or(("", field));
        let text = if section.is_empty() { format!("{name} = {value}\n") } else { format!("[{section}]\n{name} = {value}\n") };
        let _ = parse("job.toml", &text);
    }
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<i64>().prop_map(|value| value.to_string()),
        any::<f64>().prop_map(|value| format!("{value:?}").replace("NaN", "nan")),
        Just("true".to_owned()),
        "[a-zA-Z0-9.é☃-]{0,12}".prop_map(|text| format!("{text:?}")),
        Just("[1, 28, 28]".to_owned()),
        Just("[nan, -1, \"x\"]".to_owned()),
        Just("{ a = { b = [1979-05-27] } }".to_owned()),
        Just("1979-05-27T07:32:00Z".to_owned()),
    ]
}

const GPU_JOB: &str = "name = \"x\"\ngpus = 1\ngpu_memory = \"20 GB\"\nkind = \"train.command\"\n[program]\ncommand = [\"a\"]\n";

/// A job file's GPU and scheduling keys parse into typed fields and do not affect the driver.
#[test]
fn resources_and_policy_are_typed_fields() {
    let text = format!("priority = -3\nverify = 0.5\nspeculate = true\n{GPU_JOB}");
    let spec = parse("x.toml", &text).unwrap();
    assert_eq!(spec.resources.gpu.unwrap().memory_mib, 19_074);
    let policy = Policy {
        priority: -3,
        verify: 0.5,
        speculate: true,
    };
    assert_eq!(spec.policy, policy);
    let plain = GPU_JOB.replace("gpus = 1\ngpu_memory = \"20 GB\"\n", "");
    let plain = parse("x.toml", &plain).unwrap();
    assert_eq!(plain.resources, Resources::default());
    assert_eq!(plain.policy, Policy::default());
    assert_eq!(plain.driver, spec.driver);
}

/// Invalid resource requests are rejected with the expected value.
#[test]
fn invalid_resource_requests_are_rejected() {
    let section = GPU_JOB.replace("gpus = 1\n", "") + "gpus = 1\n";
    for (text, said) in [
        (GPU_JOB.replace("gpus = 1", "gpus = 2"), "gpus: expected"),
        (
            GPU_JOB.replace("gpus = 1", "gpus = 0"),
            "gpu_memory: expected",
        ),
        (GPU_JOB.replace("20 GB", "much"), "gpu_memory: expected"),
        (section, "program.gpus: expected"),
        (
            "name = \"x\"\ngpus = 1\nkind = \"benchmark.allreduce\"\n[allreduce]\nranks = 2\n"
                .to_owned(),
            "gpus: expected 0, as jobs of kind benchmark.allreduce run on CPUs only",
        ),
    ] {
        let error = parse("x.toml", &text).unwrap_err().to_string();
        assert!(error.contains(said), "{error}");
    }
}
