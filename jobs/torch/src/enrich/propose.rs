//! Kernel `enrich.propose`: proposes missing objects for a scene, with the input object that best
//! supports each.

use super::network::Network;
use super::proposals::{class_probabilities, enrich, relations, top_classes, with_queries};
use super::scenes::{INVERSE, MAX_OBJECTS, Scene};
use crate::nn::weights::{Weights, float_values};
use evoring_jobs::job_file::did_you_mean;
use evoring_jobs::kinds::enrich::{
    EnrichedScene, ModelFile, Proposal, ProposeCall, ProposeResult, Vocabulary,
};
use evoring_jobs::report::json;
use evoring_protocol::limits::JOB_FILE_BYTES;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::files::read_bounded;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::ProcessGroup;
use std::path::Path;
use tch::Kind;

pub(super) struct Propose;

impl GangKernel for Propose {
    fn exchange(&self, _: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let (shards, values) = (1, 1);
        Ok(BufferLayout { shards, values })
    }

    fn begin(&self, work: &Work<'_>, _: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let call: ProposeCall = work.call()?;
        let folder = Path::new(&call.model);
        let path = folder.join("model.json");
        let text = read_bounded(&path, JOB_FILE_BYTES as u64)?;
        let file: ModelFile = serde_json::from_slice(&text).map_err(|error| {
            let message = format!("expected a model produced by an `enrich.gce` job: {error}");
            KernelError::corrupt(&path, 0, message)
        })?;
        let words = file.vocabulary;
        let scene = parse(&call.scene, &words).map_err(KernelError::InvalidArgument)?;
        let weights =
            Weights::load_subset(&folder.join("model.safetensors"), Network::tensors(&words))?;
        Ok(Box::new(ProposeTask {
            network: Network::new(&words, Some(&weights), 0),
            vocabulary: words,
            scene,
            count: call.top_k as usize,
            proposals: Vec::new(),
            enriched: EnrichedScene::default(),
        }))
    }
}

/// Parses a scene description like `bed, lamp on table`: a comma-separated list of objects and
/// relations.
fn parse(text: &str, words: &Vocabulary) -> Result<Scene, String> {
    let class = |name: &str| {
        let name = name.trim().to_lowercase();
        let found = words.classes.iter().position(|class| *class == name);
        found.map(|class| class as u32).ok_or_else(|| {
            let hint = did_you_mean(&name, words.classes.iter().map(String::as_str));
            format!("scene: {name:?} is not in the model's vocabulary{hint}")
        })
    };
    let (mut objects, mut relations): (Vec<u32>, Vec<(u32, u32, u32)>) = (Vec::new(), Vec::new());
    let mut predicates: Vec<(&String, u32)> = words.predicates.iter().zip(0..).collect();
    predicates.sort_by_key(|(predicate, _)| std::cmp::Reverse(predicate.len()));
    let mut enter = |object: u32| {
        if !objects.contains(&object) {
            objects.push(object);
        }
    };
    for part in text.split(',').filter(|part| !part.trim().is_empty()) {
        let part = part.to_lowercase();
        let split = |(predicate, number): &(&String, u32)| {
            let (one, other) = part.split_once(&format!(" {predicate} "))?;
            Some((one, *number, other))
        };
        // Prefer a split between two known objects; otherwise use the longest predicate, for the
        // error message.
        let is_known =
            |(one, _, other): &(&str, u32, &str)| class(one).is_ok() && class(other).is_ok();
        let mut splits = predicates.iter().filter_map(split);
        let related = splits.clone().find(is_known).or_else(|| splits.next());
        match related {
            Some((one, predicate, other)) => {
                let (one, other) = (class(one)?, class(other)?);
                if one == other {
                    return Err(format!(
                        "scene: {:?} relates an object to itself",
                        part.trim()
                    ));
                }
                enter(one);
                enter(other);
                relations.push((one, predicate, other));
            }
            None => enter(class(&part)?),
        }
    }
    let most = MAX_OBJECTS.min(words.classes.len().saturating_sub(1));
    if objects.is_empty() || objects.len() > most {
        let got = objects.len();
        return Err(format!(
            "scene: expected one to {most} objects, like \"bed, lamp on table\", got {got}"
        ));
    }
    let mut scene = Scene::new(objects, words.predicates.len() as u32);
    for (one, predicate, other) in relations {
        let place = |class| scene.objects.iter().position(|object| *object == class);
        if let (Some(one), Some(other)) = (place(one), place(other)) {
            scene.relate(one, other, predicate);
        }
    }
    Ok(scene)
}

struct ProposeTask {
    vocabulary: Vocabulary,
    network: Network,
    scene: Scene,
    count: usize,
    /// Objects proposed for the scene, filled in by the task's only step.
    proposals: Vec<Proposal>,
    enriched: EnrichedScene,
}

impl ProposeTask {
    fn probabilities(&self, scene: &Scene) -> Vec<f64> {
        let question = [with_queries(scene.clone())];
        let asked = self.network.predict_classes(&question);
        let rows = float_values(&asked.scores.softmax(-1, Kind::Float));
        class_probabilities(&rows, self.vocabulary.classes.len(), &question).remove(0)
    }

    fn name(&self, place: usize) -> &str {
        &self.vocabulary.classes[self.scene.objects[place] as usize]
    }
}

impl Task for ProposeTask {
    fn steps(&self) -> u64 {
        1
    }

    fn checkpoint_steps(&self) -> u64 {
        1
    }

    fn state(&self) -> Result<State, KernelError> {
        Ok(State::default())
    }

    fn step(
        &mut self,
        _: u64,
        _: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        let all = self.probabilities(&self.scene);
        // Leave-one-out probabilities: rerun the scene without each object to measure that object's
        // contribution.
        let count = self.scene.objects.len();
        let without = |object: usize| {
            let kept: Vec<usize> = (0..count).filter(|other| *other != object).collect();
            self.probabilities(&self.scene.subgraph(&kept))
        };
        let without: Vec<Vec<f64>> = match count {
            1 => Vec::new(),
            _ => (0..count).map(without).collect(),
        };
        let proposal = |class: usize| {
            let gains = without.iter().map(|chances| all[class] - chances[class]);
            let most = gains.enumerate().max_by(|a, b| a.1.total_cmp(&b.1));
            let relations = relations(&self.network, &self.scene, class).into_iter();
            let relation = |(predicate, object): (usize, usize)| {
                let (name, object) = (&self.vocabulary.predicates[predicate], self.name(object));
                match name.strip_suffix(INVERSE) {
                    Some(name) => format!("{object} {name} it"),
                    None => format!("{name} {object}"),
                }
            };
            Proposal {
                object: self.vocabulary.classes[class].clone(),
                probability: all[class],
                relations: relations.map(relation).collect(),
                evidence: most
                    .filter(|(_, gain)| *gain > 0.0)
                    .map(|(object, gain)| (self.name(object).to_owned(), gain)),
            }
        };
        let best = top_classes(&all, &self.scene, self.count);
        let enriched = enrich(&self.network, &self.vocabulary, &self.scene, &best);
        self.proposals = best.into_iter().map(proposal).collect();
        self.enriched = enriched;
        Ok(Vec::new())
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let mut files = work.output();
        let proposals = files.write("proposals.json", &json(&self.proposals))?;
        let scene = files.write("scene.json", &json(&self.enriched))?;
        Ok(files.finish(&ProposeResult { proposals, scene }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::enrich::grammar::Grammar;

    /// Parsing a scene description sets each relation and its inverse, rejects invalid scenes, and
    /// suggests the closest class for an unknown word.
    #[test]
    fn scene_descriptions_are_parsed() {
        let words = Grammar::vocabulary();
        let scene = parse("Bed, lamp on table, sofa left of bed", &words).unwrap();
        assert_eq!(scene.objects, [0, 8, 6, 2]);
        assert_eq!([scene.relation(1, 2), scene.relation(2, 1)], [0, 1]);
        assert_eq!([scene.relation(3, 0), scene.relation(0, 3)], [4, 5]);
        for (text, expected) in [
            ("lamb", "did you mean \"lamp\""),
            ("lamb on table", "\"lamb\" is not in the model's vocabulary"),
            ("", "expected one to 23 objects"),
            ("bed on bed", "to itself"),
        ] {
            let error = parse(text, &words).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
