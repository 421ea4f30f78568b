//! Scene layout: draws objects as labeled boxes positioned by their relations.

use super::job::EnrichedScene;
use crate::report::{NamedBox, Panel};

/// Maximum width and height of an object's box in a scene plot, as fractions of the figure.
const MAX_BOX_SIZE: [f64; 2] = [0.31, 0.1];
/// Object count above which the boxes in a scene plot shrink.
const SHRINK_THRESHOLD: f64 = 10.0;
/// Iterations of the scene plot layout; the last [`SEPARATION_ITERATIONS`] only fix overlaps.
const ITERATIONS: usize = 400;
const SEPARATION_ITERATIONS: usize = 100;

/// Returns the plot offset, in box sizes, that a spatial predicate such as "above" implies.
fn offset(predicate: &str) -> Option<[f64; 2]> {
    let offset = match predicate {
        "above" | "over" => [0.0, -2.2],
        "below" | "under" | "beneath" | "underneath" => [0.0, 2.2],
        "left of" | "to the left of" | "on left of" => [-1.2, 0.0],
        "right of" | "to the right of" | "on right of" => [1.2, 0.0],
        "before" | "in front of" => [0.3, 1.2],
        "behind" => [-0.3, -1.2],
        _ if predicate.rsplit(' ').next() == Some("on") => [0.0, -1.0],
        _ => return None,
    };
    Some(offset)
}

/// Computes the center of each object's box in a scene plot, and the common box size.
fn layout_boxes(scene: &EnrichedScene) -> (Vec<[f64; 2]>, [f64; 2]) {
    let count = scene.given.len() + scene.proposed.len();
    let size = MAX_BOX_SIZE.map(|size| size * (SHRINK_THRESHOLD / count as f64).sqrt().min(1.0));
    // Start from a golden-ratio low-discrepancy sequence.
    let first = |object: usize| {
        let down = (object as f64 + 0.5) / count as f64;
        [(0.618 * object as f64 + 0.3).fract(), down]
    };
    let mut places: Vec<[f64; 2]> = (0..count).map(first).collect();
    for round in 0..ITERATIONS {
        if round < ITERATIONS - SEPARATION_ITERATIONS {
            for (one, predicate, other) in &scene.relations {
                let (one, other) = (*one as usize, *other as usize);
                let Some(offset) = offset(predicate).filter(|_| one.max(other) < count) else {
                    continue;
                };
                for axis in 0..2 {
                    let wanted = places[other][axis] + offset[axis] * size[axis];
                    // Move each of the two boxes by half of the remaining offset.
                    let step = 0.5 * (wanted - places[one][axis]);
                    places[one][axis] += step;
                    places[other][axis] -= step;
                }
            }
        }
        for one in 0..count {
            for other in one + 1..count {
                separate(&mut places, one, other, size);
            }
        }
        for place in &mut places {
            for axis in 0..2 {
                let edge = 0.5 * size[axis] + 0.01;
                place[axis] = place[axis].clamp(edge, 1.0 - edge);
            }
        }
    }
    (places, size)
}

/// Separates two overlapping boxes along the axis of least overlap.
fn separate(places: &mut [[f64; 2]], one: usize, other: usize, size: [f64; 2]) {
    let distance = [0, 1].map(|axis| places[other][axis] - places[one][axis]);
    // Overlap along each axis in units of the box size, including a small margin.
    let overlap = [0, 1].map(|axis| 1.04 - distance[axis].abs() / size[axis]);
    if overlap[0] <= 0.0 || overlap[1] <= 0.0 {
        return;
    }
    let axis = usize::from(overlap[1] * size[1] < overlap[0] * size[0]);
    let step = (0.5 * overlap[axis] * size[axis]).copysign(distance[axis]);
    places[one][axis] -= step;
    places[other][axis] += step;
}

/// Draws a scene's objects as boxes in two panels: without and with the proposed objects.
pub fn draw_panels(scene: &EnrichedScene, titles: [String; 2]) -> [Panel; 2] {
    let (places, size) = layout_boxes(scene);
    let names = scene.given.iter().chain(&scene.proposed);
    let boxes = |(number, (name, centre)): (usize, (&String, &[f64; 2]))| NamedBox {
        name: name.clone(),
        corner: [0, 1].map(|axis| centre[axis] - 0.5 * size[axis]),
        size,
        is_marked: number >= scene.given.len(),
    };
    let all: Vec<NamedBox> = names.zip(&places).enumerate().map(boxes).collect();
    let given = all[..scene.given.len()].to_vec();
    let [before, after] = titles;
    [(before, given), (after, all)].map(|(title, boxes)| Panel { title, boxes })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A scene plot's boxes follow spatial relations, stay in bounds and do not overlap.
    #[test]
    fn layout_follows_relations() {
        let name = |number: usize| format!("object {number}");
        let scene = EnrichedScene {
            given: (0..7).map(name).collect(),
            proposed: (7..10).map(name).collect(),
            relations: vec![
                (7, "on".to_owned(), 0),
                (1, "left of".to_owned(), 2),
                (8, "above".to_owned(), 3),
                (9, "wearing".to_owned(), 3),
            ],
        };
        let [before, after] = draw_panels(&scene, ["before", "after"].map(str::to_owned));
        assert_eq!((before.boxes.len(), after.boxes.len()), (7, 10));
        assert_eq!(before.boxes, after.boxes[..7]);
        let corner = |object: usize| after.boxes[object].corner;
        assert!(corner(7)[1] < corner(0)[1] && corner(8)[1] < corner(3)[1]);
        assert!(corner(1)[0] < corner(2)[0]);
        for (number, one) in after.boxes.iter().enumerate() {
            for axis in 0..2 {
                assert!(one.corner[axis] >= 0.0 && one.corner[axis] + one.size[axis] <= 1.0);
            }
            for other in &after.boxes[..number] {
                let is_apart = |axis: usize| {
                    (one.corner[axis] - other.corner[axis]).abs() > 0.99 * one.size[axis]
                };
                assert!(is_apart(0) || is_apart(1), "{one:?} {other:?}");
            }
        }
    }
}
