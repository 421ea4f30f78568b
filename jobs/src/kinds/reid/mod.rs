//! Person re-identification: `reid.train` trains an encoder for cross-camera retrieval, and
//! `reid.search` queries a gallery.
//!
//! The `sskd` method follows Yin et al., <https://arxiv.org/abs/2009.05972>. The `scc` method
//! follows *Unsupervised Person Re-ID via Simultaneous Clustering and Consistency Learning*.

mod driver;
mod history;
mod job;
mod job_file;
mod report;
mod search;

pub use driver::ReidDriver;
pub use history::{Epoch, HISTOGRAM_BIN_WIDTH, HISTOGRAM_BINS, History, RetrievalEvaluation};
pub use job::{
    AugmentationConfig, Clusters, Encoder, Labels, Objective, Recipe, ReidDataSource, SEARCH,
    Scores, SearchCall, SearchResult, SyntheticDomain, TRAIN, TrainCall, TrainResult,
};
pub use report::ModelFile;
pub use search::{GalleryMatch, SearchDriver};
