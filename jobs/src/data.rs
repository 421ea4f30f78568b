//! Data sets and their splits, described as data. Reading them is the kernels' work.

use crate::random::{Purpose, Stream};
use evoring_protocol::Digest;
use serde::{Deserialize, Serialize, Serializer};

/// Where images come from. Relative paths are looked up beside the job file by the client, which
/// makes them absolute; `Named` ones in the worker's data folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataSource {
    /// A data set that set-up fetched ("fashion-mnist"), or that is drawn ("shapes"); behind a path if its files
    /// came with the job, which people need not see.
    Named(#[serde(serialize_with = "as_name")] String),
    /// A folder with IDX files, plain or gzip: `{train,t10k}-{images-idx3,labels-idx1}-ubyte`.
    Idx(String),
    /// A folder with `train/CLASS/*.png|jpg` and `test/CLASS/…`; without `train` and `test`, every
    /// fifth file in the order of names is for testing.
    Folder(String),
    /// One `.npz` with `x_train`, `y_train`, `x_test`, `y_test`.
    Npz(String),
}

impl DataSource {
    /// Returns whether this is a built-in dataset or an uploaded one, rather than a path on the worker.
    pub fn is_confined(&self) -> bool {
        let (Self::Named(path) | Self::Idx(path) | Self::Folder(path) | Self::Npz(path)) = self;
        let is_built_in = self.known().is_some_and(|known| known.name == path);
        is_built_in || evoring_protocol::named_files::is_uploaded(path)
    }

    /// What is known of the set that it names.
    pub fn known(&self) -> Option<&'static KnownSet> {
        let Self::Named(name) = self else {
            return None;
        };
        KNOWN_SETS.iter().find(|known| known.name == set_name(name))
    }
}

/// The name of a set, without the path to its files.
fn set_name(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(_, name)| name)
}

fn as_name<S: Serializer>(name: &str, serializer: S) -> Result<S::Ok, S::Error> {
    match serializer.is_human_readable() {
        true => serializer.serialize_str(set_name(name)),
        false => serializer.serialize_str(name),
    }
}

/// A data set and how its training part is cut.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSpec {
    /// Where it is.
    pub source: DataSource,
    /// Input shape that the network wants, `[channels, height, width]`; images of another size
    /// are reduced by a whole number (IDX; see [`reduction`]), refused (NPZ) or resized (folders).
    pub shape: [u32; 3],
    /// Number of classes.
    pub num_classes: u32,
    /// Seed of the cut.
    pub split_seed: u64,
    /// Train-side images for fitness.
    pub fitness_images: u32,
    /// Further train-side images that no fitness sees, for choosing the final individual.
    pub validation_images: u32,
    /// Train-side images to train on; `None` = all that are left.
    pub train_images: Option<u32>,
    /// Content of the train side: images as they are decoded, and labels. `None` until a worker has
    /// checked them; from then on whoever finds other content refuses, and answers from the cache are
    /// those for this content. Paths alone would not tell a corrected file from the
    /// one before.
    pub digest: Option<Digest>,
}

/// A pixel value 0..=255 reaches the network as `(value / 255 − PIXEL_MEAN) / PIXEL_DEVIATION`, the
/// same for every channel and data set; shifted images are filled with value 0 before that.
pub const PIXEL_MEAN: f32 = 0.5;
/// See [`PIXEL_MEAN`].
pub const PIXEL_DEVIATION: f32 = 0.5;

/// How many pixels of a stored image, along each side, become one of those that a network reads; `None` if
/// that is no whole number, the same for both sides.
pub fn reduction(stored: [u32; 3], wanted: [u32; 3]) -> Option<u32> {
    let factor = stored[1] / wanted[1].max(1);
    let [_, height, width] = wanted.map(|side| u64::from(side) * u64::from(factor));
    let sides = [stored[1], stored[2]].map(u64::from);
    (factor > 0 && stored[0] == wanted[0] && sides == [height, width]).then_some(factor)
}

/// A data set that set-up fetches, or that is drawn.
pub struct KnownSet {
    /// Name in job files, and of its folder.
    pub name: &'static str,
    /// `[channels, height, width]`.
    pub shape: [u32; 3],
    /// Names of the classes, by label.
    pub class_names: &'static [&'static str],
    /// Images that are not for testing.
    pub train_side_images: u32,
}

/// Every such data set.
pub const KNOWN_SETS: [KnownSet; 3] = [
    KnownSet {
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
        train_side_images: 60_000,
    },
    KnownSet {
        name: SHAPES,
        shape: [1, 24, 24],
        class_names: &["square", "disc", "triangle", "plus", "cross", "frame"],
        train_side_images: 4_000,
    },
    KnownSet {
        name: STRIPES,
        shape: [1, 24, 24],
        class_names: &["upright", "level", "rising", "falling"],
        train_side_images: 4_000,
    },
];

/// Drawn images with a shape and a striped patch somewhere, told apart by the shape, …
pub const SHAPES: &str = "shapes";
/// … and the same images, told apart by the direction of the stripes.
pub const STRIPES: &str = "stripes";

/// Fields about images that a job file leaves out: they follow the images, once a worker has read them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeftOut {
    /// `data.num_classes`: as many as there are.
    pub num_classes: bool,
    /// `network.input_size`: three channels instead of one if a picture has colours.
    pub channels: bool,
    /// `data.fitness_images`: [`default_parts`].
    pub fitness_images: bool,
    /// `data.validation_images`: [`default_parts`].
    pub validation_images: bool,
    /// `train.batch_size`: smaller where an epoch would have only a few steps.
    pub batch_size: bool,
    /// `finetune.batch_size`, where the job file has one: it is checked before the first training, too.
    pub finetune_batch_size: Option<u32>,
}

/// What a worker found when it read a whole data set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFacts {
    /// Number of classes.
    pub classes: u32,
    /// Channels that the network is given.
    pub channels: u32,
    /// Train-side images.
    pub images: u32,
    /// Content of the train side; see [`DataSpec::digest`].
    pub digest: Digest,
    /// Blob with the names of the classes: a JSON list, by label.
    pub class_names: Digest,
}

/// Train-side images for fitness and for selection unless a job says otherwise: at most a fifth of all
/// for each.
pub fn default_parts(train_side_images: u32) -> [u32; 2] {
    [2_000, 8_000].map(|most| (train_side_images / 5).clamp(1, most))
}

/// A part of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Part {
    /// For gradients.
    Train,
    /// For fitness.
    Fitness,
    /// For choosing the final individual.
    Validation,
    /// The test split: networks see it once, at the end.
    Test,
}

impl DataSpec {
    /// Enters what a worker found, and gives the number of images that are left for training.
    ///
    /// # Errors
    /// If the parts do not fit, with the fields to change.
    pub fn enter(&mut self, found: &DataFacts, left_out: &LeftOut) -> Result<u32, String> {
        self.num_classes = found.classes;
        self.shape[0] = found.channels;
        self.digest = Some(found.digest);
        let [fitness, selection] = default_parts(found.images);
        if left_out.fitness_images {
            self.fitness_images = fitness;
        }
        if left_out.validation_images {
            self.validation_images = selection;
        }
        self.training_images(found.images)
    }

    /// Images that are left for training, of so many on the train side.
    ///
    /// # Errors
    /// As for [`DataSpec::enter`].
    pub fn training_images(&self, train_side_images: u32) -> Result<u32, String> {
        let others = u64::from(self.fitness_images) + u64::from(self.validation_images);
        let wanted = others + u64::from(self.train_images.unwrap_or(1));
        if wanted > u64::from(train_side_images) {
            return Err(format!(
                "data: fitness_images ({}), validation_images ({}) and train_images ({}): expected at most {train_side_images} together, the images that are not for testing (what is left out follows them), got {wanted}",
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

    /// Indices of a train-side part among `train_side_images` images, ascending.
    /// `None` if the parts do not fit, or for [`Part::Test`].
    pub fn indices(&self, part: Part, train_side_images: u32) -> Option<Vec<u32>> {
        let mut order: Vec<u32> = (0..train_side_images).collect();
        Stream::new(self.split_seed, Purpose::Split, 0, 0).shuffle(&mut order);
        let fitness_end = self.fitness_images as usize;
        let selection_end = fitness_end.checked_add(self.validation_images as usize)?;
        let train_end = match self.train_images {
            Some(images) => selection_end.checked_add(images as usize)?,
            None => order.len(),
        };
        let range = match part {
            Part::Fitness => 0..fitness_end,
            Part::Validation => fitness_end..selection_end,
            Part::Train => selection_end..train_end,
            Part::Test => return None,
        };
        let mut indices = order.get(range)?.to_vec();
        indices.sort_unstable();
        Some(indices)
    }
}
