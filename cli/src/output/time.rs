//! Formatting of times (always UTC) and durations.

use time::{Duration, UtcDateTime};

/// Splits a Unix time in milliseconds into year, month, day, hour, minute, second and millisecond.
/// Saturates at the end of the year 9999.
fn civil(ms: u64) -> (i32, u8, u8, u8, u8, u8, u16) {
    let since_epoch = Duration::milliseconds(i64::try_from(ms).unwrap_or(i64::MAX));
    let time = UtcDateTime::UNIX_EPOCH.saturating_add(since_epoch);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second, milli) = time.as_hms_milli();
    (year, month.into(), day, hour, minute, second, milli)
}

/// Formats Unix milliseconds as `2026-11-23T21:24:33.120Z`.
pub fn rfc3339(ms: u64) -> String {
    let (year, month, day, hour, minute, second, milli) = civil(ms);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z")
}

/// Formats Unix milliseconds as `2026-11-23 21:24`, for tables.
pub fn minute(ms: u64) -> String {
    let (year, month, day, hour, minute, ..) = civil(ms);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}")
}

/// Formats Unix milliseconds as `20261123-212433`, for file names.
pub fn compact(ms: u64) -> String {
    let (year, month, day, hour, minute, second, _) = civil(ms);
    format!("{year:04}{month:02}{day:02}-{hour:02}{minute:02}{second:02}")
}

/// Formats a duration in milliseconds as `0.4 s`, `42 s`, `3 min 05 s` or `2 h 03 min`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0..10 => format!("{:.1} s", ms as f64 / 1_000.0),
        10..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        _ => format!("{} h {:02} min", seconds / 3_600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Dates match `date -u -d @N` around leap days and century years.
    #[test]
    fn known_moments() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_709_251_199_999), "2024-02-29T23:59:59.999Z");
        assert_eq!(rfc3339(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(compact(1_795_555_555_000), "20261124-212555");
    }

    // Durations switch units at the documented thresholds.
    #[test]
    fn durations() {
        let texts = [400, 9_999, 42_000, 185_000, 7_380_000].map(duration);
        assert_eq!(
            texts,
            ["0.4 s", "10.0 s", "42 s", "3 min 05 s", "2 h 03 min"]
        );
    }
}
