//! Re-identification datasets with lazily decoded images.
//!
//! `0002_c1s1_000451_03.jpg` is identity 2, camera 1 (Market-1501, DukeMTMC-reID); in MSMT17 lists
//! the third field is the camera. Identity −1 is junk and is dropped; identity 0 is a distractor
//! and stays in the gallery.

use super::synthetic::{self, SyntheticImage};
use crate::data::MAX_PIXEL_BYTES;
use crate::data::decoding::{append_pixels, decode};
use crate::data::folder::find_images;
use evoring_jobs::kinds::reid::{Encoder, ReidDataSource};
use evoring_protocol::Digest;
use evoring_protocol::limits::JOB_FILE_BYTES;
use evoring_protocol::named_files::stays_inside;
use evoring_runtime::KernelError;
use image::{Rgb, RgbImage};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Person ID of distractors: gallery images that match no query.
const DISTRACTOR_ID: i32 = 0;
/// Maximum size of an MSMT17 list file, in bytes. The largest published list is 4 MB.
const MAX_LIST_BYTES: u64 = 64 * JOB_FILE_BYTES as u64;

/// ID of the person in an image and of the camera that took it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Person {
    /// Person ID.
    pub id: i32,
    /// Camera ID.
    pub camera: u32,
}

/// The training, query or gallery images of a re-identification dataset, decoded on demand.
pub struct ImageSet {
    /// Shape that images are resized to: `[3, height, width]`.
    shape: [u32; 3],
    files: Vec<PathBuf>,
    identities: Option<Vec<Person>>,
    /// Cache of decoded pixels per image, filled until the byte budget is exhausted.
    decoded: Vec<OnceLock<Arc<[u8]>>>,
    cache_budget_bytes: AtomicU64,
}

/// Converts channels-first pixels to an RGB image.
pub fn to_rgb_image(pixels: &[u8], [height, width]: [u32; 2]) -> RgbImage {
    let plane = (height * width) as usize;
    RgbImage::from_fn(width, height, |x, y| {
        let place = (y * width + x) as usize;
        Rgb([0, 1, 2].map(|channel| pixels[channel * plane + place]))
    })
}

/// Training, query and gallery splits. Unlabeled datasets have only training images.
pub struct ReidDataset {
    /// Training images.
    pub train: Arc<ImageSet>,
    /// Query images, whose identities do not occur in `train`.
    pub query: ImageSet,
    /// Gallery images to rank for each query.
    pub gallery: ImageSet,
}

type ImageEntry = (PathBuf, Option<Person>);

impl ImageSet {
    /// Creates an image set from file paths and their optional identities.
    fn new(encoder: &Encoder, named: Vec<ImageEntry>) -> Self {
        let people: Option<Vec<Person>> = named.iter().map(|(_, person)| *person).collect();
        let files: Vec<PathBuf> = named.into_iter().map(|(path, _)| path).collect();
        Self {
            shape: [3, encoder.height, encoder.width],
            decoded: files.iter().map(|_| OnceLock::new()).collect(),
            identities: people.filter(|_| !files.is_empty()),
            files,
            cache_budget_bytes: AtomicU64::new(MAX_PIXEL_BYTES / 4),
        }
    }

    fn from_synthetic(encoder: &Encoder, drawn: Vec<SyntheticImage>) -> Self {
        let shape = [3, encoder.height, encoder.width];
        let [height, width] = synthetic::SIZE.map(|side| side as u32);
        let people = drawn.iter().map(|drawn| drawn.person).collect();
        let values = |drawn: SyntheticImage| {
            if shape == [3, height, width] {
                return drawn.pixels;
            }
            let mut values = Vec::new();
            let picture = to_rgb_image(&drawn.pixels, [height, width]);
            append_pixels(&picture.into(), shape, &mut values);
            values
        };
        let decoded = drawn
            .into_iter()
            .map(|drawn| OnceLock::from(Arc::from(values(drawn))));
        let decoded: Vec<_> = decoded.collect();
        Self {
            shape,
            files: vec![PathBuf::from("<synthetic image>"); decoded.len()],
            identities: Some(people),
            decoded,
            cache_budget_bytes: AtomicU64::new(0),
        }
    }

    /// Creates an image set that contains a single unlabeled file.
    pub fn from_file(file: &Path, encoder: &Encoder) -> Self {
        Self::new(encoder, vec![(file.to_owned(), None)])
    }

    /// Lists all images under a directory, recursively.
    ///
    /// # Errors
    /// Returns an error if there are no images.
    pub fn from_directory(folder: &Path, encoder: &Encoder) -> Result<Self, KernelError> {
        Ok(Self::new(encoder, list_entries(folder)?))
    }

    /// Returns the number of images.
    pub fn count(&self) -> usize {
        self.files.len()
    }

    /// Returns the image shape, `[3, height, width]`.
    pub fn shape(&self) -> [u32; 3] {
        self.shape
    }

    /// Returns each image's identity and camera, if the file names encode them.
    pub fn identities(&self) -> Option<&[Person]> {
        self.identities.as_deref()
    }

    /// Returns the path of the image at `index`.
    pub fn file(&self, index: usize) -> &Path {
        &self.files[index]
    }

    /// Returns an image's channels-first pixels, from 0 to 255.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn pixels(&self, index: usize) -> Result<Arc<[u8]>, KernelError> {
        if let Some(known) = self.decoded[index].get() {
            return Ok(known.clone());
        }
        let mut pixels = Vec::new();
        append_pixels(&decode(&self.files[index])?, self.shape, &mut pixels);
        let pixels: Arc<[u8]> = pixels.into();
        let bytes = pixels.len() as u64;
        let take = |room: u64| room.checked_sub(bytes);
        let has_room =
            self.cache_budget_bytes
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take);
        if has_room.is_ok() {
            // Another thread may already have cached the same pixels.
            let _ = self.decoded[index].set(pixels.clone());
        }
        Ok(pixels)
    }

    /// Returns a digest of the file names, identities and cameras, in order.
    pub fn digest(&self) -> Digest {
        let mut text = Vec::new();
        for (index, file) in self.files.iter().enumerate() {
            text.extend(file.file_name().unwrap_or_default().as_encoded_bytes());
            let person = self.identities.as_ref().map(|people| people[index]);
            text.extend(format!("/{person:?}\n").into_bytes());
        }
        Digest::of(&text)
    }
}

impl ReidDataset {
    /// Returns a digest of the training, query and gallery file names and identities.
    pub fn digest(&self) -> Digest {
        let parts = [&*self.train, &self.query, &self.gallery].map(|part| part.digest().0);
        Digest::of(parts.as_flattened())
    }

    /// Checks that the dataset can be evaluated, unless query and gallery are both empty.
    ///
    /// # Errors
    /// Returns an error if identities are unknown or no query has a cross-camera match.
    pub fn check_evaluable(&self) -> Result<(), KernelError> {
        let (query, gallery) = (&self.query, &self.gallery);
        if query.count() + gallery.count() == 0 {
            return Ok(());
        }
        let place = self.train.files.first().and_then(|file| file.parent());
        let place = place.unwrap_or(Path::new("")).display();
        let (Some(wanted), Some(seen)) = (query.identities(), gallery.identities()) else {
            return Err(KernelError::InvalidArgument(format!(
                "dataset of {place}: query and gallery file names must encode identity and camera, like 0002_c1s1_000451_03.jpg"
            )));
        };
        let seen: BTreeSet<&Person> = seen.iter().collect();
        let has_answer = |wanted: &Person| {
            let is_answer = |seen: &&&Person| wanted.id == seen.id && wanted.camera != seen.camera;
            seen.iter().find(is_answer).is_some()
        };
        if wanted.iter().any(has_answer) {
            return Ok(());
        }
        Err(KernelError::InvalidArgument(format!(
            "dataset of {place}: cannot evaluate: none of the {} queries has an identity seen by two cameras",
            wanted.len()
        )))
    }
}

/// Lists a dataset's files without opening any image.
///
/// # Errors
/// Returns an error if the layout is invalid or a split has no images.
pub fn read(people: &ReidDataSource, encoder: &Encoder) -> Result<ReidDataset, KernelError> {
    let none = || ImageSet::new(encoder, Vec::new());
    let folder = match people {
        ReidDataSource::Synthetic { world, seed } => {
            let others = synthetic::generate_split(*world, *seed, false);
            let (query, gallery) = split_queries(others, |drawn| drawn.person);
            return Ok(ReidDataset {
                train: Arc::new(ImageSet::from_synthetic(
                    encoder,
                    synthetic::generate_split(*world, *seed, true),
                )),
                query: ImageSet::from_synthetic(encoder, query),
                gallery: ImageSet::from_synthetic(encoder, gallery),
            });
        }
        ReidDataSource::Patterns { seed } => {
            return Ok(ReidDataset {
                train: Arc::new(ImageSet::from_synthetic(
                    encoder,
                    synthetic::patterns(*seed),
                )),
                query: none(),
                gallery: none(),
            });
        }
        ReidDataSource::Folder(folder) => Path::new(folder),
    };
    let [train, query, gallery] = if folder.join("bounding_box_train").is_dir() {
        let part = |name: &str| list_entries(&folder.join(name));
        [
            part("bounding_box_train")?,
            part("query")?,
            part("bounding_box_test")?,
        ]
    } else if folder.join("list_train.txt").is_file() {
        read_msmt17(folder)?
    } else {
        let named = list_entries(folder)?;
        match named.iter().all(|(_, person)| person.is_some()) {
            true => split_by_identity(named),
            false => [named, Vec::new(), Vec::new()],
        }
    };
    if train.is_empty() {
        let message = format!(
            "{}: only one identity, which leaves no training images",
            folder.display()
        );
        return Err(KernelError::InvalidArgument(message));
    }
    let [query, gallery] = [query, gallery].map(|named| ImageSet::new(encoder, named));
    Ok(ReidDataset {
        train: Arc::new(ImageSet::new(encoder, train)),
        query,
        gallery,
    })
}

/// Splits off the first image of each identity and camera as queries.
fn split_queries<T>(all: Vec<T>, person: impl Fn(&T) -> Person) -> (Vec<T>, Vec<T>) {
    let mut seen = BTreeSet::new();
    let is_first = |picture: &T| {
        let person = person(picture);
        person.id != DISTRACTOR_ID && seen.insert(person)
    };
    all.into_iter().partition(is_first)
}

/// Splits a flat directory, holding out every second identity for testing.
fn split_by_identity(named: Vec<ImageEntry>) -> [Vec<ImageEntry>; 3] {
    let person = |named: &ImageEntry| {
        named.1.unwrap_or(Person {
            id: DISTRACTOR_ID,
            camera: 0,
        })
    };
    let ids = named.iter().map(|named| person(named).id);
    let ids: BTreeSet<i32> = ids.filter(|id| *id != DISTRACTOR_ID).collect();
    let tested: BTreeSet<i32> = ids.into_iter().skip(1).step_by(2).collect();
    let is_tested = |named: &ImageEntry| {
        let id = person(named).id;
        id == DISTRACTOR_ID || tested.contains(&id)
    };
    let (test, train): (Vec<ImageEntry>, Vec<ImageEntry>) = named.into_iter().partition(is_tested);
    // Queries stay in the gallery: one may be another camera's only match, and same-camera matches
    // are ignored.
    let (query, _) = split_queries(test.clone(), person);
    [train, query, test]
}

/// Lists the images under a directory recursively, sorted by name, excluding junk images (identity
/// −1).
fn list_entries(folder: &Path) -> Result<Vec<ImageEntry>, KernelError> {
    let pictures = find_images(folder)?.into_iter();
    let named = pictures.map(|path| {
        let person = parse_person(&path);
        (path, person)
    });
    let is_junk = |person: Person| person.id < DISTRACTOR_ID;
    let named: Vec<ImageEntry> = named
        .filter(|(_, person)| !person.is_some_and(is_junk))
        .collect();
    if named.is_empty() {
        let message = format!(
            "{}: contains only junk images (-1_c….jpg)",
            folder.display()
        );
        return Err(KernelError::InvalidArgument(message));
    }
    Ok(named)
}

/// Parses the identity and camera from a file name like `0002_c1s1_000451_03.jpg`.
fn parse_person(path: &Path) -> Option<Person> {
    let (id, rest) = path.file_name()?.to_str()?.split_once("_c")?;
    let digits = rest
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(rest.len());
    Some(Person {
        id: id.parse().ok()?,
        camera: rest[..digits].parse().ok()?,
    })
}

/// Reads the training, query and gallery lists of MSMT17 (V1 or V2). The validation split is merged
/// into the training split, as in published results.
fn read_msmt17(folder: &Path) -> Result<[Vec<ImageEntry>; 3], KernelError> {
    let is_second = folder.join("mask_train_v2").is_dir();
    let [train, test] = match is_second {
        true => ["mask_train_v2", "mask_test_v2"],
        false => ["train", "test"],
    };
    let read = |list: &str, pictures: &str| {
        let path = folder.join(format!("list_{list}.txt"));
        let bytes = evoring_runtime::files::read_bounded(&path, MAX_LIST_BYTES)?;
        let wrong = |offset: usize, message: &str| {
            KernelError::corrupt(&path, offset as u64, message.to_owned())
        };
        let text = std::str::from_utf8(&bytes)
            .map_err(|error| wrong(error.valid_up_to(), "expected UTF-8 text"))?;
        let mut named = Vec::new();
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let offset = line.as_ptr().addr() - text.as_ptr().addr();
            let entry = line.trim().rsplit_once(' ');
            if entry.is_some_and(|(name, _)| !stays_inside(Path::new(name))) {
                return Err(wrong(offset, "expected a relative path without `..`"));
            }
            let named_person = entry.and_then(|(name, id)| {
                let file = name.rsplit('/').next()?;
                let camera = file.split('_').nth(2)?.parse().ok()?;
                // MSMT17 uses 0 as a regular identity, so shift IDs by one to avoid the distractor
                // ID.
                let id = id.parse::<i32>().ok()?.checked_add(1)?;
                Some((
                    folder.join(pictures).join(name),
                    Some(Person { id, camera }),
                ))
            });
            let expected = "expected a line like `0000/0000_000_01_0303morning_0015_0.jpg 0`";
            named.push(named_person.ok_or_else(|| wrong(offset, expected))?);
        }
        Ok::<Vec<ImageEntry>, KernelError>(named)
    };
    let mut all = read("train", train)?;
    all.extend(read("val", train)?);
    Ok([all, read("query", test)?, read("gallery", test)?])
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_jobs::kinds::reid::SyntheticDomain;
    use evoring_jobs::network::Backbone;

    const ENCODER: Encoder = Encoder {
        backbone: Backbone::Small,
        height: 32,
        width: 16,
    };

    fn write(folder: &Path, names: &[&str]) {
        for name in names {
            let path = folder.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
    }

    fn ids(pictures: &ImageSet) -> Vec<(i32, u32)> {
        let people = pictures.identities().unwrap_or_default();
        people
            .iter()
            .map(|person| (person.id, person.camera))
            .collect()
    }

    /// Market-1501, MSMT17 and flat directories yield the right person and camera IDs; junk images
    /// are dropped and distractors kept.
    #[test]
    fn dataset_layouts_are_parsed() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let read = |name: &str| {
            let folder = root.join(name).display().to_string();
            read(&ReidDataSource::Folder(folder), &ENCODER)
        };
        write(
            root,
            &[
                "market/bounding_box_train/0002_c1s1_000451_03.jpg",
                "market/bounding_box_train/0002_c3s1_000551_01.jpg",
                "market/bounding_box_train/Thumbs.db",
                "market/query/0005_c2_f0046985.jpg",
                "market/bounding_box_test/-1_c1s1_000401_03.jpg",
                "market/bounding_box_test/0000_c1s1_000401_03.jpg",
                "market/bounding_box_test/0005_c4_f0046985.jpg",
            ],
        );
        let set = read("market").unwrap();
        assert_eq!(ids(&set.train), [(2, 1), (2, 3)]);
        assert_eq!(ids(&set.query), [(5, 2)]);
        assert_eq!(ids(&set.gallery), [(0, 1), (5, 4)]);

        std::fs::create_dir_all(root.join("msmt/mask_train_v2")).unwrap();
        for (list, lines) in [
            ("train", "0000/0000_000_01_0303morning_0015_0.jpg 0\n"),
            ("val", "0001/0001_004_14_0303noon_0025_1.jpg 1\n"),
            ("query", "0000/0000_000_02_0303morning_0015_0.jpg 0\n"),
            ("gallery", "0000/0000_001_12_0303morning_0015_0.jpg 0\n\n"),
        ] {
            std::fs::write(root.join(format!("msmt/list_{list}.txt")), lines).unwrap();
        }
        let set = read("msmt").unwrap();
        assert_eq!(ids(&set.train), [(1, 1), (2, 14)]);
        assert_eq!(
            (ids(&set.query), ids(&set.gallery)),
            (vec![(1, 2)], vec![(1, 12)])
        );
        assert!(
            set.train
                .file(1)
                .ends_with("mask_train_v2/0001/0001_004_14_0303noon_0025_1.jpg")
        );
        for line in ["../../0_0_1_a.jpg 0\n", "/etc/0_0_1_a.jpg 0\n"] {
            std::fs::write(root.join("msmt/list_val.txt"), line).unwrap();
            let error = read("msmt").map(|_| ()).unwrap_err().to_string();
            assert!(error.contains("a relative path without"), "{error}");
        }
        std::fs::write(root.join("msmt/list_val.txt"), "0000 0\n").unwrap();
        let error = read("msmt").map(|_| ()).unwrap_err().to_string();
        assert!(
            error.contains("list_val.txt: at byte 0: expected a line like"),
            "{error}"
        );

        // Flat directory: identities 2 and 4 are held out, and their first image per camera is a
        // query.
        let names = [1, 2, 3, 4]
            .map(|id| ["c1_1", "c1_2", "c2_1"].map(|rest| format!("flat/deep/{id:04}_{rest}.png")));
        let names: Vec<&str> = names.iter().flatten().map(String::as_str).collect();
        write(root, &names);
        let set = read("flat").unwrap();
        assert_eq!(
            ids(&set.train),
            [(1, 1), (1, 1), (1, 2), (3, 1), (3, 1), (3, 2)]
        );
        assert_eq!(ids(&set.query), [(2, 1), (2, 2), (4, 1), (4, 2)]);
        assert_eq!(
            ids(&set.gallery),
            [(2, 1), (2, 1), (2, 2), (4, 1), (4, 1), (4, 2)]
        );

        write(root, &["any/holiday.jpg", "any/work.jpg"]);
        let set = read("any").unwrap();
        assert_eq!((set.train.count(), set.train.identities()), (2, None));
        assert_eq!(set.query.count() + set.gallery.count(), 0);
    }

    /// A dataset in which no query person appears on a second camera is rejected, naming the
    /// directory.
    #[test]
    fn datasets_without_cross_camera_matches_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        write(
            root,
            &[
                "one/0001_c1_1.png",
                "one/0002_c1_1.png",
                "one/0002_c1_2.png",
                "none/a.txt",
            ],
        );
        for (name, expected) in [("one", "seen by two cameras"), ("none", "no .png or .jpg")] {
            let source = ReidDataSource::Folder(root.join(name).display().to_string());
            let set = read(&source, &ENCODER);
            let error = set
                .and_then(|set| set.check_evaluable())
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected) && error.contains(name), "{error}");
        }
    }

    /// The digest check fails if ranks see different files, here because one directory has an extra
    /// image.
    #[test]
    fn dataset_mismatch_between_ranks_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), &["0/a.png", "1/a.png", "1/b.png"]);
        let exchange = evoring_runtime::kernel::BufferLayout {
            shards: 2,
            values: 1,
        };
        for (places, is_equal) in [(["0", "1"], false), (["1", "1"], true)] {
            let results = evoring_runtime::process_group::threads::run(2, exchange, |gang| {
                let place = folder.path().join(places[gang.rank() as usize]);
                let set = read(
                    &ReidDataSource::Folder(place.display().to_string()),
                    &ENCODER,
                )
                .unwrap();
                evoring_runtime::process_group::check_equal(set.digest(), gang).is_ok()
            });
            assert_eq!(results, [is_equal; 2]);
        }
    }

    /// Synthetic domains have disjoint training and test identities and depend on the seed.
    #[test]
    fn synthetic_domains_are_seeded_with_disjoint_splits() {
        let world = |seed| {
            let source = ReidDataSource::Synthetic {
                world: SyntheticDomain::Target,
                seed,
            };
            read(&source, &ENCODER).unwrap()
        };
        let (one, other) = (world(1), world(2));
        assert_eq!(one.train.count(), 640);
        assert_eq!((one.query.count(), one.gallery.count()), (160, 480));
        let train: BTreeSet<i32> = ids(&one.train).into_iter().map(|(id, _)| id).collect();
        assert!(ids(&one.query).iter().all(|(id, _)| !train.contains(id)));
        assert_eq!(
            one.train.pixels(5).unwrap(),
            world(1).train.pixels(5).unwrap()
        );
        assert!(one.train.pixels(5).unwrap() != other.train.pixels(5).unwrap());
    }
}
