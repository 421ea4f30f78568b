//! Tests of open maps: sets of parallel tasks that a job extends while they run.

use super::*;
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::kinds::function::{FunctionCall, Point};

const SEARCH: &str = r#"
name = "search"
kind = "evolve.function"
[function]
name = "sphere"
dimensions = 3
[search]
population_size = 8
generations = 4
asynchronous = true
"#;
const MAP: DemandId = DemandId(1);

fn begun() -> Log {
    let mut log = Log::default();
    let spec = evoring_jobs::job_file::parse("job.toml", SEARCH).unwrap();
    log.one(Command::Submit(Box::new(Submission::new(
        SubmissionKey([1; 16]),
        spec,
        None,
    ))));
    log
}

fn map(log: &Log) -> Option<&MapState> {
    log.state.demand(JOB_1, MAP)?.map()
}

/// Computes the given tasks of the test job and returns commands that record their results.
fn results(log: &Log, items: &[u32]) -> Vec<Command> {
    let map = map(log).unwrap();
    let call: FunctionCall = decode(&map.call.payload).unwrap();
    let value = |item: &[u8]| {
        let point: Point = decode(item).unwrap();
        encode(&call.function.value(&point).unwrap())
    };
    let report = |&item: &u32| Command::RecordItems {
        job: JOB_1,
        demand: MAP,
        outcomes: vec![ItemReport {
            index: ItemIndex(item),
            attempt: map.attempt(ItemIndex(item)).unwrap_or(Attempt(1)),
            outcome: Ok(value(&map.items[item as usize])),
        }],
    };
    items.iter().map(report).collect()
}

// Each result is delivered to the driver exactly once, within its entry, and replaced by a new
// item. The map ends with the search, and every intermediate state survives a snapshot round trip.
#[test]
fn results_are_delivered_once() {
    let mut log = begun();
    assert_eq!(map(&log).unwrap().items.len(), 8);
    let mut rounds = 0;
    while let Some(open) = map(&log) {
        let items: Vec<u32> = open.open_items().map(|item| item.0).collect();
        let newest = &items[items.len().saturating_sub(2)..];
        let (before, twice) = (open.items.len(), [newest, newest].concat());
        let commands = results(&log, &twice);
        let applied = log.apply(commands);
        let waiting = applied.effects.iter().map(|effect| match effect {
            Effect::ItemsPending { items, .. } => items.len(),
            _ => 0,
        });
        let added = waiting.sum::<usize>();
        if let Some(map) = map(&log) {
            assert_eq!(map.items.len(), before + added);
            assert_eq!(added, (40 - before).min(newest.len()));
        }
        let bytes = log.state.encode();
        assert_eq!(State::decode(&bytes).unwrap(), log.state);
        rounds += 1;
    }
    assert_eq!(rounds, 20);
    let job = &log.state.jobs()[&JOB_1];
    assert_eq!(job.evaluated, 40);
    assert!(matches!(&job.phase, Phase::Finished { metrics } if metrics[1].1 == 40.0));
}
