//! Tests of the pruning masks that the evolutionary search generates.

use super::*;
use crate::kinds::prune::search::SearchState;
use crate::network::NetworkSpec;

/// Generation 0 includes the unpruned network, no layer is empty, and the best fitness never
/// decreases.
#[test]
fn search_invariants_hold() {
    for preset in ["default", "paper"] {
        let text = JOB.replace("[search]", &format!("[search]\npreset = \"{preset}\""));
        let record = run(&text, Order::First, None);
        let network = record.gangs[0].network.layers().unwrap().clone();
        assert!(record.evaluations[0].1[0] == Chromosome::ones(network.genes()));
        assert!(
            record
                .evaluations
                .iter()
                .all(|(_, genomes)| genomes.iter().all(|genome| network.fits(genome)))
        );
        assert!(record.best.is_sorted(), "{:?}", record.best);
        // The paper's unscaled roulette has almost no selection pressure when fitness values are
        // nearly equal.
        assert!(preset == "paper" || record.best[12] > record.best[0]);
    }
}

/// Returns whether the network is within the parameter budget and no layer has room for another
/// filter.
fn is_filled(network: &NetworkSpec, genome: &Chromosome) -> bool {
    let formula = network.size_formula();
    let budget = network.parameters() / 4;
    let widths = network.widths(genome);
    let is_largest = |layer: usize| {
        let mut wider = widths.clone();
        wider[layer] += 1;
        widths[layer] == network.prunable()[layer].filters || formula.parameters(&wider) > budget
    };
    formula.parameters(&widths) <= budget && (0..widths.len()).all(is_largest)
}

/// Offspring fill the parameter budget exactly when `repair` is enabled.
#[test]
fn repair_fills_the_parameter_budget() {
    for is_fit in [true, false] {
        let text = JOB.replace("[search]", &format!("[search]\nrepair = {is_fit}"));
        let record = run(&text, Order::First, None);
        let network = record.gangs[0].network.layers().unwrap().clone();
        let first = &record.evaluations[0].1;
        assert_eq!(first.len(), 16);
        assert!(first[1..].iter().all(|genome| is_filled(&network, genome)));
        let (mut filled, mut other) = (0, 0);
        for generation in 1..=12 {
            let name = format!("population/{generation:03}.json");
            let file: serde_json::Value = serde_json::from_slice(&record.stores[&name]).unwrap();
            for individual in file.as_array().unwrap() {
                let operator = individual["operator"].as_str().unwrap();
                if matches!(operator, "crossover" | "mutation") {
                    let genome = individual["genome"].as_str().unwrap();
                    match is_filled(&network, &Chromosome::parse(genome).unwrap()) {
                        true => filled += 1,
                        false => other += 1,
                    }
                }
            }
        }
        assert!(filled + other > 100);
        assert_eq!(other == 0, is_fit, "{filled} filled, {other} others");
    }
}

/// Elites keep their scores even if re-evaluation scores lower.
#[test]
fn elites_keep_their_scores() {
    let driver = parse("job.toml", JOB).unwrap().driver;
    let job = driver
        .downcast::<PruneKind>()
        .unwrap()
        .one_shot()
        .unwrap()
        .job();
    let l1: Vec<Vec<u32>> = [12, 16, 110].map(|filters| (0..filters).collect()).to_vec();
    let mut search = SearchState::new(job, &l1);
    let mut best = Vec::new();
    for correct in [400, 200, 0] {
        let asked = search.genomes().len();
        // Make one of the networks within the budget score higher than the rest.
        let scores: Vec<Score> = (0..asked as u32)
            .map(|index| Score {
                correct: correct + u32::from(index == 5),
                total: 500,
            })
            .collect();
        search.record_scores(job, &scores, asked as u32, 0);
        best.push(search.progress(job).unwrap().value("best fitness").unwrap());
        assert!(search.advance(job, &l1));
    }
    assert_eq!(best, [401.0 / 500.0 + 0.3; 3]);
}
