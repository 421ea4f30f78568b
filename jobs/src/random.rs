//! RNG stream numbers of the built-in job kinds.

pub use evoring_jobs_api::random::Stream;

/// What numbers are for; part of the key. The numbers are never used again for anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub enum Purpose {
    /// Cutting the training part into training, fitness and selection images.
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
    /// Drawn people: (world, person).
    Person = 11,
    /// Drawn cameras: (world, camera), and what they share: (world, `u64::MAX`).
    Camera = 12,
    /// Drawn pictures: (world, picture).
    Picture = 13,
    /// People and pictures of a batch: (step, 0).
    Batch = 14,
    /// Labels that are replaced on purpose: (epoch, 0).
    Flip = 15,
    /// Drawn scenes: (0, scene).
    Scene = 16,
    /// Objects removed from scenes: (0, scene) and (1, scene) for tests, (2 + step, sample) in training.
    Removal = 17,
    /// Drawn shapes: (side, image).
    Shape = 18,
    /// Noise on pictures: (picture, draw).
    Noise = 19,
    /// Drawn graphs, and what is left to chance in their distillation: (what, which one).
    Graph = 20,
    /// Pictures of scenes: (0, class) for how it looks, (1, 0) for where objects stand in
    /// training, (2, batch) in tests.
    Painting = 21,
    /// Results that are compared with another worker's: (demand, item). Its seed is secret.
    Verification = 22,
}

impl From<Purpose> for u64 {
    fn from(purpose: Purpose) -> Self {
        purpose as Self
    }
}
