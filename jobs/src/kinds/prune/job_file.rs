//! Job file parser for `evolve.prune`.

use super::allocation::WidthRatios;
use super::job::{Baselines, PruneJob, Search, SizeTerm};
use super::results::FINALIST_BYTES;
use crate::calls::{Recipe, Training};
use crate::data::InferredSettings;
use crate::evolution::{Breeding, Crossover, Mutation, PopulationInit, Scaling, Selection};
use crate::job_file::data::{self, Data};
use crate::job_file::training::TrainingSetSize;
use crate::job_file::{Section, network, training};
use crate::network::NetworkSpec;

/// Maximum size of a generation's JSON artifact, estimated as individuals × (genes +
/// [`INDIVIDUAL_BYTES`]), so that the driver writes it within 10 ms.
const MAX_GENERATION_BYTES: u64 = 1 << 20;
/// Maximum number of layer widths to sample at once (candidates × prunable layers), which bounds
/// the driver's time per event.
pub(super) const MAX_ALLOCATION_LAYERS: usize = 10_000;
/// Estimated bytes per individual in a generation's file, excluding its genes.
const INDIVIDUAL_BYTES: u64 = 256;
/// Maximum size of `finalists.json`, estimated as finalists × (genes + [`FINALIST_BYTES`]). Well
/// below the driver's artifact limit, and keeps the step that writes it within 10 ms.
const MAX_FINALISTS_FILE_BYTES: u64 = 1 << 20;

/// Dataset, architecture and training settings of the network to prune. A field is `None` after a
/// reported error.
pub(super) struct BaseSettings {
    pub(super) seed: u64,
    pub(super) data: Option<Data>,
    pub(super) network: Option<NetworkSpec>,
    /// Training set size, if known.
    pub(super) images: Option<TrainingSetSize>,
    pub(super) shards: u32,
    pub(super) train: Training,
    /// Whether the batch size may be adapted to the dataset size.
    pub(super) has_default_batch_size: bool,
}

/// Parses the seed and the `[data]`, `[network]` and `[train]` sections.
pub(super) fn base_settings(top: &mut Section<'_>) -> BaseSettings {
    let seed = top.integer("seed", 1, 0..=i64::MAX as u64);

    let mut section = top.section("data");
    let data = data::read(&mut section, seed, true);
    let mut network_section = top.section("network");
    let network = network::read(
        &mut network_section,
        data.as_ref()
            .filter(|data| !data.inferred.num_classes)
            .map(|data| data.spec.num_classes),
    );
    network_section.finish();
    let data = data
        .zip(network.as_ref())
        .and_then(|(data, network)| data::fit(&section, data, &network.images));
    let images = data
        .as_ref()
        .and_then(|data| data::training_images(&section, &data.spec));
    section.finish();
    let network = network.map(|network| network.spec);

    let mut section = top.section("train");
    let shards = training::shards(&mut section);
    let train = training::training(&mut section, shards, &train_defaults());
    if let Some(network) = &network {
        training::check_shards(&section, shards, training::all_reduce_values(network));
        training::check_batch(&section, &train, images);
        training::check_batch_norm(&section, &train, shards, Some(network));
    }
    let has_usual_batch = images.is_none() && section.find("batch_size").is_none();
    section.finish();
    BaseSettings {
        seed,
        data,
        network,
        images,
        shards,
        train,
        has_default_batch_size: has_usual_batch,
    }
}

/// Parses the search, baseline and fine-tuning sections of a one-shot pruning job file.
pub(super) fn read(
    top: &mut Section<'_>,
    mut section: Section<'_>,
    full: BaseSettings,
    name: &str,
) -> Option<(PruneJob, InferredSettings)> {
    let BaseSettings {
        seed,
        data,
        network,
        images,
        shards,
        train,
        has_default_batch_size: has_usual_batch,
    } = full;
    let search = search(&mut section);
    if let Some(network) = &network {
        check_generation_bytes(&section, &search, network.genes());
        check_finalists(&section, &search, network.genes());
        if search.breeding.init == PopulationInit::L1Target {
            let layers = network.prunable().len();
            check_allocations(
                &section,
                "population_size",
                search.breeding.population_size,
                layers,
            );
        }
    }
    section.finish();

    let baselines = baselines(top.section("baselines"), &search, network.as_ref());

    let mut section = top.section("finetune");
    let finetune = training::training(&mut section, shards, &finetune_defaults(&train));
    // A batch size inherited from `[train]` has already been validated.
    if let Some(network) = network
        .as_ref()
        .filter(|_| section.find("batch_size").is_some())
    {
        training::check_batch(&section, &finetune, images);
        training::check_batch_norm(&section, &finetune, shards, Some(network));
    }
    let has_own_batch = section.find("batch_size").is_some();
    section.finish();

    let mut section = top.section("evaluate");
    let evaluate_batch_size = section.count("batch_size", 250, 1..=65_536);
    section.finish();

    let Data {
        spec,
        inferred: left_out,
    } = data?;
    let left_out = InferredSettings {
        batch_size: has_usual_batch,
        finetune_batch_size: has_own_batch.then_some(finetune.recipe.batch_size),
        ..left_out
    };
    let job = PruneJob {
        name: name.to_owned(),
        seed,
        data: spec,
        network: network?,
        shards,
        train,
        search,
        finetune,
        baselines,
        evaluate_batch_size,
    };
    Some((job, left_out))
}

fn baselines(
    mut section: Section<'_>,
    search: &Search,
    network: Option<&NetworkSpec>,
) -> Baselines {
    let baselines = Baselines {
        l1_same_widths: section.boolean("l1_same_widths", true),
        l1_allocations: section.count("l1_allocations", 48, 0..=1_000),
        random_search: section.boolean("random_search", true),
        full_finetuned: section.boolean("full_finetuned", true),
    };
    if let Some(network) = network {
        // `L1Target` initialization doubles the number of allocations.
        let draws = 1 + usize::from(search.breeding.init == PopulationInit::L1Target);
        let layers = draws * network.prunable().len();
        check_allocations(&section, "l1_allocations", baselines.l1_allocations, layers);
    }
    section.finish();
    baselines
}

fn train_defaults() -> Training {
    let recipe = Recipe {
        epochs: 6,
        batch_size: 128,
        learning_rate: 0.05,
        warmup_steps: 100,
        momentum: 0.9,
        weight_decay: 5e-4,
        horizontal_flip: false,
        crop_padding: 0,
    };
    Training {
        ranks: [1, 4],
        recipe,
        checkpoint_steps: 100,
    }
}

/// Returns the fine-tuning defaults: the training recipe for one epoch at a tenth of the learning
/// rate.
fn finetune_defaults(train: &Training) -> Training {
    let learning_rate = train.recipe.learning_rate / 10.0;
    Training {
        recipe: Recipe {
            epochs: 1,
            learning_rate,
            ..train.recipe.clone()
        },
        ..train.clone()
    }
}

/// Returns the search settings of `preset = "paper"`: those of Wang et al. 2018, with an initial
/// population of high keep rates (see `docs/job-file.md`).
fn paper() -> Search {
    Search {
        generations: 50,
        breeding: Breeding {
            population_size: 32,
            init: PopulationInit::KeepRates,
            keep_rates: [0.7, 0.95],
            selection: Selection::Roulette,
            tournament_size: 3,
            fitness_scaling: Scaling::Raw,
            reproduction_rate: 0.2,
            crossover_rate: 0.7,
            mutation_rate: 0.1,
            crossover: Crossover::TwoPoint,
            mutation: Mutation::Segment,
            genes_per_mutation: 6.0,
            offspring_mutation_prob: 0.0,
            num_elites: 1,
        },
        // Favor convolutions: at equal size, they give higher accuracy after fine-tuning.
        width_ratios: WidthRatios {
            conv: [0.5, 1.0],
            dense: [0.05, 0.3],
        },
        repair: false,
        lambda: 0.3,
        size_term: SizeTerm::Linear,
        min_compression: 8.0,
        num_finalists: 50,
    }
}

/// Returns the defaults of `search.preset = "default"`. Keeps the paper's sizes, rates and λ, but
/// uses initialization at the target size, tournament selection, bit-flip mutation, and ranking by
/// accuracy alone within the parameter budget.
fn default() -> Search {
    let paper = paper();
    Search {
        breeding: Breeding {
            init: PopulationInit::L1Target,
            selection: Selection::Tournament,
            mutation: Mutation::BitFlip,
            offspring_mutation_prob: 0.5,
            num_elites: 2,
            ..paper.breeding
        },
        repair: true,
        size_term: SizeTerm::Target,
        ..paper
    }
}

fn search(section: &mut Section<'_>) -> Search {
    let is_paper = section.choice("preset", false, &[("default", false), ("paper", true)]);
    let preset = if is_paper { paper() } else { default() };
    let breeding = breeding(section, &preset.breeding);
    let size_terms = [("linear", SizeTerm::Linear), ("target", SizeTerm::Target)];
    Search {
        generations: section.count("generations", preset.generations, 0..=999),
        breeding,
        width_ratios: WidthRatios {
            conv: section.interval("conv_width_ratios", preset.width_ratios.conv, 0.001..=1.0),
            dense: section.interval("dense_width_ratios", preset.width_ratios.dense, 0.001..=1.0),
        },
        repair: section.boolean("repair", preset.repair),
        lambda: section.number("lambda", preset.lambda, 0.0..=100.0),
        size_term: section.choice("size_term", preset.size_term, &size_terms),
        min_compression: section.number("min_compression", preset.min_compression, 1.0..=10_000.0),
        num_finalists: section.count("num_finalists", preset.num_finalists, 1..=1_000),
    }
}

fn breeding(section: &mut Section<'_>, preset: &Breeding) -> Breeding {
    let starts = [
        ("keep-rates", PopulationInit::KeepRates),
        ("bernoulli", PopulationInit::Bernoulli),
        ("l1", PopulationInit::L1),
        ("l1-target", PopulationInit::L1Target),
    ];
    let selections = [
        ("roulette", Selection::Roulette),
        ("tournament", Selection::Tournament),
    ];
    let scalings = [("raw", Scaling::Raw), ("windowed", Scaling::Windowed)];
    let crossovers = [
        ("two-point", Crossover::TwoPoint),
        ("uniform", Crossover::Uniform),
    ];
    let mutations = [
        ("segment", Mutation::Segment),
        ("bit-flip", Mutation::BitFlip),
        ("swap", Mutation::Swap),
    ];
    let population = section.count("population_size", preset.population_size, 1..=4_096);
    let breeding = Breeding {
        population_size: population,
        init: section.choice("init", preset.init, &starts),
        keep_rates: section.interval("keep_rates", preset.keep_rates, 0.0..=1.0),
        selection: section.choice("selection", preset.selection, &selections),
        tournament_size: section.count("tournament_size", preset.tournament_size, 1..=64),
        fitness_scaling: section.choice("fitness_scaling", preset.fitness_scaling, &scalings),
        reproduction_rate: section.number("reproduction_rate", preset.reproduction_rate, 0.0..=1.0),
        crossover_rate: section.number("crossover_rate", preset.crossover_rate, 0.0..=1.0),
        mutation_rate: section.number("mutation_rate", preset.mutation_rate, 0.0..=1.0),
        crossover: section.choice("crossover", preset.crossover, &crossovers),
        mutation: section.choice("mutation", preset.mutation, &mutations),
        genes_per_mutation: section.number(
            "genes_per_mutation",
            preset.genes_per_mutation,
            0.0..=65_536.0,
        ),
        offspring_mutation_prob: section.number(
            "offspring_mutation_prob",
            preset.offspring_mutation_prob,
            0.0..=1.0,
        ),
        num_elites: section.count("num_elites", preset.num_elites.min(population), 1..=4_096),
    };
    let sum = breeding.reproduction_rate + breeding.crossover_rate + breeding.mutation_rate;
    if (sum - 1.0).abs() > 1e-6 {
        let message = format!(
            "search: expected reproduction_rate + crossover_rate + mutation_rate = 1, got {sum}"
        );
        section.reader.report(section.line, message);
    }
    if let Some(field) = section
        .find("num_elites")
        .filter(|_| breeding.num_elites > population)
    {
        section.invalid(
            "num_elites",
            field,
            &format!("at most the population ({population})"),
        );
    }
    breeding
}

fn check_generation_bytes(section: &Section<'_>, search: &Search, genes: u32) {
    let individual = u64::from(genes) + INDIVIDUAL_BYTES;
    let most = MAX_GENERATION_BYTES / individual;
    if u64::from(search.breeding.population_size) > most {
        let population = search.breeding.population_size;
        let line = section
            .find("population_size")
            .map_or(section.line, |field| field.line);
        let message = format!(
            "search.population_size: expected at most {most} with {genes} filters, got {population}"
        );
        section.reader.report(line, message);
    }
}

fn check_allocations(section: &Section<'_>, name: &str, count: u32, layers: usize) {
    let most = MAX_ALLOCATION_LAYERS / layers.max(1);
    if count as usize > most {
        let line = section.find(name).map_or(section.line, |field| field.line);
        let name = section.path_of(name);
        let message = format!(
            "{name}: expected at most {most} width allocations for this network, got {count}"
        );
        section.reader.report(line, message);
    }
}

fn check_finalists(section: &Section<'_>, search: &Search, genes: u32) {
    let most = MAX_FINALISTS_FILE_BYTES / (u64::from(genes) + FINALIST_BYTES);
    if u64::from(search.num_finalists) > most {
        let line = section.find("num_finalists").map(|field| field.line);
        let message = format!(
            "{}: expected at most {most} with {genes} filters, got {}",
            section.path_of("num_finalists"),
            search.num_finalists
        );
        section.reader.report(line.unwrap_or(section.line), message);
    }
}
