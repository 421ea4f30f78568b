//! SVG plot of slot usage over time by owner.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

const WIDTH: f64 = 960.0;
const HEIGHT: f64 = 360.0;
/// Left, top, right and bottom edges of the plot area.
const FRAME: (f64, f64, f64, f64) = (64.0, 72.0, 940.0, 310.0);

/// Slots used by each owner, sampled once a minute.
pub type Minutes = Vec<BTreeMap<String, u32>>;

/// Draws a stacked area chart with one band per owner. Owners in the same group get shades of one
/// color.
pub fn draw(minutes: &Minutes, slots: u32, groups: &[(&str, &str, &str)]) -> String {
    let (left, top, right, bottom) = FRAME;
    let x = |minute: usize| left + (right - left) * minute as f64 / (minutes.len() - 1) as f64;
    let y = |count: u32| bottom - (bottom - top) * f64::from(count) / f64::from(slots);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"14\" fill=\"#222222\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"#FFFFFF\"/>\n\
         <text x=\"24\" y=\"30\" font-size=\"20\">Slots in use, by owner</text>\n"
    );
    let mut below = vec![0; minutes.len()];
    let mut legend = left;
    for (prefix, title, colour) in groups {
        let _ = writeln!(
            svg,
            "<rect x=\"{legend}\" y=\"46\" width=\"12\" height=\"12\" fill=\"{colour}\"/><text x=\"{}\" y=\"57\">{title}</text>",
            legend + 18.0
        );
        legend += 300.0;
        let owners = minutes.iter().flat_map(BTreeMap::keys);
        let owners: BTreeSet<&String> = owners.filter(|owner| owner.starts_with(prefix)).collect();
        for (number, owner) in owners.into_iter().enumerate() {
            let lower: Vec<u32> = below.clone();
            for (count, minute) in below.iter_mut().zip(minutes) {
                *count += minute.get(owner).copied().unwrap_or(0);
            }
            let upwards = (0..minutes.len()).map(|at| (x(at), y(below[at])));
            let back = (0..minutes.len()).rev().map(|at| (x(at), y(lower[at])));
            let mut points = String::new();
            for (x, y) in upwards.chain(back) {
                let _ = write!(points, "{x:.0},{y:.0} ");
            }
            let opacity = [1.0, 0.7][number % 2];
            let _ = writeln!(
                svg,
                "<polygon fill=\"{colour}\" fill-opacity=\"{opacity}\" points=\"{}\"><title>{owner}</title></polygon>",
                points.trim_end()
            );
        }
    }
    for hour in 0..=minutes.len() / 60 {
        let _ = writeln!(
            svg,
            "<text x=\"{:.0}\" y=\"330\" text-anchor=\"middle\">{hour}</text>",
            x((hour * 60).min(minutes.len() - 1))
        );
    }
    for count in [0, slots / 2, slots] {
        let _ = writeln!(
            svg,
            "<text x=\"56\" y=\"{:.0}\" text-anchor=\"end\">{count}</text>",
            y(count) + 5.0
        );
    }
    svg.push_str("<text x=\"500\" y=\"352\" text-anchor=\"middle\">hour</text>\n</svg>\n");
    svg
}
