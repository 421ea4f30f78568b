//! Backtracking search for a linearization of one key's operations.

use super::Model;
use super::cache::{BitSet, Cache};
use super::entries::{Entries, is_response, operation_of};
use super::history::{Operation, Outcome};
use std::cmp::Reverse;
use std::collections::HashMap;

/// Outcome of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchOutcome {
    /// The model accepts some order of the operations.
    Linearizable,
    /// No linearization exists.
    NotLinearizable,
    /// The step limit was reached before a decision.
    StepLimitReached,
}

/// State of the backtracking search.
///
/// Operations are numbered in call order, completed ones first.
pub(super) struct Search<'a, M: Model> {
    model: &'a M,
    tasks: Vec<Task<'a, M>>,
    /// Number of completed operations in `tasks`.
    answered: usize,
    entries: Entries,
    cache: Cache<M::State>,
    /// Model state after `path`.
    state: M::State,
    path: Vec<PathEntry<M::State>>,
    /// Set of completed operations in `path`. The next two fields are its size and highest index.
    placed: BitSet,
    placed_count: usize,
    highest: usize,
    /// Set of indeterminate operations in `path`, indexed from the first indeterminate operation.
    used: BitSet,
    /// Stack of untried candidates for each position in `path` and, from `choice.start` onward, for
    /// the next position.
    choices: Vec<usize>,
    choice: Choice,
    /// Number of attempts to linearize an operation so far.
    steps: u64,
    longest: LongestPrefix,
}

/// An operation prepared for the search.
pub(super) struct Task<'a, M: Model> {
    pub(super) client: u64,
    pub(super) input: &'a M::Input,
    pub(super) called: u64,
    /// Response and response time, or `None` if the operation is indeterminate.
    pub(super) answer: Option<(&'a M::Output, u64)>,
    is_observation: bool,
    /// Previous indeterminate operation with an equal input.
    twin: Option<usize>,
}

/// A linearized operation with the data needed to backtrack over it.
struct PathEntry<S> {
    operation: usize,
    state: S,
    highest: usize,
    /// Remaining alternatives at this position, or `None` if none need to be tried.
    choice: Option<Choice>,
}

impl<M: Model> Task<'_, M> {
    /// Returns the state after the operation, or `None` if the model rejects it in `state`.
    pub(super) fn step(&self, model: &M, state: &M::State) -> Option<M::State> {
        match self.answer {
            Some((output, _)) => model.step(state, self.input, output),
            None => model.step_unknown(state, self.input),
        }
    }
}

/// Progress through the candidates for one position.
#[derive(Debug, Clone, Copy)]
struct Choice {
    /// Offset of this position's candidates in the candidate stack.
    start: usize,
    next: Stage,
}

impl Choice {
    fn at(start: usize) -> Self {
        Self {
            start,
            next: Stage::Urgent,
        }
    }
}

/// Next group of candidates to try, ordered cheapest and most likely first.
#[derive(Debug, Clone, Copy)]
enum Stage {
    /// The operation with the earliest response, which must be linearized soon.
    Urgent,
    /// Other completed operations called before the earliest response.
    Answered,
    /// Indeterminate operations called before the earliest response.
    Unanswered,
    Over,
}

impl<'a, M: Model> Search<'a, M> {
    /// Creates a search over the operations of one key.
    pub(super) fn new<K>(
        model: &'a M,
        operations: &[&'a Operation<K, M::Input, M::Output>],
    ) -> Self {
        let tasks = tasks(model, operations);
        let answered = tasks.iter().filter(|task| task.answer.is_some()).count();
        let times = |task: &Task<'a, M>| task.answer.map(|(_, at)| (task.called, at));
        let closed: Vec<(u64, u64)> = tasks.iter().filter_map(times).collect();
        let open: Vec<u64> = tasks[answered..].iter().map(|task| task.called).collect();
        let entries = Entries::new(&closed, &open);
        Self {
            model,
            answered,
            entries,
            choices: Vec::new(),
            choice: Choice::at(0),
            cache: Cache::new(),
            state: model.initial(),
            path: Vec::new(),
            placed: BitSet::new(answered),
            placed_count: 0,
            highest: 0,
            used: BitSet::new(open.len()),
            steps: 0,
            longest: LongestPrefix::default(),
            tasks,
        }
    }

    /// Searches for a linearization in at most `most_steps` attempts to linearize an operation.
    pub(super) fn run(&mut self, most_steps: u64) -> SearchOutcome {
        self.linearize_observations();
        self.is_new();
        while self.placed_count < self.answered {
            let Some(operation) = self.next_choice() else {
                if !self.backtrack() {
                    return SearchOutcome::NotLinearizable;
                }
                continue;
            };
            if self.steps >= most_steps {
                return SearchOutcome::StepLimitReached;
            }
            if let Some(state) = self.state_after(operation) {
                self.place(operation, state, Some(self.choice));
                self.linearize_observations();
                if !self.is_new() {
                    self.backtrack();
                }
            }
        }
        SearchOutcome::Linearizable
    }

    /// Returns the next candidate for the current position, or `None` if all have been tried.
    fn next_choice(&mut self) -> Option<usize> {
        while self.choices.len() == self.choice.start {
            let urgent = self.entries.urgent()?;
            self.choice.next = match self.choice.next {
                Stage::Urgent => {
                    self.choices.push(urgent);
                    Stage::Answered
                }
                Stage::Answered => {
                    let pending = self.entries.pending_answered();
                    let others = pending.filter(|&operation| operation != urgent);
                    self.choices.extend(others);
                    self.sort_choices(urgent);
                    Stage::Unanswered
                }
                Stage::Unanswered => {
                    let pending = self.entries.pending_unanswered(urgent);
                    let used = |twin| self.used.contains(twin - self.answered);
                    let is_first = |&task: &usize| self.tasks[task].twin.is_none_or(used);
                    self.choices.extend(pending.filter(is_first));
                    self.sort_choices(urgent);
                    Stage::Over
                }
                Stage::Over => return None,
            };
        }
        self.choices.pop()
    }

    /// Sorts the candidate stack so that operations that enable `urgent` are tried first, with ties
    /// broken by earliest response.
    fn sort_choices(&mut self, urgent: usize) {
        let (model, tasks, state) = (self.model, &self.tasks, &self.state);
        let urgent = &tasks[urgent];
        self.choices[self.choice.start..].sort_by_cached_key(|&operation| {
            let task = &tasks[operation];
            let after = task.step(model, state);
            let is_followed = after.is_some_and(|after| urgent.step(model, &after).is_some());
            (is_followed, Reverse(task.answer.map(|(_, at)| at)))
        });
    }

    /// Returns the state after linearizing `operation` next, or `None` if that is invalid or
    /// redundant.
    fn state_after(&mut self, operation: usize) -> Option<M::State> {
        self.steps += 1;
        let task = &self.tasks[operation];
        let state = task.step(self.model, &self.state)?;
        // Prune if the preceding indeterminate operation makes no difference to this one: the
        // branch without it reaches the same state and is also explored.
        if let Some(last) = self.path.last()
            && last.operation >= self.answered
            && task.step(self.model, &last.state).as_ref() == Some(&state)
        {
            return None;
        }
        Some(state)
    }

    fn place(&mut self, operation: usize, state: M::State, choice: Option<Choice>) {
        self.path.push(PathEntry {
            operation,
            state: std::mem::replace(&mut self.state, state),
            highest: self.highest,
            choice,
        });
        if operation < self.answered {
            self.placed.insert(operation);
            self.placed_count += 1;
            self.highest = self.highest.max(operation);
        } else {
            self.used.insert(operation - self.answered);
        }
        self.entries.lift(operation);
        self.choice = Choice::at(self.choices.len());
    }

    /// Linearizes every eligible read-only operation that the model accepts. The state does not
    /// change, so one pass suffices.
    fn linearize_observations(&mut self) {
        let mut entry = self.entries.first_answered();
        while !self.entries.is_end(entry) && !is_response(entry) {
            let operation = operation_of(entry);
            let before = self.entries.before(entry);
            let task = &self.tasks[operation];
            if task.is_observation
                && task.step(self.model, &self.state).as_ref() == Some(&self.state)
            {
                self.place(operation, self.state.clone(), None);
                entry = self.entries.after(before);
            } else {
                entry = self.entries.after(entry);
            }
        }
    }

    /// Caches the current search state and returns whether no earlier one subsumes it.
    fn is_new(&mut self) -> bool {
        let first = self.entries.first_answered();
        if self.entries.is_end(first) {
            return true;
        }
        let window = self.placed.window(operation_of(first), self.highest);
        self.cache.insert(window, self.state.clone(), &self.used)
    }

    /// Backtracks to the latest position that may have alternatives. Returns `false` if there is
    /// none.
    fn backtrack(&mut self) -> bool {
        self.longest
            .record(&self.path, self.placed_count, self.answered);
        while let Some(last) = self.path.pop() {
            self.entries.unlift(last.operation);
            if last.operation < self.answered {
                self.placed.remove(last.operation);
                self.placed_count -= 1;
            } else {
                self.used.remove(last.operation - self.answered);
            }
            self.state = last.state;
            self.highest = last.highest;
            if let Some(choice) = last.choice {
                self.choice = choice;
                self.longest.shorten(self.path.len());
                return true;
            }
        }
        false
    }

    /// Returns the longest partial linearization found.
    pub(super) fn prefix(&self) -> impl Iterator<Item = &Task<'a, M>> {
        let order = self.longest.order.iter();
        order.map(|&operation| &self.tasks[operation])
    }

    /// Returns the completed operations that could follow the longest partial linearization,
    /// ordered by response time.
    pub(super) fn stuck(&self) -> Vec<&Task<'a, M>> {
        let mut is_placed = vec![false; self.tasks.len()];
        for &operation in &self.longest.order {
            is_placed[operation] = true;
        }
        let left = self.tasks[..self.answered].iter().enumerate();
        let left = left.filter(|&(operation, _)| !is_placed[operation]);
        let with_answer = left.filter_map(|(_, task)| Some((task.answer?.1, task)));
        let mut pending: Vec<(u64, &Task<'a, M>)> = with_answer.collect();
        pending.sort_by_key(|&(at, _)| at);
        let Some(&(first, _)) = pending.first() else {
            return Vec::new();
        };
        pending.retain(|(_, task)| task.called <= first);
        pending.into_iter().map(|(_, task)| task).collect()
    }
}

/// The partial linearization with the most completed operations so far.
#[derive(Default)]
struct LongestPrefix {
    order: Vec<usize>,
    /// Number of completed operations in `order`, or `None` if no path has been recorded.
    answered: Option<usize>,
    /// Length of the common prefix of `order` and the current path.
    shared: usize,
}

impl LongestPrefix {
    /// Records `path` if it is the longest so far. It contains `placed` of the `answered` completed
    /// operations.
    fn record<S>(&mut self, path: &[PathEntry<S>], placed: usize, answered: usize) {
        if self.answered.is_some_and(|most| placed <= most) {
            return;
        }
        self.answered = Some(placed);
        // Drop trailing indeterminate operations, which made no progress.
        let last = path.iter().rposition(|placed| placed.operation < answered);
        let path = &path[..last.map_or(0, |last| last + 1)];
        self.order.truncate(self.shared);
        let rest = path.iter().skip(self.shared);
        self.order.extend(rest.map(|placed| placed.operation));
        self.order.truncate(path.len());
        self.shared = path.len();
    }

    fn shorten(&mut self, length: usize) {
        self.shared = self.shared.min(length);
    }
}

fn tasks<'a, K, M: Model>(
    model: &M,
    operations: &[&'a Operation<K, M::Input, M::Output>],
) -> Vec<Task<'a, M>> {
    let mut tasks: Vec<Task<'a, M>> = Vec::with_capacity(operations.len());
    tasks.extend(operations.iter().map(|operation| {
        let answer = match &operation.outcome {
            Outcome::Completed { output, at } => Some((output, *at)),
            Outcome::Unknown | Outcome::NotExecuted => None,
        };
        let looks = |(output, _)| model.is_observation(&operation.input, output);
        Task {
            client: operation.client,
            input: &operation.input,
            called: operation.called,
            answer,
            is_observation: answer.is_some_and(looks),
            twin: None,
        }
    }));
    tasks.sort_by_key(|task| (task.answer.is_none(), task.called));
    let mut last: HashMap<&M::Input, usize> = HashMap::new();
    for (index, task) in tasks.iter_mut().enumerate() {
        if task.answer.is_none() {
            task.twin = last.insert(task.input, index);
        }
    }
    tasks
}
