//! RNG stream numbers of the built-in job kinds.

pub use evoring_jobs_api::random::Stream;

/// Purpose of an RNG stream, part of its key. Discriminants are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum Purpose {
    /// RNG stream that splits a dataset into training, fitness and validation sets.
    Split = 1,
    /// RNG stream for weight initialization, keyed by (layer, 0).
    Weights = 2,
    /// RNG stream for the training data order, keyed by (epoch, 0).
    Order = 3,
    /// RNG stream for data augmentation, keyed by (step, sample).
    Augmentation = 4,
    /// RNG stream for dropout masks, keyed by (step, sample).
    Dropout = 5,
    /// RNG stream for a search's initial population, keyed by (0, individual) for genes and (1 +
    /// individual, attempt) for layer widths.
    FirstGeneration = 6,
    /// RNG stream for selection, crossover and mutation, keyed by (generation, individual).
    Breeding = 7,
    /// RNG stream for the random-search pruning baseline, keyed by (0, individual).
    RandomSearch = 8,
    /// RNG stream for the L1-norm baseline's layer widths, keyed by (1 + candidate, attempt).
    Allocation = 9,
    /// RNG stream that derives fine-tuning seeds from the job's seed, keyed by (0, data order).
    FineTune = 10,
    /// RNG stream for synthetic re-ID identities, keyed by (domain, identity).
    Identity = 11,
    /// RNG stream for synthetic re-ID cameras, keyed by (domain, camera), or (domain, `u64::MAX`)
    /// for shared parameters.
    Camera = 12,
    /// RNG stream for synthetic re-ID images, keyed by (domain, image).
    ReidImage = 13,
    /// RNG stream that samples a re-ID batch's identities and images, keyed by (step, 0).
    Batch = 14,
    /// RNG stream for label noise, keyed by (epoch, 0).
    LabelNoise = 15,
    /// RNG stream for synthetic scene graphs, keyed by (0, scene).
    Scene = 16,
    /// RNG stream that masks scene objects, keyed by (0, scene) and (1, scene) for testing and (2 +
    /// step, sample) for training.
    Removal = 17,
    /// RNG stream for the synthetic shapes dataset, keyed by (split, image).
    Shape = 18,
    /// RNG stream for noise added to images, keyed by (image, sample).
    Noise = 19,
    /// RNG stream for synthetic graphs and distillation, keyed by (sub-purpose, index).
    Graph = 20,
    /// RNG stream for scene rendering, keyed by (0, class) for appearance, (1, 0) for training
    /// layouts and (2, batch) for test layouts.
    Rendering = 21,
    /// Secretly seeded RNG stream that picks the results to recompute on a second worker, keyed by
    /// (work request, item).
    Verification = 22,
}

impl From<Purpose> for u64 {
    fn from(purpose: Purpose) -> Self {
        purpose as Self
    }
}
