//! Handwritten register histories.

use super::register::{Line, cas, read, unanswered, write};
use super::*;

fn judge(lines: impl IntoIterator<Item = Line>) -> Verdict<u64> {
    check(&history::<Register>(lines), &Register, STEPS)
}

/// Valid histories are accepted: empty, sequential, reads concurrent with a write, and concurrent
/// writes in either order.
#[test]
fn right_histories_are_accepted() {
    assert_eq!(judge([]), Verdict::Linearizable);
    let alone = [
        write(1, 0, 1),
        read(1, 2, 3),
        cas(1, 2, true, 4, 5),
        read(2, 6, 7),
    ];
    assert_eq!(judge(alone), Verdict::Linearizable);
    let overlapping = [
        write(1, 0, 10),
        read(0, 1, 2),
        read(1, 3, 4),
        read(1, 11, 12),
    ];
    assert_eq!(judge(overlapping), Verdict::Linearizable);
    for last in [1, 2] {
        let writes = [write(1, 0, 10), write(2, 0, 10), read(last, 11, 12)];
        assert_eq!(judge(writes), Verdict::Linearizable);
    }
}

/// A read cannot return the old value after the write has completed or another read has returned
/// the new value.
#[test]
fn stale_reads_are_refused() {
    refused(&judge([write(1, 0, 1), read(0, 2, 3)]), &[0], &[1]);
    let back = judge([write(1, 0, 10), read(1, 1, 2), read(0, 3, 4)]);
    refused(&back, &[0, 1], &[2]);
}

/// A completed write cannot be lost to an earlier write or to a concurrent compare-and-set.
#[test]
fn lost_updates_are_refused() {
    let overwritten = judge([write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)]);
    refused(&overwritten, &[0, 1], &[2]);
    let both_set = judge([
        read(0, 0, 1),
        read(0, 0, 1),
        cas(0, 1, true, 2, 5),
        cas(0, 2, true, 2, 6),
    ]);
    refused(&both_set, &[0, 1, 2], &[3]);
}

/// A read cannot return a value whose write was called after the read completed.
#[test]
fn reads_from_the_future_are_refused() {
    refused(&judge([read(1, 0, 1), write(1, 2, 3)]), &[], &[0]);
    let open = judge([read(1, 0, 1), unanswered(RegisterInput::Write(1), 2)]);
    refused(&open, &[], &[0]);
}

/// A compare-and-set takes effect at most once, whether completed or indeterminate. Two invocations
/// may take effect twice.
#[test]
fn effects_happen_once() {
    let around = |set: Line| {
        [
            write(1, 0, 1),
            set,
            read(2, 4, 5),
            write(1, 6, 7),
            read(2, 8, 9),
        ]
    };
    refused(&judge(around(cas(1, 2, true, 2, 20))), &[0, 1, 2, 3], &[4]);
    let open = unanswered(RegisterInput::Cas(1, 2), 2);
    refused(&judge(around(open)), &[0, 1, 2, 3], &[4]);
    let twice = around(open).into_iter().chain([open]);
    assert_eq!(judge(twice), Verdict::Linearizable);
}

/// An indeterminate write may take effect at any point after its call, or never.
#[test]
fn unanswered_operations_stay_open() {
    let seen: [&[u64]; 5] = [&[1, 1, 1], &[9, 9, 9], &[1, 1, 9], &[1, 9, 9], &[9, 9, 1]];
    for values in seen {
        let reads = values.iter().zip([10, 1000, 100_000]);
        let reads = reads.map(|(&value, time)| read(value, time, time + 1));
        let before = [write(1, 0, 1), unanswered(RegisterInput::Write(9), 2)];
        let verdict = judge(before.into_iter().chain(reads));
        // Once the write is visible, the old value cannot return.
        let is_right = values != [9, 9, 1];
        assert_eq!(verdict.is_linearizable(), is_right, "{values:?}: {verdict}");
    }
}

/// Indeterminate operations may be linearized in a different order than they were called.
#[test]
fn unanswered_operations_chain() {
    let open = |from, to| unanswered(RegisterInput::Cas(from, to), 0);
    let chain = [open(2, 3), open(1, 2), open(0, 1), read(3, 10, 11)];
    assert_eq!(judge(chain), Verdict::Linearizable);
    let broken = judge([open(2, 3), open(0, 1), read(3, 10, 11)]);
    refused(&broken, &[], &[2]);
}

/// Failed operations are omitted, and operations without a recorded outcome are indeterminate.
#[test]
fn operations_without_an_answer() {
    for (value, is_executed, is_right) in [
        (0, false, true),
        (5, false, false),
        (0, true, true),
        (5, true, true),
    ] {
        let mut history = HistoryOf::<Register>::new();
        let write = history.invoke(1, KEY, RegisterInput::Write(5), 0);
        if is_executed {
            drop(write);
        } else {
            history.failed(write);
        }
        let read = history.invoke(2, KEY, RegisterInput::Read, 1);
        history.complete(read, RegisterOutput::Read(value), 2);
        let verdict = check(&history, &Register, STEPS);
        assert_eq!(verdict.is_linearizable(), is_right, "{value}: {verdict}");
    }
}

/// Keys are checked independently, and the verdict's text names the violating key and operation.
#[test]
fn wrong_keys_are_named() {
    let mut history = HistoryOf::<Register>::new();
    for key in [3, 2, 1] {
        let write = history.invoke(10, key, RegisterInput::Write(key), 0);
        let read = history.invoke(11, key, RegisterInput::Read, 7);
        history.complete(write, RegisterOutput::Written, 5);
        let seen = if key == 2 { 0 } else { key };
        history.complete(read, RegisterOutput::Read(seen), 9);
    }
    let verdict = check(&history, &Register, STEPS);
    let text = "not linearizable for key 2\nlongest linearizable prefix (1 operations, 0 not shown):\n  client 10 [0, 5]: Write(2) -> Written\nin state 2, the model rejects every possible next operation:\n  client 11 [7, 9]: Read -> Read(0)\n";
    assert_eq!(verdict.to_string(), text);
}

/// Completing an operation before its call time panics.
#[test]
#[should_panic(expected = "operation 0 returned at 4, before its call at 5")]
fn answers_before_calls_are_bugs() {
    let mut history = HistoryOf::<Register>::new();
    let read = history.invoke(1, KEY, RegisterInput::Read, 5);
    history.complete(read, RegisterOutput::Read(0), 4);
}
