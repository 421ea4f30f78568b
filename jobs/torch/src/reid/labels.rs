//! Per-epoch ground-truth labels or pseudo-labels, and their quality.

use super::dataset::ImageSet;
use evoring_jobs::kinds::reid::Labels;
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use std::collections::BTreeMap;

/// Image indices grouped by label.
pub type Members = Vec<Vec<usize>>;

/// Returns true person labels for the images at `rows`, numbered from 0 by ascending person ID.
///
/// # Errors
/// Returns an error if the file names do not encode identities.
pub fn ground_truth(
    pictures: &ImageSet,
    rows: &[usize],
) -> Result<Vec<Option<usize>>, KernelError> {
    let Some(people) = pictures.identities() else {
        let message = format!(
            "{}: method \"supervised\" needs file names that encode the identity, like 0002_c1s1_000451_03.jpg; use \"pseudo-label\" for unlabeled images",
            pictures.file(0).display()
        );
        return Err(KernelError::InvalidArgument(message));
    };
    let mut numbers: BTreeMap<i32, usize> = rows.iter().map(|row| (people[*row].id, 0)).collect();
    for (number, label) in numbers.values_mut().enumerate() {
        *label = number;
    }
    Ok(rows
        .iter()
        .map(|row| numbers.get(&people[*row].id).copied())
        .collect())
}

/// Replaces a fraction `share` of the labels with random wrong ones.
pub fn with_label_noise(
    mut labels: Vec<Option<usize>>,
    share: f64,
    seed: u64,
    epoch: u64,
) -> Vec<Option<usize>> {
    let count = labels.iter().flatten().max().map_or(0, |last| last + 1);
    if share <= 0.0 || count < 2 {
        return labels;
    }
    let mut stream = Stream::new(seed, Purpose::LabelNoise, epoch, 0);
    let mut known: Vec<usize> = (0..labels.len())
        .filter(|row| labels[*row].is_some())
        .collect();
    stream.shuffle(&mut known);
    known.truncate((share * known.len() as f64).round() as usize);
    for row in known {
        let other = 1 + stream.below(count as u64 - 1) as usize;
        labels[row] = labels[row].map(|label| (label + other) % count);
    }
    labels
}

/// Returns the image indices of each label in use, skipping unlabeled images.
pub fn group_by_label(labels: &[Option<usize>]) -> Members {
    let mut members = BTreeMap::<usize, Vec<usize>>::new();
    for (row, label) in labels.iter().enumerate() {
        if let Some(label) = label {
            members.entry(*label).or_default().push(row);
        }
    }
    members.into_values().collect()
}

/// Returns the error for an epoch with fewer than two distinct labels.
pub fn too_few_labels(labels: &[Option<usize>], source: &Labels) -> KernelError {
    let (pictures, labelled) = (labels.len(), labels.iter().flatten().count());
    KernelError::InvalidArgument(match source {
        Labels::GroundTruth => {
            format!("expected at least two identities, but all {pictures} images show the same one")
        }
        Labels::Clusters(settings) if 2 * labelled < pictures => format!(
            "only {labelled} of {pictures} images were clustered: raise clusters.eps (now {}) or lower clusters.min_samples (now {})",
            settings.eps, settings.min_samples
        ),
        Labels::Clusters(settings) => format!(
            "{labelled} of {pictures} images form a single cluster: lower clusters.eps (now {}) or clusters.k1 (now {})",
            settings.eps, settings.k1
        ),
    })
}

/// Returns the adjusted Rand index (Hubert and Arabie 1985) between labels and identities: 1 for
/// identical partitions, about 0 for independent ones. Outliers count as singleton clusters.
pub fn adjusted_rand_index(labels: &[Option<usize>], people: &[i32]) -> f64 {
    let pairs = |count: &u64| (count * count.saturating_sub(1) / 2) as f64;
    let (mut both, mut ours, mut theirs) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for (row, (label, person)) in labels.iter().zip(people).enumerate() {
        let label = label.map_or((row, true), |label| (label, false));
        *both.entry((label, *person)).or_insert(0u64) += 1;
        *ours.entry(label).or_insert(0u64) += 1;
        *theirs.entry(*person).or_insert(0u64) += 1;
    }
    let both: f64 = both.values().map(pairs).sum();
    let ours: f64 = ours.values().map(pairs).sum();
    let theirs: f64 = theirs.values().map(pairs).sum();
    let chance = ours * theirs / pairs(&(labels.len() as u64)).max(1.0);
    let most = (ours + theirs) / 2.0 - chance;
    if most == 0.0 {
        1.0
    } else {
        (both - chance) / most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ARI is 1 for identical partitions regardless of label values, and matches scikit-learn
    /// otherwise.
    #[test]
    fn adjusted_rand_index_matches_scikit_learn() {
        let labels = |labels: &[usize]| labels.iter().map(|label| Some(*label)).collect::<Vec<_>>();
        assert_eq!(
            adjusted_rand_index(&labels(&[1, 1, 0, 0]), &[7, 7, 9, 9]),
            1.0
        );
        // Reference value from `sklearn.metrics.adjusted_rand_score([0, 0, 1, 2], [0, 0, 1, 1])`.
        let got = adjusted_rand_index(&labels(&[0, 0, 1, 2]), &[0, 0, 1, 1]);
        assert!((got - 0.571_428_571_428_571_4).abs() < 1e-12, "{got}");
    }

    /// Label noise changes exactly the requested fraction of labels and is deterministic for a
    /// given seed and epoch.
    #[test]
    fn label_noise_changes_the_requested_fraction() {
        let labels: Vec<Option<usize>> = (0..100)
            .map(|row| (row % 10 > 0).then_some(row % 3))
            .collect();
        let changed = with_label_noise(labels.clone(), 0.2, 1, 0);
        let differing = labels.iter().zip(&changed).filter(|(a, b)| a != b).count();
        assert_eq!(differing, 18);
        assert_eq!(changed, with_label_noise(labels.clone(), 0.2, 1, 0));
        assert!(changed != with_label_noise(labels, 0.2, 1, 1));
    }
}
