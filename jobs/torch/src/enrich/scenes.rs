//! Scene graphs: objects of distinct classes and the relations between them.

use super::grammar::Grammar;
use evoring_jobs::kinds::enrich::{Scenes, Vocabulary};
use evoring_jobs::random::Stream;
use evoring_protocol::Digest;
use evoring_runtime::KernelError;
use evoring_runtime::files::read_bounded;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;

/// Maximum number of objects removed from a scene graph for the network to predict.
pub const MAX_REMOVED: usize = 3;
/// Maximum number of objects per scene. Objects with the fewest relations are dropped first.
pub const MAX_OBJECTS: usize = 30;
/// One in this many scenes from a file is held out for testing.
const TEST_EVERY: usize = 5;
/// Maximum size of a scene file, in bytes. Visual Genome's is 700 MB.
const MAX_FILE_BYTES: u64 = 1 << 30;
/// Suffix appended to a relation's name to name the same relation from object to subject.
pub const INVERSE: &str = " (from the other side)";
/// Number of synthetic training and test scenes.
const SYNTHETIC_SPLIT_SIZES: [u64; 2] = [3_000, 1_000];

/// A scene graph.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Scene {
    /// Class of each object. A class occurs at most once.
    pub objects: Vec<u32>,
    /// Row-major `[objects, objects]` matrix of predicate indices. "No relation" is encoded as the
    /// number of predicates.
    pub relations: Vec<u32>,
}

impl Scene {
    /// Creates a scene without relations. `none` is the predicate index that means "no relation".
    pub fn new(objects: Vec<u32>, none: u32) -> Self {
        let relations = vec![none; objects.len() * objects.len()];
        Self { objects, relations }
    }

    /// Sets the relation from object `one` to object `other`, and the inverse relation back.
    pub fn relate(&mut self, one: usize, other: usize, predicate: u32) {
        let count = self.objects.len();
        self.relations[one * count + other] = predicate;
        self.relations[other * count + one] = predicate ^ 1;
    }

    /// Returns the predicate from the object at index `one` to the object at index `other`.
    pub fn relation(&self, one: usize, other: usize) -> u32 {
        self.relations[one * self.objects.len() + other]
    }

    /// Returns the subgraph induced by the objects at `kept`.
    pub fn subgraph(&self, kept: &[usize]) -> Self {
        let pairs = kept
            .iter()
            .flat_map(|one| kept.iter().map(move |other| (*one, *other)));
        Self {
            objects: kept.iter().map(|index| self.objects[*index]).collect(),
            relations: pairs
                .map(|(one, other)| self.relation(one, other))
                .collect(),
        }
    }
}

/// A scene with some objects removed, and the prediction targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaskedScene {
    /// Scene graph that remains after objects are removed: the network's input.
    pub given: Scene,
    /// Classes of the removed objects.
    pub removed: Vec<u32>,
    /// Row-major `[removed, remaining]` matrix of predicates from removed to remaining objects.
    pub relations: Vec<u32>,
}

impl MaskedScene {
    /// Masks a scene by removing one to three random objects, leaving at least one.
    pub fn new(scene: &Scene, stream: &mut Stream) -> Self {
        let count = scene.objects.len();
        let most = MAX_REMOVED.min(count.saturating_sub(1)) as u64;
        let removed = 1 + stream.below(most) as usize;
        let mut order: Vec<usize> = (0..count).collect();
        stream.shuffle(&mut order);
        let (removed, kept) = order.split_at(removed.min(count));
        let pairs = removed
            .iter()
            .flat_map(|one| kept.iter().map(move |other| (*one, *other)));
        Self {
            given: scene.subgraph(kept),
            removed: removed.iter().map(|index| scene.objects[*index]).collect(),
            relations: pairs
                .map(|(one, other)| scene.relation(one, other))
                .collect(),
        }
    }
}

/// Training and test scenes with their vocabulary.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SceneSet {
    /// Names of the scenes' object classes and relations.
    pub vocabulary: Vocabulary,
    /// Training scenes.
    pub train: Vec<Scene>,
    /// Test scenes.
    pub test: Vec<Scene>,
    /// Room type of each training and each test scene; synthetic scenes only.
    pub rooms: Option<[Vec<u64>; 2]>,
}

/// Loads scene graphs from a Visual Genome file, or generates synthetic ones.
///
/// # Errors
/// Returns an error if a file cannot be read or has too few scenes with two objects.
pub fn read(scenes: &Scenes, words: [u32; 2]) -> Result<SceneSet, KernelError> {
    let path = match scenes {
        Scenes::Rooms { seed } => {
            let grammar = Grammar::new();
            let draw = |first: u64, count: u64| {
                let scenes = first..first + count;
                scenes.map(|number| grammar.scene(*seed, number)).collect()
            };
            let rooms = |first: u64, count: u64| {
                let scenes = first..first + count;
                scenes.map(|number| Grammar::room(*seed, number)).collect()
            };
            return Ok(SceneSet {
                vocabulary: Grammar::vocabulary(),
                train: draw(0, SYNTHETIC_SPLIT_SIZES[0]),
                test: draw(SYNTHETIC_SPLIT_SIZES[0], SYNTHETIC_SPLIT_SIZES[1]),
                rooms: Some([
                    rooms(0, SYNTHETIC_SPLIT_SIZES[0]),
                    rooms(SYNTHETIC_SPLIT_SIZES[0], SYNTHETIC_SPLIT_SIZES[1]),
                ]),
            });
        }
        Scenes::File(path) => Path::new(path),
    };
    let bytes = read_bounded(path, MAX_FILE_BYTES)?;
    let images: Vec<Image> = serde_json::from_slice(&bytes).map_err(|error| {
        let message = format!("expected Visual Genome's relationships.json: {error}");
        KernelError::corrupt(path, 0, message)
    })?;
    drop(bytes);
    let set = build_scene_set(&images, words);
    if set.train.is_empty() || set.test.is_empty() {
        let message = format!(
            "found {} scenes with two or more objects in {} images, expected at least {TEST_EVERY}",
            set.train.len() + set.test.len(),
            images.len()
        );
        return Err(KernelError::corrupt(path, 0, message));
    }
    Ok(set)
}

/// An image in Visual Genome's format.
#[derive(Deserialize)]
struct Image {
    relationships: Vec<Relationship>,
}

#[derive(Deserialize)]
struct Relationship {
    predicate: String,
    subject: Named,
    object: Named,
}

#[derive(Deserialize)]
struct Named {
    name: Option<String>,
    #[serde(default)]
    names: Vec<String>,
}

impl Named {
    fn word(&self) -> String {
        let name = self.name.as_ref().or(self.names.first());
        normalize_word(name.map_or("", String::as_str))
    }
}

fn normalize_word(word: &str) -> String {
    word.trim().to_lowercase()
}

/// Builds a vocabulary of up to `most` words, mapping each to its frequency rank.
fn most_frequent(words: impl Iterator<Item = String>, most: u32) -> BTreeMap<String, u32> {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for word in words.filter(|word| !word.is_empty()) {
        *counts.entry(word).or_default() += 1;
    }
    let mut counts: Vec<(String, u64)> = counts.into_iter().collect();
    counts.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    counts.truncate(most as usize);
    (0..)
        .zip(counts)
        .map(|(number, (word, _))| (word, number))
        .collect()
}

fn build_scene_set(images: &[Image], [classes, predicates]: [u32; 2]) -> SceneSet {
    let all = || images.iter().flat_map(|image| &image.relationships);
    let objects = all().flat_map(|each| [each.subject.word(), each.object.word()]);
    let classes = most_frequent(objects, classes);
    let predicates = most_frequent(
        all().map(|each| normalize_word(&each.predicate)),
        predicates,
    );
    let none = 2 * predicates.len() as u32;
    let scene = |image: &Image| {
        let known = image.relationships.iter().filter_map(|each| {
            let [subject, object] =
                [&each.subject, &each.object].map(|named| classes.get(&named.word()));
            let predicate = predicates.get(&normalize_word(&each.predicate))?;
            Some((*subject?, 2 * predicate, *object?))
                .filter(|(subject, _, object)| subject != object)
        });
        let known: Vec<(u32, u32, u32)> = known.collect();
        let mut degrees: BTreeMap<u32, u32> = BTreeMap::new();
        for (subject, _, object) in &known {
            *degrees.entry(*subject).or_default() += 1;
            *degrees.entry(*object).or_default() += 1;
        }
        let mut objects: Vec<(u32, u32)> = degrees.into_iter().collect();
        objects.sort_by_key(|(class, degree)| (std::cmp::Reverse(*degree), *class));
        objects.truncate(MAX_OBJECTS);
        let mut scene = Scene::new(objects.into_iter().map(|(class, _)| class).collect(), none);
        for (subject, predicate, object) in known {
            let place = |class| scene.objects.iter().position(|other| *other == class);
            if let (Some(one), Some(other)) = (place(subject), place(object)) {
                scene.relate(one, other, predicate);
            }
        }
        scene
    };
    let scenes = images
        .iter()
        .map(scene)
        .filter(|scene| scene.objects.len() > 1);
    let (test, train) = scenes
        .enumerate()
        .partition::<Vec<_>, _>(|(index, _)| index % TEST_EVERY == TEST_EVERY - 1);
    let plain = |scenes: Vec<(usize, Scene)>| scenes.into_iter().map(|(_, scene)| scene).collect();
    let mut names: Vec<(String, u32)> = classes.into_iter().collect();
    names.sort_by_key(|(_, number)| *number);
    let mut both: Vec<(String, u32)> = predicates.into_iter().collect();
    both.sort_by_key(|(_, number)| *number);
    SceneSet {
        vocabulary: Vocabulary {
            classes: names.into_iter().map(|(name, _)| name).collect(),
            predicates: both
                .into_iter()
                .flat_map(|(name, _)| [name.clone(), format!("{name}{INVERSE}")])
                .collect(),
        },
        train: plain(train),
        test: plain(test),
        rooms: None,
    }
}

impl SceneSet {
    /// Returns a digest of the vocabulary and scenes.
    pub fn digest(&self) -> Digest {
        let words = [&self.vocabulary.classes, &self.vocabulary.predicates];
        let mut bytes: Vec<u8> = words
            .into_iter()
            .flatten()
            .flat_map(|word| word.bytes().chain([b'\n']))
            .collect();
        for scene in self.train.iter().chain(&self.test) {
            let numbers = scene
                .objects
                .iter()
                .chain(&scene.relations)
                .chain(&[u32::MAX]);
            bytes.extend(numbers.flat_map(|number| number.to_le_bytes()));
        }
        Digest::of(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loading a Visual Genome file keeps the most frequent words and drops same-class relations,
    /// rare words and single-object scenes. The error for a malformed file includes its name.
    #[test]
    fn visual_genome_file_is_loaded() {
        let triple = |subject: &str, predicate: &str, object: &str| {
            serde_json::json!({
                "predicate": predicate,
                "subject": {"name": subject, "x": 1},
                "object": {"names": [object]},
            })
        };
        let common = [triple("Man", "ON", "horse "), triple("man", "near", "man")];
        let image = |more: &[serde_json::Value]| {
            let relationships = [&common[..], more].concat();
            serde_json::json!({"image_id": 1, "relationships": relationships})
        };
        let mut images = vec![image(&[]); 5];
        images.push(image(&[triple("zebra", "on", "grass")]));
        // This scene has a single object class and is dropped.
        images.push(serde_json::json!({"relationships": [&common[1]]}));
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("relationships.json");
        std::fs::write(&path, serde_json::to_vec(&images).unwrap()).unwrap();
        let source = Scenes::File(path.display().to_string());
        let set = read(&source, [2, 2]).unwrap();
        assert_eq!(set.vocabulary.classes, ["man", "horse"]);
        let predicates = set.vocabulary.predicates.iter().step_by(2);
        assert_eq!(predicates.collect::<Vec<_>>(), ["near", "on"]);
        assert_eq!((set.train.len(), set.test.len()), (5, 1));
        let scene = &set.train[0];
        assert_eq!(scene.objects, [0, 1]);
        let relations = [(0, 1), (1, 0), (0, 0)].map(|(one, other)| scene.relation(one, other));
        assert_eq!(relations, [2, 3, 4]);
        std::fs::write(&path, "[{}]").unwrap();
        let error = read(&source, [2, 1]).unwrap_err().to_string();
        assert!(error.contains("relationships.json"), "{error}");
    }
}
