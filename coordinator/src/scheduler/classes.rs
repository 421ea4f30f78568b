//! Pins each job to one numerics class: a set of workers that compute bit-identical results.

use super::context::Context;
use super::table::WorkerTable;
use crate::state::Command;
use evoring_protocol::JobId;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::KernelName;
use std::collections::BTreeSet;

/// Proposes, once per job, the numerics class (bit-identical workers) that the job runs on.
#[derive(Debug, Default)]
pub struct ClassAssigner {
    proposed: BTreeSet<JobId>,
}

impl ClassAssigner {
    /// Returns whether this leader has already proposed a job's numerics class to the Raft log.
    pub fn is_proposed(&self, job: JobId) -> bool {
        self.proposed.contains(&job)
    }

    pub fn propose(&mut self, cx: &mut Context<'_>, job: JobId, class: NumericsClass) {
        self.proposed.insert(job);
        cx.propose(Command::AssignClass { job, class });
    }

    /// Returns a job's committed numerics class. If there is none, proposes the class with the most
    /// idle slots that can run `kernel`, and returns `None`.
    pub fn class_for_map<'a>(
        &mut self,
        cx: &mut Context<'a>,
        workers: &WorkerTable,
        job: JobId,
        kernel: &KernelName,
    ) -> Option<&'a NumericsClass> {
        let class = cx.state.jobs().get(&job)?.numerics.as_ref();
        if class.is_none() && !self.is_proposed(job) {
            let chosen = workers.class_of_most_idle(kernel, cx.gpu_need(job))?;
            self.propose(cx, job, chosen.clone());
        }
        class
    }

    pub fn remove_job(&mut self, job: JobId) {
        self.proposed.remove(&job);
    }
}
