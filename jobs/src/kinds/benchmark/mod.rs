//! `benchmark.allreduce`: measures all-reduce time across the ranks of a gang, like NCCL's
//! `all_reduce_perf`.

use crate::driver::{Driver, DriverAction, DriverError, DriverEvent};
use crate::job_file::training::{self, MAX_ALL_REDUCE_VALUES};
use crate::kind::Kind;
use crate::report::{Files, Report, ReportError, Table, json, read_json};
use crate::step::{Gang, Sequence, only_result};
use evoring_jobs_api::job_file::Section;
use evoring_protocol::limits::GANG_RANKS;
use evoring_protocol::work::KernelName;
use serde::{Deserialize, Serialize};

const STAGE: &str = "benchmark";
const FILE: &str = "allreduce.json";
/// Maximum number of message sizes per all-reduce benchmark job.
const MAX_SIZES: usize = 8;
/// Bytes per megabyte.
const MEGABYTE: f64 = 1e6;

/// Gang kernel that times all-reduces: [`AllReduceCall`], [`AllReduceTimings`].
pub const ALL_REDUCE: KernelName = KernelName::new("benchmark.allreduce/1");

/// Message size and iteration count for the [`ALL_REDUCE`] benchmark kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllReduceCall {
    /// Number of shards to reduce, a power of two, distributed evenly over the ranks.
    pub shards: u32,
    /// Number of `f32` values in each buffer (shard) that is all-reduced.
    pub values: u32,
    /// Number of timed iterations, after one warm-up iteration.
    pub iterations: u32,
}

/// All-reduce timings for one message size.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AllReduceTimings {
    /// World size of the gang.
    pub ranks: u32,
    /// Number of hosts that the gang spanned.
    pub hosts: u32,
    /// Duration of each iteration on its slowest rank, in seconds.
    pub seconds: Vec<f32>,
}

/// A row of the benchmark report.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    size_mb: f64,
    ranks: u32,
    hosts: u32,
    /// Median all-reduce time, in seconds.
    seconds: f64,
}

/// Driver of `benchmark.allreduce`, which runs one gang per message size.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AllReduceDriver {
    ranks: [u32; 2],
    /// Kernel arguments for each message size.
    calls: Vec<AllReduceCall>,
    measured: Vec<AllReduceTimings>,
    gangs: Sequence,
}

impl AllReduceDriver {
    fn rows(&self) -> Vec<Row> {
        let row = |(call, sums): (&AllReduceCall, &AllReduceTimings)| {
            let mut seconds = sums.seconds.clone();
            seconds.sort_by(f32::total_cmp);
            Row {
                size_mb: f64::from(call.values) * 4.0 / MEGABYTE,
                ranks: sums.ranks,
                hosts: sums.hosts,
                seconds: seconds
                    .get(seconds.len() / 2)
                    .copied()
                    .map_or(f64::NAN, f64::from),
            }
        };
        self.calls.iter().zip(&self.measured).map(row).collect()
    }
}

impl Kind for AllReduceDriver {
    const NAME: &'static str = "benchmark.allreduce";
    const VERSION: u16 = 1;

    fn read(file: &mut Section<'_>, _: &str) -> Option<Self> {
        let mut section = file.section("allreduce");
        let sizes = section.ascending("sizes_mb", 16.0, MAX_SIZES, 0.001..=1000.0);
        let iterations = section.count("iterations", 20, 1..=10_000);
        let ranks = training::ranks(&mut section, GANG_RANKS, [2, 2]);
        let shards = ranks[1].next_power_of_two();
        let values = |megabytes: &f64| (megabytes * MEGABYTE / 4.0) as u32;
        let largest = sizes.iter().map(values).max().unwrap_or_default();
        let most = MAX_ALL_REDUCE_VALUES / u64::from(shards);
        if u64::from(largest) > most
            && let Some(field) = section.find("sizes_mb")
        {
            let expected = format!(
                "at most {} for this number of ranks",
                most * 4 / MEGABYTE as u64
            );
            section.invalid("sizes_mb", field, &expected);
        }
        section.finish();
        let call = |megabytes| AllReduceCall {
            shards,
            values: values(megabytes),
            iterations,
        };
        Some(Self {
            ranks,
            calls: sizes.iter().map(call).collect(),
            measured: Vec::new(),
            gangs: Sequence::default(),
        })
    }

    fn slots(&self) -> u32 {
        self.ranks[0]
    }

    fn report(_: &str, files: &dyn Files) -> Result<Report, ReportError> {
        let Some(rows) = read_json::<Vec<Row>>(files, FILE)? else {
            return Ok(Report::default());
        };
        let texts = |row: &Row| {
            vec![
                format!("{}", row.size_mb),
                row.ranks.to_string(),
                row.hosts.to_string(),
                format!("{:.2}", row.seconds * 1e3),
                format!("{:.2}", row.size_mb / 1e3 / row.seconds),
            ]
        };
        let names = ["size (MB)", "ranks", "nodes", "time (ms)", "GB/s"];
        let table = Table {
            columns: names.map(|name| (name, true)).to_vec(),
            rows: rows.iter().map(texts).collect(),
            note: "median over all iterations\n".to_owned(),
        };
        Ok(Report {
            tables: vec![table],
            figures: Vec::new(),
        })
    }
}

impl Driver for AllReduceDriver {
    fn stages(&self) -> Vec<String> {
        vec![STAGE.to_owned()]
    }

    fn on(&mut self, event: &DriverEvent) -> Result<Vec<DriverAction>, DriverError> {
        let mut gangs = std::mem::take(&mut self.gangs);
        let actions = gangs.on(event, |answer, step| {
            if let Some(answer) = answer {
                self.measured.push(only_result(STAGE, answer)?);
            }
            if let Some(call) = self.calls.get(self.measured.len()) {
                step.gang(
                    Gang {
                        stage: STAGE,
                        title: "all-reduce",
                        ranks: self.ranks[0]..=self.ranks[1],
                        kernel: ALL_REDUCE,
                        call,
                    },
                    Vec::new(),
                );
                return Ok(None);
            }
            let rows = self.rows();
            step.store(FILE, json(&rows));
            step.finish_stage(STAGE);
            let metric = |row: &Row| (format!("{} MB, ms", row.size_mb), row.seconds * 1e3);
            Ok(Some(rows.iter().map(metric).collect()))
        });
        self.gangs = gangs;
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::encode;
    use crate::driver::Demand;
    use crate::job_file::parse;
    use std::io::Read;

    struct Stored(Vec<u8>);

    impl Files for Stored {
        fn open(&self, name: &str) -> Option<Box<dyn Read + '_>> {
            (name == FILE).then(|| Box::new(&self.0[..]) as Box<dyn Read>)
        }
    }

    /// The all-reduce benchmark runs and reports each message size, and rejects oversized ones.
    #[test]
    fn a_row_for_each_size() {
        let text = include_str!("../../../../examples/benchmark-allreduce.toml");
        let mut driver = parse("job.toml", text).unwrap().driver;
        let (mut events, mut file, mut gangs) = (vec![DriverEvent::Start], None, 0);
        while let Some(event) = events.pop() {
            for action in driver.on(&event).unwrap() {
                match action {
                    DriverAction::Run {
                        demand,
                        what: Demand::Gang { ranks, .. },
                        ..
                    } => {
                        assert_eq!(ranks, 2..=2);
                        gangs += 1;
                        let seconds = vec![0.5, 0.001 * gangs as f32, 0.0];
                        let result = encode(&AllReduceTimings {
                            ranks: 2,
                            hosts: 1,
                            seconds,
                        });
                        events.push(DriverEvent::GangFinished { demand, result });
                    }
                    DriverAction::Store { bytes, .. } => file = Some(Stored(bytes)),
                    _ => {}
                }
            }
        }
        let report = AllReduceDriver::report("", &file.unwrap()).unwrap();
        assert_eq!(report.tables[0].rows[2][..4], ["100", "2", "1", "3.00"]);
        let large = text
            .replace("ranks = 2", "ranks = 64")
            .replace("100", "1000");
        let error = parse("job.toml", &large).unwrap_err().to_string();
        assert!(error.contains("sizes_mb"), "{error}");
    }
}
