//! RNG stream numbers of the built-in job kinds.

pub use evoring_jobs_api::random::Stream;

/// Purpose of an RNG stream, part of its key. Discriminants are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum Purpose {
    /// Splitting into training, fitness and validation sets.
    Split = 1,
    /// Initial weights: (layer, 0).
    Weights = 2,
    /// Order of the training images: (epoch, 0).
    Order = 3,
    /// Augmentation: (step, sample).
    Augmentation = 4,
    /// Dropout: (step, sample).
    Dropout = 5,
    /// First generation: (0, individual) for genes, (1 + individual, try) for widths.
    FirstGeneration = 6,
    /// Breeding: (generation, slot).
    Breeding = 7,
    /// Random search: (0, individual).
    RandomSearch = 8,
    /// Layer widths of the L1-norm baseline: (1 + allocation, try).
    Allocation = 9,
    /// Seed of fine-tuning, drawn from the job's: (0, 0).
    FineTune = 10,
    /// Synthetic identities: (domain, identity).
    Person = 11,
    /// Synthetic cameras: (domain, camera), and shared parameters: (domain, `u64::MAX`).
    Camera = 12,
    /// Synthetic re-ID images: (domain, image).
    Picture = 13,
    /// Identity and instance sampling: (step, 0).
    Batch = 14,
    /// Label noise: (epoch, 0).
    Flip = 15,
    /// Synthetic scenes: (0, scene).
    Scene = 16,
    /// Objects removed from scenes: (0, scene) and (1, scene) for tests, (2 + step, sample) in training.
    Removal = 17,
    /// Synthetic shapes: (split, image).
    Shape = 18,
    /// Image noise: (image, sample).
    Noise = 19,
    /// Synthetic graphs and distillation: (use, index).
    Graph = 20,
    /// Scene rendering: (0, class) for appearance, (1, 0) for training layouts, (2, batch) for test
    /// layouts.
    Painting = 21,
    /// Results that are compared with another worker's: (demand, item). Its seed is secret.
    Verification = 22,
}

impl From<Purpose> for u64 {
    fn from(purpose: Purpose) -> Self {
        purpose as Self
    }
}
