//! Parsing of memory sizes such as "2 GB", for job files and command-line options.

/// Memory unit suffixes, each with its size in bytes.
const UNITS: [(&str, f64); 4] = [("kB", 1e3), ("MB", 1e6), ("GB", 1e9), ("TB", 1e12)];

/// Description of the format that [`parse_bytes`] accepts, for error messages.
pub const EXPECTED_BYTES: &str = "text as \"500 MB\" or \"2 GB\", at least 1 MB";

/// Parses a memory size such as "2 GB" into bytes. Returns `None` if invalid or out of range.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (unit, factor) = UNITS.iter().find(|(unit, _)| text.ends_with(unit))?;
    let number: f64 = text.strip_suffix(unit)?.trim().parse().ok()?;
    let bytes = number * factor;
    (1e6..=1e15).contains(&bytes).then_some(bytes as u64)
}
