//! Text formatting of job progress.

use super::rate::RateEstimator;
use crate::output::table::{count, thousands};
use crate::output::time::duration;
use evoring_protocol::client::JobView;
use evoring_protocol::work::Progress;
use std::time::Duration;

/// Formats a number with a readable precision: `53,000`, `783.6`, `0.2135`, `1.2e-7`.
pub fn number(value: f64) -> String {
    let size = value.abs();
    let rounded = size.round();
    match () {
        () if !value.is_finite() => value.to_string(),
        () if size >= 1e15 || (size > 0.0 && size < 1e-3) => format!("{value:.1e}"),
        () if size >= 1_000.0 || size == rounded => {
            let sign = if value < 0.0 { "-" } else { "" };
            format!("{sign}{}", thousands(rounded as u64))
        }
        () if size >= 10.0 => format!("{value:.1}"),
        () => format!("{value:.4}"),
    }
}

/// Formats a remaining time, such as "8 s left".
pub fn left(time: Option<Duration>) -> Option<String> {
    // Round up to whole seconds to avoid flicker.
    time.map(|time| {
        format!(
            "{} left",
            duration((time.as_millis() as u64).div_ceil(1_000) * 1_000).replace(".0 s", " s")
        )
    })
}

/// Returns a hint to run `evoring explain` for a pending job.
pub fn waiting(view: &JobView) -> String {
    format!(" (see `evoring explain {}`)", view.job)
}

/// Formats the throughput, such as "35 evaluations/s".
pub fn evaluation_speed(pace: &RateEstimator) -> Option<String> {
    pace.evaluations_per_second().map(|rate| {
        if rate < 10.0 {
            format!("{rate:.1} evaluations/s")
        } else {
            format!("{rate:.0} evaluations/s")
        }
    })
}

/// Formats a progress line: "generation 3/51: best fitness 1.2000", or "32/200 done, 0 failed" for a map.
pub fn progress(title: &str, progress: &Progress) -> String {
    let total = match progress.total {
        0 => String::new(),
        total => format!("/{}", thousands(total)),
    };
    let done = thousands(progress.done);
    if let [(name, failed)] = &progress.values[..]
        && name == "failed"
    {
        return format!("{done}{total} done, {} failed", number(*failed));
    }
    let values = progress.values.iter();
    let values = values.map(|(name, value)| format!("{name} {}", number(*value)));
    let values = values.collect::<Vec<_>>().join(", ");
    match values.is_empty() {
        true => format!("{title}: {done}{total}"),
        false => format!("{title} {done}{total}: {values}"),
    }
}

/// Formats one of a job's progress counters, such as epochs, with its estimated remaining time.
pub fn progress_with_pace(title: &str, shown: &Progress, pace: &RateEstimator) -> String {
    match left(pace.left(title)) {
        Some(left) => format!("{}, {left}", progress(title, shown)),
        None => progress(title, shown),
    }
}

/// Formats the current stage's done and total work items, rate and slots; `None` without items.
pub fn items(view: &JobView, pace: &RateEstimator) -> Option<String> {
    let (done, all) = view.items;
    (all > 0).then(|| {
        let rate = evaluation_speed(pace)
            .map(|rate| format!(", {rate}"))
            .unwrap_or_default();
        format!(
            "{}: {} of {} items{rate}, {}",
            view.stage,
            thousands(done),
            thousands(all),
            count(u64::from(view.slots), "slot")
        )
    })
}

/// Returns a job's owner, resources and policy as name-value pairs, omitting defaults.
pub fn settings(view: &JobView) -> impl Iterator<Item = (&'static str, String)> {
    let policy = view.policy;
    let gpu = view.resources.gpu.map(|gpu| match gpu.memory_mib {
        0 => "1".to_owned(),
        mib => format!("1, at least {mib} MiB"),
    });
    let settings = [
        view.owner.clone().map(|owner| ("owner", owner)),
        gpu.map(|gpu| ("gpus", gpu)),
        (policy.priority != 0).then(|| ("priority", policy.priority.to_string())),
        (policy.verify > 0.0).then(|| ("verify", policy.verify.to_string())),
        policy.speculate.then(|| ("speculate", "true".to_owned())),
    ];
    settings.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    // Numbers of any magnitude are formatted compactly.
    #[test]
    fn numbers() {
        let cases = [
            (0.0, "0"),
            (0.213_54, "0.2135"),
            (1.0, "1"),
            (8.0, "8"),
            (783.583_4, "783.6"),
            (53_000.4, "53,000"),
            (-1_234.0, "-1,234"),
            (1.234e-7, "1.2e-7"),
            (f64::NAN, "NaN"),
        ];
        for (value, text) in cases {
            assert_eq!(number(value), text);
        }
    }

    #[test]
    fn counts_print_as_integers() {
        let line = |title, name: &str, value| {
            let values = vec![(name.to_owned(), value)];
            progress(
                title,
                &Progress {
                    done: 32,
                    total: 200,
                    values,
                },
            )
        };
        assert_eq!(line("item", "failed", 0.0), "32/200 done, 0 failed");
        assert_eq!(line("epoch", "outliers", 1.0), "epoch 32/200: outliers 1");
    }
}
