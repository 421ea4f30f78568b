//! Items of `map.command`: numbers, or lines of a file.

use super::call::Item;
use crate::calls::encode;
use crate::job_file::{InputKind, Section, parse_blob_ref};
use evoring_protocol::Digest;
use evoring_protocol::limits::MAP_ITEMS;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Inputs that a `map.command` job runs its program on: an integer range or a file's lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Items {
    /// An inclusive integer range.
    Numbers(i64, i64),
    /// Digest and line count of an uploaded JSON Lines file.
    Lines(Digest, u32),
}

impl Items {
    /// Parses a job file's `[items]` section. Returns `None` if an error was reported.
    pub(super) fn read(file: &mut Section<'_>) -> Option<Self> {
        let mut section = file.section("items");
        let items = match (section.field("array"), section.field("each")) {
            (Some(field), None) => {
                let found = field.value.as_str().and_then(numbers);
                if found.is_none() {
                    let expected =
                        format!("\"FIRST-LAST\" with 1 to {MAP_ITEMS} whole numbers, as \"1-100\"");
                    section.invalid("array", field, &expected);
                }
                found
            }
            (None, Some(field)) => {
                let found = field.value.as_str().and_then(lines);
                if found.is_none() {
                    section.declare_input("each", field, InputKind::Lines);
                    let expected = format!(
                        "a file with 1 to {MAP_ITEMS} lines, which `evoring` uploads as blob:DIGEST:LINES"
                    );
                    section.invalid("each", field, &expected);
                }
                found
            }
            (array, _) => {
                let got = if array.is_some() { "both" } else { "nothing" };
                section.missing("array", "array = \"1-100\" or each = \"FILE\"", got);
                None
            }
        };
        section.finish();
        items
    }

    /// Returns the number of items.
    pub(super) fn count(self) -> u32 {
        match self {
            Self::Numbers(first, last) => (last - first + 1) as u32,
            Self::Lines(_, count) => count,
        }
    }

    /// Returns the digest of the uploaded file whose lines are the job's inputs, if any.
    pub(super) fn input(self) -> Option<Digest> {
        match self {
            Self::Numbers(..) => None,
            Self::Lines(digest, _) => Some(digest),
        }
    }

    /// Serializes the program inputs with indices in `range` for sending to workers.
    pub(super) fn range(self, range: Range<u32>) -> Vec<Vec<u8>> {
        range.map(|index| self.item(index)).collect()
    }

    /// Serializes the program input at `index` for sending to a worker.
    pub(super) fn item(self, index: u32) -> Vec<u8> {
        encode(&match self {
            Self::Numbers(..) => Item::Text(self.name(index).to_string().into_bytes()),
            Self::Lines(..) => Item::Line(index),
        })
    }

    /// Returns an item's user-visible ID: the integer itself, or its 1-based line number.
    pub(super) fn name(self, index: u32) -> i64 {
        match self {
            Self::Numbers(first, _) => first + i64::from(index),
            Self::Lines(..) => i64::from(index) + 1,
        }
    }
}

/// Parses an integer range written `FIRST-LAST`; either bound may be negative.
fn numbers(text: &str) -> Option<Items> {
    let middle = 1 + text.get(1..)?.find('-')?;
    let (first, last) = (text[..middle].trim(), text[middle + 1..].trim());
    let (first, last) = (first.parse::<i32>().ok()?, last.parse::<i32>().ok()?);
    let (first, last) = (i64::from(first), i64::from(last));
    (1..=MAP_ITEMS as i64)
        .contains(&(last - first + 1))
        .then_some(Items::Numbers(first, last))
}

/// Parses `blob:DIGEST:LINES`, a reference to an uploaded file with its line count.
fn lines(text: &str) -> Option<Items> {
    let (blob, count) = text.rsplit_once(':')?;
    let count: u32 = count.parse().ok()?;
    let is_allowed = (1..=MAP_ITEMS as u32).contains(&count);
    parse_blob_ref(blob)
        .filter(|_| is_allowed)
        .map(|digest| Items::Lines(digest, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Integer ranges parse, including negative bounds; malformed ones are rejected.
    #[test]
    fn ranges_of_numbers() {
        for (text, count) in [("1-100", 100), ("0-0", 1), ("-3-3", 7), ("-5--4", 2)] {
            let items = numbers(text).unwrap();
            assert_eq!(items.count(), count, "{text}");
        }
        for text in [
            "",
            "-",
            "1",
            "5-3",
            "1-2000000",
            "a-b",
            "1-9999999999",
            "é-1",
        ] {
            assert_eq!(numbers(text), None, "{text}");
        }
        let items = numbers("-1-1").unwrap();
        assert_eq!((items.name(0), items.name(2)), (-1, 1));
        let text = |text: &str| encode(&Item::Text(text.into()));
        assert_eq!(items.range(0..3), [text("-1"), text("0"), text("1")]);
    }
}
