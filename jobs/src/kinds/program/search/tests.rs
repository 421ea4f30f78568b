use super::*;
use crate::driver::{Demand, ProgramOutcome};
use crate::job_file::parse;
use crate::kinds::program::{ProgramResult, StopRule};
use serde_json::Value;
use std::f64::consts::PI;

fn job(genome: &str, search: &str) -> String {
    format!(
        "name = \"x\"\nkind = \"evolve.command\"\n[program]\ncommand = [\"score\"]\n[genome]\n{genome}\n[search]\n{search}\n"
    )
}

/// Runs a search with `score` as its fitness program, delivering results newest first.
fn run(job: &str, score: impl Fn(&Value) -> String) -> (Vec<DriverAction>, Value) {
    run_watched(job, |genome, _| ProgramResult {
        kind: ProgramResultKind::Value,
        text: Text::Inline(score(genome).into_bytes()),
        files: None,
        intermediate: Vec::new(),
    })
}

/// Runs a search with a fake fitness program that also receives the early-stopping rule.
fn run_watched(
    job: &str,
    answer: impl Fn(&Value, &StopRule) -> ProgramResult,
) -> (Vec<DriverAction>, Value) {
    run_in_order(job, answer, |_| 0)
}

/// Runs a search with a fake fitness program. `next` picks which of the `n` outstanding results
/// arrives next, counted from the newest.
fn run_in_order(
    job: &str,
    answer: impl Fn(&Value, &StopRule) -> ProgramResult,
    next: impl Fn(usize) -> usize,
) -> (Vec<DriverAction>, Value) {
    let mut driver = parse("job.toml", job)
        .unwrap_or_else(|error| panic!("{error}"))
        .driver;
    let (mut waiting, mut said, mut given) = (Vec::new(), Vec::new(), 0);
    let mut actions = driver.on(&DriverEvent::Start).unwrap();
    loop {
        for action in actions {
            match action {
                DriverAction::Run {
                    what: Demand::Map { items, .. },
                    ..
                }
                | DriverAction::Extend { items, .. } => {
                    for item in items {
                        let (text, watch) = match crate::calls::decode(&item).unwrap() {
                            Item::Watched { text, watch } => (text, watch),
                            other => panic!("{other:?}"),
                        };
                        let answer = answer(&serde_json::from_slice(&text).unwrap(), &watch);
                        waiting.push((ItemIndex(given), answer));
                        given += 1;
                    }
                }
                other => said.push(other),
            }
        }
        if let Some(DriverAction::Finish { .. } | DriverAction::Fail { .. }) = said.last() {
            let file = said.iter().find_map(|action| match action {
                DriverAction::Store { name, bytes } if name == "result.json" => Some(bytes),
                _ => None,
            });
            let file = file.map_or(Value::Null, |bytes| serde_json::from_slice(bytes).unwrap());
            return (said, file);
        }
        let place = waiting.len() - 1 - next(waiting.len());
        let (index, answer) = waiting.remove(place);
        let outcome = ProgramOutcome::Completed(encode(&answer));
        actions = driver
            .on(&DriverEvent::Results {
                demand: DemandId(1),
                results: vec![(index, encode(&outcome))],
            })
            .unwrap();
    }
}

fn numbers(genome: &Value) -> Vec<f64> {
    genome["x"]
        .as_array()
        .unwrap()
        .iter()
        .map(|x| x.as_f64().unwrap())
        .collect()
}

/// Generational and asynchronous search approach the known optimum for each parameter type and use
/// exactly the evaluation budget.
#[test]
fn finds_the_best_genomes() {
    type Score = fn(&Value) -> f64;
    let sphere: Score = |genome| numbers(genome).iter().map(|x| (x - 0.5) * (x - 0.5)).sum();
    let zeros: Score = |genome| numbers(genome).iter().filter(|bit| **bit == 0.0).count() as f64;
    let unsorted: Score = |genome| {
        let order = numbers(genome);
        order.windows(2).filter(|pair| pair[0] > pair[1]).count() as f64
    };
    let mixed: Score = |genome| {
        let word = f64::from(u8::from(genome["act"] != "gelu"));
        (genome["layers"].as_f64().unwrap() - 7.0).abs() + word
    };
    for (space, score, most) in [
        ("x = { real = [-5, 5], count = 5 }", sphere, 1e-2),
        ("x = { bits = 30 }", zeros, 0.0),
        ("x = { permutation = 7 }", unsorted, 0.0),
        (
            "act = { choice = [\"relu\", \"gelu\"] }\nlayers = { integer = [1, 50] }",
            mixed,
            0.0,
        ),
    ] {
        for asynchronous in ["true", "false"] {
            let search =
                format!("population_size = 40\nevaluations = 5000\nasynchronous = {asynchronous}");
            let (_, result) = run(&job(space, &search), |genome| score(genome).to_string());
            let best = result["best"][0]["values"][0].as_f64().unwrap();
            assert!(best <= most, "{space} {asynchronous}: {best}");
            assert_eq!(result["evaluations"], 5000);
        }
    }
}

/// With two objectives, the solutions cover the Pareto front of 10-dimensional ZDT1 (Zitzler, Deb
/// and Thiele 2000), whose hypervolume at (1.1, 1.1) is 0.87.
#[test]
fn two_goals() {
    let zdt1 = |genome: &Value| {
        let x = numbers(genome);
        let g = 1.0 + 9.0 * x[1..].iter().sum::<f64>() / (x.len() - 1) as f64;
        format!("[{}, {}]", x[0], g * (1.0 - (x[0] / g).sqrt()))
    };
    let search =
        "population_size = 100\nevaluations = 20000\ndirections = [\"minimize\", \"minimize\"]";
    let (_, result) = run(&job("x = { real = [0, 1], count = 10 }", search), zdt1);
    let best = result["best"].as_array().unwrap();
    let (mut volume, mut last) = (0.0, 1.1);
    for solution in best {
        let value = |goal: usize| solution["values"][goal].as_f64().unwrap();
        volume += (1.1 - value(0)) * (last - value(1)).max(0.0);
        last = value(1).min(last);
    }
    assert!(volume > 0.99 * 0.8767, "{volume} of {}", best.len());
}

/// A search survives some invalid fitness values but fails if all are; it can maximize, and
/// evaluates warm-start genomes first.
#[test]
fn wrong_answers_and_known_genomes() {
    let start =
        "warm_start = \"\"\"{\"item\": 1, \"genome\": {\"x\": [3.0]}}\n{\"x\": [2.5]}\"\"\"";
    let search =
        format!("population_size = 10\nevaluations = 100\ndirections = [\"maximize\"]\n{start}");
    let text = job("x = { real = [0, 3.14159], count = 1 }", &search);
    let (said, result) = run(&text, |genome| {
        let x = numbers(genome)[0];
        if x > PI / 2.0 && x < 2.0 {
            "[1, 2]".to_owned()
        } else {
            libm::sin(x).to_string()
        }
    });
    let first = said.iter().find_map(|action| match action {
        DriverAction::Store { name, bytes } if name == "results/000.jsonl" => Some(bytes),
        _ => None,
    });
    let lines = String::from_utf8(first.unwrap().clone()).unwrap();
    let line = |item: u32| {
        lines
            .lines()
            .find(|line| line.contains(&format!("\"item\":{item},")))
            .unwrap()
    };
    assert!(
        line(1).contains("[3.0]") && line(2).contains("[2.5]"),
        "{}",
        line(1)
    );
    assert!(lines.contains("expected a number, got [1, 2]"));
    assert!(result["failed"].as_u64().unwrap() > 0);
    assert!(result["best"][0]["values"][0].as_f64().unwrap() > 0.99);
    let (said, _) = run(&text, |_| "\"good\"".to_owned());
    let Some(DriverAction::Fail { error }) = said.last() else {
        panic!("{:?}", said.last());
    };
    assert!(error.contains("got \"good\""), "{error}");
}

/// Genomes with intermediate values worse than the median stop early, in both directions, and the
/// search still finds the optimum.
#[test]
fn bad_genomes_end_early() {
    for (goal, sign) in [("minimize", 1.0), ("maximize", -1.0)] {
        let search = format!(
            "population_size = 40\nevaluations = 2000\ndirections = [\"{goal}\"]\nearly_stop = 3"
        );
        let text = job("x = { real = [-5, 5], count = 3 }", &search);
        let steps = std::cell::Cell::new(0);
        let (said, result) = run_watched(&text, |genome, watch| {
            let value: f64 = numbers(genome).iter().map(|x| x * x).sum();
            let mut intermediate = Vec::new();
            for step in 0..10 {
                steps.set(steps.get() + 1);
                let so_far = sign * (value + f64::from(10 - step));
                intermediate.push(so_far as f32);
                let limit = watch
                    .limits
                    .get(step as usize)
                    .map(|limit| f64::from(*limit));
                if limit.is_some_and(|limit| sign * so_far > sign * limit) {
                    assert!(step >= 2, "{step}");
                    return ProgramResult {
                        kind: ProgramResultKind::StoppedEarly,
                        text: Text::Inline(so_far.to_string().into_bytes()),
                        files: None,
                        intermediate,
                    };
                }
            }
            ProgramResult {
                kind: ProgramResultKind::Value,
                text: Text::Inline((sign * value).to_string().into_bytes()),
                files: None,
                intermediate,
            }
        });
        assert!(matches!(said.last(), Some(DriverAction::Finish { .. })));
        let best = result["best"][0]["values"][0].as_f64().unwrap();
        assert!(best.abs() < 0.01, "{best}");
        assert_eq!(result["failed"], 0);
        let ended = result["stopped_early"].as_u64().unwrap();
        assert!((500..1500).contains(&ended), "{ended}");
        assert!(steps.get() < 16_000, "{} steps", steps.get());
    }
    let two = job(
        "x = { bits = 3 }",
        "directions = [\"minimize\", \"minimize\"]\nearly_stop = 3",
    );
    let error = parse("job.toml", &two).unwrap_err().to_string();
    assert!(error.contains("a single objective"), "{error}");
}

/// Generational search is independent of the order of results, including with several objectives or
/// early stopping.
#[test]
fn order_of_results_changes_nothing() {
    let goals = "directions = [\"minimize\", \"minimize\"]";
    for more in [goals, "early_stop = 1"] {
        let search = format!("population_size = 20\nevaluations = 400\n{more}");
        let text = job("x = { real = [-5, 5], count = 2 }", &search);
        let answer = |genome: &Value, watch: &StopRule| {
            let x = numbers(genome);
            let value = (x[0] * x[0] + x[1] * x[1]).round();
            let is_bad = watch
                .limits
                .first()
                .is_some_and(|limit| value as f32 > *limit);
            let text = match more == goals {
                true => format!("[{value}, {}]", (x[0] - x[1]).abs().round()),
                false => value.to_string(),
            };
            ProgramResult {
                kind: match is_bad {
                    true => ProgramResultKind::StoppedEarly,
                    false => ProgramResultKind::Value,
                },
                text: Text::Inline(text.into_bytes()),
                files: None,
                intermediate: vec![value as f32],
            }
        };
        let (_, back) = run_in_order(&text, answer, |_| 0);
        let (_, front) = run_in_order(&text, answer, |open| open - 1);
        assert_eq!(back, front, "{more}");
    }
}

/// Job files with an oversized search space or parameter keys without effect are rejected.
#[test]
fn impossible_genomes_are_refused() {
    for (genome, words) in [
        (
            "x = { real = [0, 1], count = 9000 }",
            "at most 64512 characters",
        ),
        ("x = { integer = [1, 5], log = true }", "`real` with it"),
        ("x = { bits = 5, count = 2 }", "already set the length"),
        ("x = { integer = [0.2, 0.8] }", "a whole number between"),
    ] {
        let error = parse("job.toml", &job(genome, "")).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
    assert!(parse("job.toml", &job("x = { bits = 10000 }", "")).is_ok());
}

/// Invalidating a worker's results re-evaluates the population, at any point in the search and even
/// if it happens twice.
#[test]
fn retracted_values_do_not_win() {
    let demand = DemandId(1);
    for (asynchronous, wrong) in (1..20).flat_map(|wrong| [(false, wrong), (true, wrong)]) {
        let search =
            format!("population_size = 4\nevaluations = 20\nasynchronous = {asynchronous}");
        let mut driver = parse("job.toml", &job("x = { bits = 30 }", &search))
            .unwrap()
            .driver;
        driver.on(&DriverEvent::Start).unwrap();
        let metrics = (0..).find_map(|index| {
            if index == wrong {
                let results = vec![UncheckedResult {
                    index: ItemIndex(0),
                    is_failure: false,
                }];
                let event = DriverEvent::Retracted { demand, results };
                driver.on(&event).and_then(|_| driver.on(&event)).unwrap();
            }
            let text = Text::Inline(if index < wrong { "-1" } else { "1" }.into());
            let answer = ProgramResult {
                kind: ProgramResultKind::Value,
                text,
                ..ProgramResult::failed("")
            };
            let results = vec![(
                ItemIndex(index),
                encode(&ProgramOutcome::Completed(encode(&answer))),
            )];
            match driver
                .on(&DriverEvent::Results { demand, results })
                .unwrap()
                .pop()
            {
                Some(DriverAction::Finish { metrics }) => Some(metrics),
                Some(DriverAction::Fail { error }) => panic!("{error}"),
                _ => None,
            }
        });
        let metrics = metrics.unwrap();
        assert_eq!(metrics[0], ("best".to_owned(), 1.0), "{search}: {wrong}");
        assert!(metrics[1].1 >= f64::from(20 + wrong.min(4)), "{metrics:?}");
    }
}
