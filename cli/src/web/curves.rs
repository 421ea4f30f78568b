//! Compact inline SVG curves of a job's metrics, small enough to resend every few seconds.

use super::html::Html;
use crate::follow::describe::number;
use crate::output::table::thousands;
use evoring_protocol::client::Curve;

const WIDTH: f64 = 320.0;
const HEIGHT: f64 = 120.0;

/// Draws a metric's history as an inline SVG line chart, with its range and latest value.
pub fn draw(body: &mut Html, curve: &Curve) {
    let is_drawn = |(_, value): &&(u64, f64)| value.is_finite();
    let points: Vec<(f64, f64)> = curve
        .points
        .iter()
        .filter(is_drawn)
        .map(|(step, value)| (*step as f64, *value))
        .collect();
    let (Some(first), Some(last)) = (points.first(), points.last()) else {
        return;
    };
    let values = || points.iter().map(|(_, value)| *value);
    let (least, most) = (
        values().fold(f64::INFINITY, f64::min),
        values().fold(f64::NEG_INFINITY, f64::max),
    );
    let across = (last.0 - first.0).max(1.0);
    // Center a constant curve vertically.
    let (least_drawn, upwards) = match most > least {
        true => (least, most - least),
        false => (least - 0.5, 1.0),
    };
    body.raw("<figure class=\"curve\"><figcaption>")
        .element("b", &curve.value)
        .text(format_args!(" {}", number(last.1)))
        .element("small", &curve.title)
        .raw("</figcaption>");
    body.raw(&format!(
        "<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"",
    ));
    body.text(format_args!(
        "{} from {} to {}, between {} and {}",
        curve.value,
        number(first.1),
        number(last.1),
        number(least),
        number(most)
    ));
    body.raw("\"><polyline points=\"");
    for (step, value) in &points {
        let x = (step - first.0) / across * WIDTH;
        let y = HEIGHT - 4.0 - (value - least_drawn) / upwards * (HEIGHT - 8.0);
        body.raw(&format!("{x:.1},{y:.1} "));
        if points.len() == 1 {
            // Repeat a single point so that the round line caps draw a dot.
            body.raw(&format!("{x:.1},{y:.1}"));
        }
    }
    body.raw("\"/></svg><div class=\"range\">")
        .element("span", format_args!("step {}", thousands(first.0 as u64)))
        .element(
            "span",
            format_args!("{} to {}", number(least), number(most)),
        )
        .element("span", thousands(last.0 as u64))
        .raw("</div></figure>");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every curve fits its frame, even if it is constant, has one point or contains NaN. A curve
    /// without finite points is omitted.
    #[test]
    fn curves_fit() {
        let curve = |points: &[(u64, f64)]| Curve {
            title: "training".to_owned(),
            value: "loss".to_owned(),
            points: points.to_vec(),
        };
        for points in [
            &[(1, 2.0), (5, -7e12), (9, 3.0)][..],
            &[(4, 0.0), (5, 0.0)],
            &[(7, 1e-12)],
            &[(1, f64::NAN), (2, 1.0)],
        ] {
            let mut body = Html::default();
            draw(&mut body, &curve(points));
            let places = body.as_str().split("points=\"").nth(1).unwrap();
            let places = places.split('"').next().unwrap().split_whitespace();
            for place in places {
                let (x, y) = place.split_once(',').unwrap();
                assert!((0.0..=WIDTH).contains(&x.parse().unwrap()), "{place}");
                assert!((0.0..=HEIGHT).contains(&y.parse().unwrap()), "{place}");
            }
        }
        let mut body = Html::default();
        draw(&mut body, &curve(&[(1, f64::NAN)]));
        assert_eq!(body.as_str(), "");
    }
}
