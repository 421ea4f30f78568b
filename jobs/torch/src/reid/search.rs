//! Kernel `reid.search`: ranks gallery images by similarity to a query.

use super::dataset::ImageSet;
use super::encoder::{extract_embeddings, l2_normalize, modules};
use super::figure::{MatchStatus, RankingRow, most_similar, render_ranking};
use crate::nn::tensors;
use crate::nn::weights::Weights;
use crate::training::Model;
use evoring_jobs::kinds::reid::{GalleryMatch, ModelFile, SearchCall, SearchResult};
use evoring_jobs::report::json;
use evoring_protocol::limits::JOB_FILE_BYTES;
use evoring_runtime::KernelError;
use evoring_runtime::checkpoint::State;
use evoring_runtime::files::read_bounded;
use evoring_runtime::kernel::{BufferLayout, GangKernel, Output, Task, Work};
use evoring_runtime::process_group::ProcessGroup;
use std::path::Path;

/// Number of shards into which gallery images are split to compute their embeddings.
const SHARDS: u32 = 4;

pub(super) struct Search;

impl GangKernel for Search {
    fn exchange(&self, _: &Work<'_>) -> Result<BufferLayout, KernelError> {
        // This kernel only gathers; it needs no all-reduce buffer.
        let (shards, values) = (SHARDS, 1);
        Ok(BufferLayout { shards, values })
    }

    fn begin(&self, work: &Work<'_>, _: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let call: SearchCall = work.call()?;
        let (folder, gallery) = (Path::new(&call.model), Path::new(&call.gallery));
        let path = folder.join("model.json");
        let text = read_bounded(&path, JOB_FILE_BYTES as u64)?;
        let wrong = |reason: String| {
            let message = format!("expected a model produced by a `reid.train` job: {reason}");
            KernelError::corrupt(&path, 0, message)
        };
        let file: ModelFile = serde_json::from_slice(&text).map_err(|e| wrong(e.to_string()))?;
        let encoder = file.encoder().map_err(wrong)?;
        let modules = modules(&encoder);
        let weights = Weights::load_subset(&folder.join("model.safetensors"), tensors(&modules))?;
        Ok(Box::new(SearchTask {
            model: Model::new(modules, &weights),
            query: ImageSet::from_file(Path::new(&call.query), &encoder),
            gallery: ImageSet::from_directory(gallery, &encoder)?,
            num_images: 0,
            matches: Vec::new(),
            call,
        }))
    }
}

struct SearchTask {
    call: SearchCall,
    model: Model,
    query: ImageSet,
    gallery: ImageSet,
    /// Number of readable gallery images.
    num_images: u32,
    /// Top matches as gallery index and similarity.
    matches: Vec<(usize, f32)>,
}

impl Task for SearchTask {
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
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        let query = extract_embeddings(&self.model, &self.query, false, gang)?;
        // Skip corrupt gallery images rather than fail the search.
        let all = extract_embeddings(&self.model, &self.gallery, true, gang)?;
        let judge =
            |row: usize| match self.gallery.file(all.image_indices[row]) == self.query.file(0) {
                true => MatchStatus::Ignored,
                false => MatchStatus::Ranked(None),
            };
        let count = self.call.top_k as usize;
        let found = most_similar(
            &l2_normalize(&query.rows).get(0),
            &l2_normalize(&all.rows),
            count,
            judge,
        );
        self.num_images = all.image_indices.len() as u32;
        let picture = |row: usize| all.image_indices[row];
        self.matches = found
            .iter()
            .map(|found| (picture(found.row), found.similarity))
            .collect();
        Ok(vec![("images", all.image_indices.len() as f64)])
    }

    fn finish(self: Box<Self>, work: &Work<'_>) -> Result<Output, KernelError> {
        let folder = Path::new(&self.call.gallery);
        let name = |index: usize| {
            let file = self.gallery.file(index);
            file.strip_prefix(folder)
                .unwrap_or(file)
                .display()
                .to_string()
        };
        let listed = |(index, similarity): &(usize, f32)| GalleryMatch {
            file: name(*index),
            similarity: f64::from(*similarity),
        };
        let listed: Vec<GalleryMatch> = self.matches.iter().map(listed).collect();
        let found = self
            .matches
            .iter()
            .map(|(index, _)| (&self.gallery, *index, None));
        let row = RankingRow {
            query: (&self.query, 0),
            matches: found.collect(),
        };
        let mut files = work.output();
        let result = SearchResult {
            matches: files.write("matches.json", &json(&listed))?,
            gallery: files.write("gallery.png", &render_ranking(&[row])?)?,
            num_images: self.num_images,
        };
        Ok(files.finish(&result))
    }
}
