//! Time-ordered linked lists of one key's call and response entries, with lift and unlift as in
//! Porcupine.

/// Index of a list entry: the call of operation `i` is `2 * i`, its response is `2 * i + 1`, and
/// the two list heads come last.
pub(super) type Entry = usize;

/// Two circular doubly linked lists: calls and responses of completed operations, and calls of
/// indeterminate ones. Operations are numbered in call order, completed ones first.
///
/// A lifted entry keeps its links so that it can be restored in place.
pub(super) struct Entries {
    next: Vec<Entry>,
    previous: Vec<Entry>,
    /// Position of each entry in time order.
    position: Vec<usize>,
    answered: usize,
    operations: usize,
}

impl Entries {
    /// Builds the lists from the (call, response) times of completed operations and the call times
    /// of indeterminate ones, both in call order.
    pub(super) fn new(answered: &[(u64, u64)], unanswered: &[u64]) -> Self {
        let operations = answered.len() + unanswered.len();
        // At equal timestamps calls sort first, so that the operations overlap (LIN-1).
        let mut order: Vec<(u64, bool, Entry)> = Vec::new();
        for (operation, &(call, answer)) in answered.iter().enumerate() {
            order.push((call, false, call_of(operation)));
            order.push((answer, true, response_of(operation)));
        }
        for (index, &call) in unanswered.iter().enumerate() {
            order.push((call, false, call_of(answered.len() + index)));
        }
        order.sort_unstable();
        let count = 2 * operations + 2;
        let mut entries = Self {
            next: (0..count).collect(),
            previous: (0..count).collect(),
            position: vec![usize::MAX; count],
            answered: answered.len(),
            operations,
        };
        for (position, &(_, _, entry)) in order.iter().enumerate() {
            entries.position[entry] = position;
            let is_answered = operation_of(entry) < entries.answered;
            entries.append(entry, is_answered);
        }
        entries
    }

    fn append(&mut self, entry: Entry, is_answered: bool) {
        let head = if is_answered {
            self.answered_head()
        } else {
            self.unanswered_head()
        };
        self.previous[entry] = self.previous[head];
        self.next[entry] = head;
        self.restore(entry);
    }

    fn answered_head(&self) -> Entry {
        2 * self.operations
    }

    fn unanswered_head(&self) -> Entry {
        2 * self.operations + 1
    }

    /// Returns the first remaining entry of the completed operations. This is always a call, or the
    /// head if none remain.
    pub(super) fn first_answered(&self) -> Entry {
        self.next[self.answered_head()]
    }

    /// Returns the remaining operation with the earliest response.
    pub(super) fn urgent(&self) -> Option<usize> {
        let first = self.first_answered();
        let mut entries = self.walk(first);
        entries.find(|&entry| is_response(entry)).map(operation_of)
    }

    /// Returns the completed operations called before the earliest remaining response.
    pub(super) fn pending_answered(&self) -> impl Iterator<Item = usize> {
        let entries = self.walk(self.first_answered());
        let calls = entries.take_while(|&entry| !is_response(entry));
        calls.map(operation_of)
    }

    /// Returns the indeterminate operations called before the response of `urgent`.
    pub(super) fn pending_unanswered(&self, urgent: usize) -> impl Iterator<Item = usize> {
        let answer = self.position[response_of(urgent)];
        let entries = self.walk(self.next[self.unanswered_head()]);
        let calls = entries.take_while(move |&entry| self.position[entry] < answer);
        calls.map(operation_of)
    }

    fn walk(&self, first: Entry) -> impl Iterator<Item = Entry> {
        let next = |&entry: &Entry| Some(self.next[entry]);
        std::iter::successors(Some(first), next).take_while(|&entry| !self.is_end(entry))
    }

    /// Returns the entry after `entry`.
    pub(super) fn after(&self, entry: Entry) -> Entry {
        self.next[entry]
    }

    /// Returns the entry before `entry`, which may be the head.
    pub(super) fn before(&self, entry: Entry) -> Entry {
        self.previous[entry]
    }

    /// Returns whether `entry` is a list head, which marks the end of the list.
    pub(super) fn is_end(&self, entry: Entry) -> bool {
        entry >= 2 * self.operations
    }

    fn is_answered(&self, operation: usize) -> bool {
        operation < self.answered
    }

    /// Unlinks an operation's entries.
    pub(super) fn lift(&mut self, operation: usize) {
        self.remove(call_of(operation));
        if self.is_answered(operation) {
            self.remove(response_of(operation));
        }
    }

    /// Restores the most recently lifted operation.
    pub(super) fn unlift(&mut self, operation: usize) {
        if self.is_answered(operation) {
            self.restore(response_of(operation));
        }
        self.restore(call_of(operation));
    }

    fn remove(&mut self, entry: Entry) {
        let (previous, next) = (self.previous[entry], self.next[entry]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn restore(&mut self, entry: Entry) {
        let (previous, next) = (self.previous[entry], self.next[entry]);
        self.next[previous] = entry;
        self.previous[next] = entry;
    }
}

/// Returns the operation that a call or response entry belongs to.
pub(super) fn operation_of(entry: Entry) -> usize {
    entry / 2
}

/// Returns whether an entry is a response. The entry must not be a list head.
pub(super) fn is_response(entry: Entry) -> bool {
    entry % 2 == 1
}

fn call_of(operation: usize) -> Entry {
    2 * operation
}

fn response_of(operation: usize) -> Entry {
    2 * operation + 1
}
