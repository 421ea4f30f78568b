//! Suggestions for unknown keys, sections and values: typos, other tools' names for the same thing,
//! and valid keys in the wrong section.

/// Valid names, each with the names that PyTorch, timm, Transformers, fast-reid, scikit-learn, PyG,
/// Optuna, DEAP or Slurm use instead.
///
/// A dotted key applies to that section only. An alias may be listed several times: the first entry
/// that is valid in the job wins. Case, separators, plurals and [`FILLERS`] need no entries.
#[rustfmt::skip]
const SYNONYMS: &[(&str, &str)] = &[
    // Sections.
    ("data", "dataset datamodule dataloader input"),
    ("network", "model net backbone arch architecture encoder"),
    ("encoder", "model net backbone arch architecture network"),
    ("student", "model net network"),
    ("train", "training trainer optimizer optim solver scheduler augmentation augment transforms sampler hyperparameters"),
    ("finetune", "finetuning retrain"),
    ("evaluate", "eval evaluation test score"),
    ("objective", "loss criterion"),
    ("distillation", "loss objective distill kd"),
    ("clusters", "clustering dbscan pseudo_labels"),
    ("search", "ga evolution study optimization algorithm"),
    ("genome", "space search_space params parameters hyperparameters"),
    ("attribution", "explain"),
    // All kinds.
    ("kind", "type task job_type"),
    ("name", "job_name run_name experiment experiment_name"),
    ("seed", "random_seed random_state manual_seed rng_seed"),
    ("gpus", "device cuda accelerator gres gpus_per_task gpus_per_node"),
    ("gpu_memory", "vram gpu_mem"),
    ("ranks", "world_size nproc nproc_per_node nodes nnodes processes replicas tasks ntasks"),
    ("shards", "micro_batches gradient_accumulation_steps accumulate_grad_batches"),
    // Data.
    ("set", "dataset dataset_name"),
    ("data.set", "name sources"),
    ("folder", "root path dir directory data_dir data_root data_path root_dir image_dir image_folder"),
    ("file", "path"),
    ("num_classes", "labels"),
    ("validation_images", "val val_size val_images val_split valid_size validation_size validation_split selection_images"),
    ("train_images", "train_size train_samples"),
    ("skip_corrupt", "skip_broken ignore_errors"),
    ("edges", "edge_index edge_list adjacency"),
    ("features", "x node_features"),
    ("labels", "y targets"),
    ("points", "pos point_clouds"),
    ("images", "pictures folder inputs data_dir image_dir path"),
    // Models.
    ("network.name", "model model_name arch architecture backbone network net type"),
    ("encoder.name", "model model_name arch architecture backbone encoder network net type"),
    ("pretrained", "pretrain imagenet start init"),
    ("weights", "checkpoint ckpt initial_checkpoint init_weights load_weights pretrained_path pretrain_path state_dict resume"),
    ("model", "checkpoint ckpt weights model_path model_dir"),
    ("script", "torchscript jit"),
    ("input_size", "input_shape image_size img_size image_shape resolution in_chans in_channels"),
    ("height", "input_size image_size img_size size_train resolution"),
    ("filters", "out_channels channels"),
    ("units", "out_features"),
    ("kernel_size", "pool_size"),
    ("p", "rate prob probability percent"),
    ("hidden_channels", "hidden_dim hidden_size hidden_units widths layers"),
    // Training.
    ("learning_rate", "lr base_lr init_lr initial_lr peak_lr"),
    ("batch_size", "batch bs mini_batch minibatch_size ims_per_batch"),
    ("weight_decay", "wd l2 l2_reg"),
    ("warmup_steps", "warmup_iters warmup_epochs"),
    ("steps_per_epoch", "steps iters iterations iters_per_epoch"),
    ("steps", "iters iterations epochs"),
    ("optimizer", "opt optim"),
    ("checkpoint_steps", "save_steps save_every save_freq save_interval checkpoint_every checkpoint_interval checkpoint_period checkpoint_freq"),
    ("horizontal_flip", "flip hflip fliplr flip_prob random_flip mirror"),
    ("crop_padding", "padding pad random_crop translate shift shift_pixels"),
    ("color_jitter", "colour colour_jitter brightness"),
    ("random_erasing_prob", "reprob re_prob erase erasing erase_prob random_erase rea"),
    ("ghost_batch_size", "virtual_batch_size bn_batch_size"),
    ("num_identities", "p ids pids people persons"),
    ("num_instances", "k images_per_identity instances_per_id"),
    ("ema_decay", "ema alpha momentum ema_momentum teacher_momentum"),
    ("ce_weight", "cross_entropy_weight id_loss_weight weight_x entropy"),
    ("distill_weight", "kd_weight soft_ce_weight distillation_weight consistency_weight soft"),
    ("kd_weight", "distill_weight logits alpha"),
    ("label_rate", "label_fraction labeled labelled train_ratio"),
    ("num_seeds", "runs repeats trials"),
    ("k1", "k neighbors neighbours"),
    ("eps", "epsilon distance threshold"),
    ("min_samples", "min_pts min_points min_cluster_size"),
    ("rerank", "reranking"),
    ("top_k", "k results"),
    ("max_images", "samples limit"),
    // Searches.
    ("population_size", "population pop pop_size mu individuals"),
    ("generations", "ngen gen iter iterations trials"),
    ("evaluations", "trials evals samples budget generations ngen"),
    ("directions", "goals objectives mode minimize maximize"),
    ("crossover_rate", "cxpb crossover_prob crossover_probability"),
    ("mutation_rate", "mutpb mutation_prob mutation_probability"),
    ("reproduction_rate", "copy_rate"),
    ("tournament_size", "tournsize"),
    ("num_elites", "elitism elite_size elite_count"),
    ("num_offspring", "children lambda"),
    ("min_compression", "compression_ratio sparsity pruning_ratio amount"),
    ("compression_ratios", "min_compression sparsity pruning_ratio amount"),
    ("early_stop", "early_stopping pruner grace_period"),
    ("asynchronous", "async steady_state"),
    ("dimensions", "dim ndim n_var"),
    ("real", "float uniform"),
    ("integer", "int randint"),
    ("choice", "categorical"),
    // Programs and benchmarks.
    ("command", "cmd args argv entrypoint script executable"),
    ("workdir", "cwd chdir working_dir working_directory"),
    ("env", "environment env_vars"),
    ("timeout", "time time_limit walltime"),
    ("memory", "mem ram"),
    ("cpus", "cores threads cpus_per_task"),
    ("retries", "retry attempts restarts"),
    ("iterations", "iters repeats"),
    // Values.
    ("train.classify", "classify classification"),
    ("predict.classify", "inference"),
    ("attribution.maps", "attribute explain explain.rules saliency"),
    ("benchmark.allreduce", "all_reduce measure.sums"),
    ("evolve.prune", "pruning"),
    ("synthetic", "fake dummy toy drawn"),
    ("pseudo-label", "unsupervised clusters clustering dbscan"),
    ("supervised", "labels"),
    ("conv", "conv2d convolution"),
    ("dense", "linear fc fully_connected"),
    ("batch-norm", "bn batchnorm1d batchnorm2d"),
    ("max-pool", "maxpool maxpool2d"),
    ("average-pool", "avgpool avgpool2d"),
];

/// Words that do not distinguish names: `epochs`, `num_epochs` and `max_epochs` are the same key.
const FILLERS: [&str; 8] = ["n", "nb", "num", "number", "of", "max", "total", "use"];
/// Maximum key length for "did you mean" suggestions, which bounds the edit distance cost.
const MAX_NAME_BYTES: usize = 64;

/// A key or section that the job's kind accepts.
pub(super) struct ValidKey {
    /// Path of the enclosing table; empty at the top level.
    pub(super) section: String,
    pub(super) name: &'static str,
    pub(super) is_table: bool,
}

/// A key or section that the job's kind does not accept.
pub(super) struct UnknownKey {
    /// Path of the enclosing table; empty at the top level.
    pub(super) section: String,
    pub(super) name: String,
    pub(super) is_table: bool,
}

/// How an unknown name resembles a valid one, from most to least certain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    /// The names are equal apart from case, separators, plurals and filler words.
    Spelling,
    /// The unknown name is an alias in the entry of [`SYNONYMS`] with this index.
    Synonym(usize),
    /// The unknown name is this edit distance away from a valid name or one of its synonyms.
    Typo(usize),
    /// All words of one name occur in the other, as in `train_batch_size`.
    Words,
}

impl UnknownKey {
    /// Returns `; did you mean …?` with the most likely of the `valid` keys, or an empty string.
    pub(super) fn hint(&self, valid: &[ValidKey]) -> String {
        let ranked = valid.iter().filter_map(|key| {
            let found = compare(&self.name, &key.section, key.name)?;
            let is_elsewhere = key.section != self.section;
            // Weak matches against the keys of all sections would mostly mislead.
            if is_elsewhere && found > Match::Typo(1) {
                return None;
            }
            // A plain value inside a section cannot be a misnamed section.
            if key.is_table && is_elsewhere && !self.is_table {
                return None;
            }
            let is_guess = found >= Match::Typo(0);
            let is_other_type = key.is_table != self.is_table;
            Some(((is_guess, is_other_type, is_elsewhere, found), key))
        });
        let Some((_, key)) = ranked.min_by_key(|(rank, _)| *rank) else {
            return String::new();
        };
        let place = match key.section.as_str() {
            section if section == self.section => String::new(),
            "" => " at the top level".to_owned(),
            section => format!(" in [{section}]"),
        };
        match key.is_table {
            true => format!("; did you mean the section [{}]?", key.name),
            false => format!("; did you mean {:?}{place}?", key.name),
        }
    }
}

/// Returns `; did you mean "…"?` with the one of `words` that `name` most likely stands for, or an
/// empty string.
pub fn did_you_mean<'w>(name: &str, words: impl Iterator<Item = &'w str>) -> String {
    let ranked = words.filter_map(|word| Some((compare(name, "", word)?, word)));
    let best = ranked.min_by_key(|(found, _)| *found);
    best.map_or_else(String::new, |(_, word)| format!("; did you mean {word:?}?"))
}

/// Returns how an unknown job-file key resembles the key `valid` of `section`, if at all.
fn compare(unknown: &str, section: &str, valid: &str) -> Option<Match> {
    if unknown.len().max(valid.len()) > MAX_NAME_BYTES {
        return None;
    }
    let (unknown_words, valid_words) = (words(unknown), words(valid));
    let (unknown, normalized) = (unknown_words.concat(), valid_words.concat());
    if unknown.is_empty() || normalized.is_empty() {
        return None;
    }
    if unknown == normalized {
        return Some(Match::Spelling);
    }
    let typo = |name: &str, limit: usize| {
        let distance = edit_distance(unknown.as_bytes(), name.as_bytes());
        (distance <= limit).then_some(Match::Typo(distance))
    };
    let entries = SYNONYMS.iter().enumerate();
    let synonyms = entries
        .filter(|(_, (key, _))| *key == valid || key.split_once('.') == Some((section, valid)))
        .flat_map(|(index, (_, aliases))| aliases.split(' ').map(move |alias| (index, alias)))
        .filter_map(|(index, alias)| match words(alias).concat() {
            alias if alias == unknown => Some(Match::Synonym(index)),
            alias => typo(&alias, alias.len() / 8),
        });
    let contains = |all: &[String], some: &[String]| some.iter().all(|word| all.contains(word));
    let overlaps = contains(&unknown_words, &valid_words) || contains(&valid_words, &unknown_words);
    synonyms
        .chain(typo(&normalized, normalized.len().div_ceil(4).min(2)))
        .chain(overlaps.then_some(Match::Words))
        .min()
}

/// Splits a name into lowercase words without plural endings and [`FILLERS`].
fn words(name: &str) -> Vec<String> {
    let name = name.to_lowercase();
    name.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty() && !FILLERS.contains(word))
        .map(|word| word.strip_suffix('s').unwrap_or(word).to_owned())
        .collect()
}

/// Counts the insertions, deletions, substitutions and adjacent transpositions that turn `a` into `b`.
fn edit_distance(a: &[u8], b: &[u8]) -> usize {
    let mut rows: Vec<Vec<usize>> = vec![(0..=b.len()).collect()];
    for i in 1..=a.len() {
        let mut row = vec![i];
        for j in 1..=b.len() {
            let replaced = rows[i - 1][j - 1] + usize::from(a[i - 1] != b[j - 1]);
            let mut least = replaced.min(rows[i - 1][j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                least = least.min(rows[i - 2][j - 2] + 1);
            }
            row.push(least);
        }
        rows.push(row);
    }
    rows[a.len()][b.len()]
}
