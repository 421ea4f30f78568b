//! Tests of the step limit and search cost.

use super::register::{read, unanswered, write};
use super::*;

/// A search that reaches the step limit reports the key as undecided, but a violation on another
/// key takes precedence.
#[test]
fn undecided() {
    let mut history = history::<Register>((1..=20).map(|value| write(value, 0, 100 + value)));
    let read = history.invoke(99, KEY, RegisterInput::Read, 200);
    history.complete(read, RegisterOutput::Read(77), 201);
    for (key, value) in [(0, 0), (2, 0)] {
        let read = history.invoke(99, key, RegisterInput::Read, 0);
        history.complete(read, RegisterOutput::Read(value), 1);
    }
    assert_eq!(
        check(&history, &Register, 100),
        Verdict::Undecided { key: KEY }
    );
    let read = history.invoke(99, 3, RegisterInput::Read, 0);
    history.complete(read, RegisterOutput::Read(5), 1);
    let verdict = check(&history, &Register, 100);
    assert!(
        matches!(verdict, Verdict::NotLinearizable { key: 3, .. }),
        "{verdict}"
    );
}

/// Irrelevant indeterminate operations are cheap even in a non-linearizable history. Without
/// pruning, these 60 writes would take 2^60 steps.
#[test]
fn unanswered_operations_are_cheap() {
    let open = (1..=60).map(|value| unanswered(RegisterInput::Write(value), 0));
    let reads = [
        write(99, 1, 2),
        read(30, 3, 4),
        read(40, 5, 6),
        read(77, 7, 8),
    ];
    let history = history::<Register>(open.chain(reads));
    let verdict = check(&history, &Register, 20_000);
    let Verdict::NotLinearizable { prefix, stuck, .. } = &verdict else {
        panic!("expected a non-linearizable history, got: {verdict}");
    };
    let order: Vec<u64> = prefix.iter().map(|line| client(line)).collect();
    assert_eq!(order, [60, 29, 61, 39, 62]);
    assert_eq!(client(&stuck[0]), 63);
}
