//! Fuzz target for a job driver given arbitrary worker results. Results are untrusted input, and
//! the driver runs inside the replicated state.

use evoring_jobs::calls::{
    self, ClassifierEvaluation, EVALUATE_CLASSIFY, EvaluateResult, Score, TrainCall, TrainResult,
};
use evoring_jobs::data::{DataSubset, DatasetMetadata};
use evoring_jobs::driver::{Call, Demand, Driver, DriverAction, DriverEvent};
use evoring_jobs::job_file;
use evoring_jobs::kind::JobDriver;
use evoring_jobs::kinds::prune::calls::{EVALUATE, PruneEvaluateCall, RANK, RankItem};
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::{DemandId, Digest};

/// Job file that exercises every stage with minimal counts.
pub const JOB: &str = r#"
name = "fuzzed"
kind = "evolve.prune"
[data]
folder = "/images"
num_classes = 2
fitness_images = 9
validation_images = 9
[network]
input_size = [1, 6, 6]
layers = [
    { type = "conv", filters = 4, kernel_size = 3 },
    { type = "relu" },
    { type = "flatten" },
    { type = "dense", units = 3 },
    { type = "dense", units = 2 },
]
[search]
population_size = 4
generations = 2
num_finalists = 2
[baselines]
l1_allocations = 2
"#;

/// Maximum number of responses per job, far above what the job needs.
const MOST_ANSWERS: usize = 200;

/// Fuzz input from which responses are drawn. Yields zeros when exhausted.
struct Source<'d>(&'d [u8]);

impl Source<'_> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or_default()
    }

    fn bytes(&mut self) -> Vec<u8> {
        let count = usize::from(self.byte() % 32).min(self.0.len());
        self.0.split_off(..count).unwrap_or_default().to_vec()
    }
}

/// Runs the driver of `JOB`. An input byte selects the response to each demand: a well-formed
/// result (0 to 239), raw input bytes, too few results, a failure, or a wrong demand ID.
pub fn driver(data: &[u8]) {
    let mut driver = job_file::parse("job.toml", JOB)
        .expect("job file should be valid")
        .driver;
    let mut source = Source(data);
    let mut open: Vec<(DemandId, Demand)> = Vec::new();
    let mut event = DriverEvent::Start;
    for _ in 0..MOST_ANSWERS {
        // As in production, step a copy, so that an error ends the job without leaving partial
        // state.
        let mut next = round_trip(&driver);
        let Ok(actions) = next.on(&event) else {
            return;
        };
        driver = next;
        for action in actions {
            match action {
                DriverAction::Run { demand, what, .. } => open.push((demand, what)),
                DriverAction::Finish { .. } | DriverAction::Fail { .. } => return,
                _ => {}
            }
        }
        if open.is_empty() {
            return;
        }
        let (demand, what) = open.remove(0);
        event = respond(demand, &what, &mut source);
    }
    panic!("job did not complete after {MOST_ANSWERS} responses");
}

/// Round-trips the driver through its encoding in the replicated state.
fn round_trip(driver: &JobDriver) -> JobDriver {
    let again: JobDriver =
        calls::decode(&calls::encode(driver)).expect("encoded driver should decode");
    assert_eq!(&again, driver);
    again
}

fn respond(demand: DemandId, what: &Demand, source: &mut Source<'_>) -> DriverEvent {
    let kind = source.byte();
    let demand = match kind {
        255 => DemandId(demand.0.wrapping_add(1)),
        _ => demand,
    };
    if kind == 254 {
        let message = String::from_utf8_lossy(&source.bytes()).into_owned();
        let cause = FailureCause::Permanent;
        let error = WorkError { message, cause };
        return DriverEvent::DemandFailed { demand, error };
    }
    match what {
        Demand::Gang { call, .. } => DriverEvent::GangFinished {
            demand,
            result: match kind {
                240..=253 => source.bytes(),
                _ => trained(call, source),
            },
        },
        Demand::Map { items, call, .. } => {
            let one = |item: &Vec<u8>| match kind {
                240..=249 => source.bytes(),
                _ => result(call, item, source),
            };
            let mut results: Vec<Vec<u8>> = items.iter().map(one).collect();
            if kind == 250 {
                results.pop();
            }
            DriverEvent::MapFinished {
                demand,
                evaluated: results.len() as u32,
                results,
                cache_hits: kind.into(),
            }
        }
    }
}

fn trained(call: &Call, source: &mut Source<'_>) -> Vec<u8> {
    let call: TrainCall = calls::decode(&call.payload).expect("driver's call should decode");
    let data = Digest([1; 32]);
    let score = Score {
        correct: source.byte().into(),
        total: 255,
    };
    calls::encode(&TrainResult {
        weights: Digest([source.byte(); 32]),
        steps: source.byte().into(),
        final_loss: f64::from(source.byte()) - 100.0,
        data,
        metadata: call.left_out.map(|_| DatasetMetadata {
            classes: call.data.num_classes,
            channels: call.data.shape[0],
            images: 100 * u32::from(source.byte()),
            digest: data,
            class_names: data,
        }),
        evaluation: call.is_scored.then_some(ClassifierEvaluation {
            validation: score,
            test: score,
            history: data,
            predictions: data,
        }),
    })
}

fn result(call: &Call, item: &[u8], source: &mut Source<'_>) -> Vec<u8> {
    let score = |total: u32, source: &mut Source<'_>| Score {
        correct: u32::from(source.byte()) % (total + 1),
        total,
    };
    match &call.kernel {
        kernel if *kernel == RANK => {
            let item: RankItem = calls::decode(item).expect("driver's item should decode");
            let ranks = item.first..item.first + item.count;
            let ranks: Vec<u16> = ranks.map(|rank| rank as u16).collect();
            calls::encode(&ranks)
        }
        kernel if *kernel == EVALUATE => {
            let call: PruneEvaluateCall =
                calls::decode(&call.payload).expect("driver's call should decode");
            let images = match call.split {
                DataSubset::Fitness => call.data.fitness_images,
                _ => call.data.validation_images,
            };
            calls::encode(&score(images, source))
        }
        kernel if *kernel == EVALUATE_CLASSIFY => calls::encode(&EvaluateResult {
            score: score(20, source),
            data: Digest([2; 32]),
            nanoseconds_per_image: u64::from(source.byte()),
        }),
        other => panic!("unexpected map kernel {other}"),
    }
}
