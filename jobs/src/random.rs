//! RNG stream numbers of the built-in job kinds.

pub use evoring_jobs_api::random::Stream;

/// Purpose of an RNG stream, part of its key. Discriminants are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum Purpose {
    /// Splitting into training, fitness and validation sets.
    Split = 1,
    /// Weight initialization, keyed by (layer, 0).
    Weights = 2,
    /// Training data order, keyed by (epoch, 0).
    Order = 3,
    /// Data augmentation, keyed by (step, sample).
    Augmentation = 4,
    /// Dropout masks, keyed by (step, sample).
    Dropout = 5,
    /// Initial population, keyed by (0, individual) for genes and (1 + individual, attempt) for
    /// layer widths.
    FirstGeneration = 6,
    /// Selection, crossover and mutation, keyed by (generation, position in the population).
    Breeding = 7,
    /// Random-search baseline, keyed by (0, individual).
    RandomSearch = 8,
    /// Layer widths of the L1-norm baseline, keyed by (1 + allocation, attempt).
    Allocation = 9,
    /// Derivation of fine-tuning seeds from the job's seed, keyed by (0, data order).
    FineTune = 10,
    /// Synthetic re-ID identities, keyed by (domain, identity).
    Identity = 11,
    /// Synthetic re-ID cameras, keyed by (domain, camera), or (domain, `u64::MAX`) for shared
    /// parameters.
    Camera = 12,
    /// Synthetic re-ID images, keyed by (domain, image).
    ReidImage = 13,
    /// Sampling of identities and instances for a re-ID batch, keyed by (step, 0).
    Batch = 14,
    /// Label noise, keyed by (epoch, 0).
    LabelNoise = 15,
    /// Synthetic scenes, keyed by (0, scene).
    Scene = 16,
    /// Masking of scene objects, keyed by (0, scene) and (1, scene) for testing and (2 + step,
    /// sample) for training.
    Removal = 17,
    /// Images of the synthetic shapes dataset, keyed by (split, image).
    Shape = 18,
    /// Image noise, keyed by (image, sample).
    Noise = 19,
    /// Synthetic graphs and distillation, keyed by (sub-purpose, index).
    Graph = 20,
    /// Scene rendering, keyed by (0, class) for appearance, (1, 0) for training layouts and (2,
    /// batch) for test layouts.
    Rendering = 21,
    /// Choice of the results to verify on a second worker, keyed by (demand, item). The seed is
    /// secret.
    Verification = 22,
}

impl From<Purpose> for u64 {
    fn from(purpose: Purpose) -> Self {
        purpose as Self
    }
}
