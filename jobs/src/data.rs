//! Descriptions of datasets and their splits. Kernels do the loading.

use crate::random::{Purpose, Stream};
use evoring_protocol::Digest;
use serde::{Deserialize, Serialize, Serializer};

/// Location of an image dataset. The client resolves relative paths against the job file; `Named`
/// datasets are in the worker's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataSource {
    /// A downloaded ("fashion-mnist") or synthetic ("shapes") dataset. If uploaded with the job,
    /// the name has a path prefix that is hidden from users.
    Named(#[serde(serialize_with = "as_name")] String),
    /// A directory of IDX files, plain or gzip: `{train,t10k}-{images-idx3,labels-idx1}-ubyte`.
    Idx(String),
    /// A directory with `train/CLASS/*.png|jpg` and `test/CLASS/…`. Without `train` and `test`,
    /// every fifth file in name order is a test image.
    Folder(String),
    /// An `.npz` archive with the arrays `x_train`, `y_train`, `x_test` and `y_test`.
    Npz(String),
}

impl DataSource {
    /// Returns whether the data source is a built-in dataset's bare name, without a path.
    pub fn is_built_in(&self) -> bool {
        matches!(self, Self::Named(name) if self.builtin().is_some_and(|known| known.name == name))
    }

    /// Returns the metadata of a built-in dataset.
    pub fn builtin(&self) -> Option<&'static BuiltinDataset> {
        let Self::Named(name) = self else {
            return None;
        };
        BUILTIN_DATASETS
            .iter()
            .find(|known| known.name == dataset_name(name))
    }
}

/// Strips the path prefix from a dataset name.
fn dataset_name(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(_, name)| name)
}

fn as_name<S: Serializer>(name: &str, serializer: S) -> Result<S::Ok, S::Error> {
    match serializer.is_human_readable() {
        true => serializer.serialize_str(dataset_name(name)),
        false => serializer.serialize_str(name),
    }
}

/// A dataset and the splits of its training data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSpec {
    /// Location of the dataset.
    pub source: DataSource,
    /// Input shape of the network, `[channels, height, width]`. Images of another size are
    /// downsampled by an integer factor (IDX; see [`downsampling_factor`]), rejected (NPZ) or resized (image
    /// directories).
    pub shape: [u32; 3],
    /// Number of classes.
    pub num_classes: u32,
    /// Seed that splits the non-test images into training, fitness and validation sets.
    pub split_seed: u64,
    /// Number of held-out images on which a pruning search scores its candidates.
    pub fitness_images: u32,
    /// Size of the validation set, which selects the final individual and is disjoint from the
    /// fitness split.
    pub validation_images: u32,
    /// Size of the training set; `None` uses all remaining images.
    pub train_images: Option<u32>,
    /// Digest of the decoded non-test images and labels; `None` until a worker has read them. Once
    /// set, workers reject other content, and cached results are keyed by it. A path alone would
    /// not detect a modified file.
    pub digest: Option<Digest>,
}

/// Pixels in 0..=255 are normalized as `(value / 255 − PIXEL_MEAN) / PIXEL_STD` for all channels
/// and datasets. Crop padding is applied first, with value 0.
pub const PIXEL_MEAN: f32 = 0.5;
/// Standard deviation for pixel normalization; see [`PIXEL_MEAN`].
pub const PIXEL_STD: f32 = 0.5;

/// Returns the integer factor that downsamples images of shape `stored` to `wanted`, or `None` if
/// no single factor fits both height and width.
pub fn downsampling_factor(stored: [u32; 3], wanted: [u32; 3]) -> Option<u32> {
    let factor = stored[1] / wanted[1].max(1);
    let [_, height, width] = wanted.map(|side| u64::from(side) * u64::from(factor));
    let sides = [stored[1], stored[2]].map(u64::from);
    (factor > 0 && stored[0] == wanted[0] && sides == [height, width]).then_some(factor)
}

/// A built-in dataset, downloaded or synthetic.
pub struct BuiltinDataset {
    /// Dataset name in job files, and its directory name.
    pub name: &'static str,
    /// Image shape, `[channels, height, width]`.
    pub shape: [u32; 3],
    /// Class names, indexed by label.
    pub class_names: &'static [&'static str],
    /// Number of non-test images.
    pub non_test_images: u32,
}

/// All built-in datasets.
pub const BUILTIN_DATASETS: [BuiltinDataset; 3] = [
    BuiltinDataset {
        name: "fashion-mnist",
        shape: [1, 28, 28],
        // https://github.com/zalandoresearch/fashion-mnist#labels
        class_names: &[
            "T-shirt/top",
            "Trouser",
            "Pullover",
            "Dress",
            "Coat",
            "Sandal",
            "Shirt",
            "Sneaker",
            "Bag",
            "Ankle boot",
        ],
        non_test_images: 60_000,
    },
    BuiltinDataset {
        name: SHAPES,
        shape: [1, 24, 24],
        class_names: &["square", "disc", "triangle", "plus", "cross", "frame"],
        non_test_images: 4_000,
    },
    BuiltinDataset {
        name: STRIPES,
        shape: [1, 24, 24],
        class_names: &["upright", "level", "rising", "falling"],
        non_test_images: 4_000,
    },
];

/// Synthetic images with a shape and a striped patch, labeled by shape.
pub const SHAPES: &str = "shapes";
/// Name of the synthetic dataset with the images of [`SHAPES`], labeled by stripe direction.
pub const STRIPES: &str = "stripes";

/// Settings omitted from the job file, to be inferred once a worker has read the dataset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct InferredSettings {
    /// Infer `data.num_classes` from the labels.
    pub num_classes: bool,
    /// Infer the channels of `network.input_size`: three if any image is in color, otherwise one.
    pub channels: bool,
    /// Infer `data.fitness_images` with [`default_split_sizes`].
    pub fitness_images: bool,
    /// Infer `data.validation_images` with [`default_split_sizes`].
    pub validation_images: bool,
    /// Reduce `train.batch_size` if an epoch would have too few steps.
    pub batch_size: bool,
    /// Explicit `finetune.batch_size` of the job file, if any, so that it can be checked against
    /// the dataset before the first training run.
    pub finetune_batch_size: Option<u32>,
}

/// Metadata that a worker collects by reading a whole dataset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetMetadata {
    /// Number of classes.
    pub classes: u32,
    /// Number of input channels.
    pub channels: u32,
    /// Number of non-test images.
    pub images: u32,
    /// Digest of the non-test data; see [`DataSpec::digest`].
    pub digest: Digest,
    /// Blob with a JSON list of the class names, indexed by label.
    pub class_names: Digest,
}

/// Returns the default sizes of the fitness and validation splits, each at most a fifth of the
/// images.
pub fn default_split_sizes(train_side_images: u32) -> [u32; 2] {
    [2_000, 8_000].map(|most| (train_side_images / 5).clamp(1, most))
}

/// A dataset split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DataSubset {
    /// Training set.
    Train,
    /// Held-out images on which a pruning search scores its candidates.
    Fitness,
    /// Validation set, used to select the final individual.
    Validation,
    /// Test set, evaluated once at the end.
    Test,
}

impl DataSpec {
    /// Applies the dataset metadata and returns the size of the training set.
    ///
    /// # Errors
    /// Returns an error naming the fields to change if the splits exceed the dataset.
    pub fn apply_metadata(
        &mut self,
        found: &DatasetMetadata,
        left_out: &InferredSettings,
    ) -> Result<u32, String> {
        self.num_classes = found.classes;
        self.shape[0] = found.channels;
        self.digest = Some(found.digest);
        let [fitness, selection] = default_split_sizes(found.images);
        if left_out.fitness_images {
            self.fitness_images = fitness;
        }
        if left_out.validation_images {
            self.validation_images = selection;
        }
        self.training_images(found.images)
    }

    /// Returns the size of the training set, given the number of non-test images.
    ///
    /// # Errors
    /// Returns an error if the splits exceed the dataset.
    pub fn training_images(&self, train_side_images: u32) -> Result<u32, String> {
        let others = u64::from(self.fitness_images) + u64::from(self.validation_images);
        let wanted = others + u64::from(self.train_images.unwrap_or(1));
        if wanted > u64::from(train_side_images) {
            return Err(format!(
                "data: fitness_images ({}), validation_images ({}) and train_images ({}): expected at most {train_side_images} together, the number of non-test images (omit these keys to size the splits automatically), got {wanted}",
                self.fitness_images,
                self.validation_images,
                self.train_images
                    .map_or("at least 1".to_owned(), |images| images.to_string()),
            ));
        }
        Ok(self
            .train_images
            .unwrap_or(train_side_images - others as u32))
    }

    /// Returns the sorted indices of a split, or `None` for [`DataSubset::Test`] or if the splits exceed
    /// `train_side_images`.
    pub fn indices(&self, part: DataSubset, train_side_images: u32) -> Option<Vec<u32>> {
        let mut order: Vec<u32> = (0..train_side_images).collect();
        Stream::new(self.split_seed, Purpose::Split, 0, 0).shuffle(&mut order);
        let fitness_end = self.fitness_images as usize;
        let selection_end = fitness_end.checked_add(self.validation_images as usize)?;
        let train_end = match self.train_images {
            Some(images) => selection_end.checked_add(images as usize)?,
            None => order.len(),
        };
        let range = match part {
            DataSubset::Fitness => 0..fitness_end,
            DataSubset::Validation => fitness_end..selection_end,
            DataSubset::Train => selection_end..train_end,
            DataSubset::Test => return None,
        };
        let mut indices = order.get(range)?.to_vec();
        indices.sort_unstable();
        Some(indices)
    }
}
