//! Seeded synthetic re-identification datasets.
//!
//! An identity has a skin tone, a patterned shirt, trousers, an optional bag and a build. A camera
//! has a color cast, brightness, blur, background and framing. Images are 32 × 16 RGB.

use super::dataset::Person;
use evoring_jobs::kinds::reid::SyntheticDomain;
use evoring_jobs::random::{Purpose, Stream};
use std::f64::consts::TAU;

/// Height and width of a synthetic image.
pub const SIZE: [usize; 2] = [32, 16];
/// Number of synthetic persons in each of the training and test splits.
const NUM_IDENTITIES: usize = 40;
/// Number of images per identity and camera.
const IMAGES_PER_CAMERA: usize = 4;
/// Number of classes in the synthetic dataset of colored stripe patterns.
const NUM_PATTERNS: usize = 64;
const IMAGES_PER_PATTERN: usize = 24;

type Color = [f64; 3];
/// RGB pixels in row-major order.
type Canvas = Vec<Color>;

/// A synthetic image with its identity.
pub struct SyntheticImage {
    /// Identity and camera.
    pub person: Person,
    /// Channels-first pixels, `[3, height, width]`, from 0 to 255.
    pub pixels: Vec<u8>,
}

/// Clothing and camera parameters that distinguish the synthetic source and target datasets.
struct DomainStyle {
    /// Hue offset of the clothing palette, as a fraction of the color wheel.
    hue: f64,
    /// Minimum and maximum saturation of clothing.
    saturation: [f64; 2],
    cameras: usize,
    /// Strength of the synthetic cameras' color casts, as a log gain per channel.
    cast: f64,
    cast_hue: f64,
    /// Spread of brightness between the synthetic cameras, as a log gain.
    gain: f64,
    /// Maximum weight of a neighboring pixel in the cameras' blur.
    blur: f64,
    /// Variation of the background brightness between cameras.
    background_spread: f64,
}

impl DomainStyle {
    fn of(world: SyntheticDomain) -> Self {
        match world {
            SyntheticDomain::Target => Self {
                hue: 0.0,
                saturation: [0.45, 0.9],
                cameras: 4,
                cast: 0.15,
                cast_hue: 0.0,
                gain: 0.11,
                blur: 0.22,
                background_spread: 0.06,
            },
            SyntheticDomain::Source => Self {
                hue: 0.06,
                saturation: [0.3, 0.7],
                cameras: 3,
                cast: 0.05,
                cast_hue: 0.5,
                gain: 0.05,
                blur: 0.10,
                background_spread: 0.05,
            },
        }
    }
}

/// Clothing, skin color and build of a synthetic person.
struct Outfit {
    head: Color,
    shirt: Color,
    pattern_color: Color,
    pattern: u64,
    trousers: Color,
    bag: Option<Color>,
    half_width: i64,
    height: i64,
}

struct Camera {
    gain: Color,
    blur: f64,
    background: Color,
    texture: f64,
    period: f64,
    slope: f64,
    shift: [i64; 2],
}

/// Converts an HSV color to RGB. All components are in `[0, 1]`.
fn hsv_to_rgb(hue: f64, saturation: f64, value: f64) -> Color {
    let hue = 6.0 * (hue - hue.floor());
    [5.0, 3.0, 1.0].map(|offset| {
        let place = (offset + hue) % 6.0;
        value - value * saturation * place.min(4.0 - place).clamp(0.0, 1.0)
    })
}

/// Generates the training or test images of the synthetic source or target person dataset.
pub fn generate_split(world: SyntheticDomain, seed: u64, is_training: bool) -> Vec<SyntheticImage> {
    let look = DomainStyle::of(world);
    let world = world as u64;
    let (outfits, cameras) = (outfits(&look, world, seed), cameras(&look, world, seed));
    let first = if is_training { 0 } else { NUM_IDENTITIES };
    let mut drawn = Vec::new();
    for (number, outfit) in outfits[first..first + NUM_IDENTITIES].iter().enumerate() {
        for (place, camera) in cameras.iter().enumerate() {
            for _ in 0..IMAGES_PER_CAMERA {
                let picture = (first * cameras.len() * IMAGES_PER_CAMERA + drawn.len()) as u64;
                let mut stream = Stream::new(seed, Purpose::ReidImage, world, picture);
                drawn.push(SyntheticImage {
                    person: Person {
                        // ID 0 marks distractors in Market-1501.
                        id: (first + number) as i32 + 1,
                        camera: place as u32 + 1,
                    },
                    pixels: pixels(&render_person(&mut stream, outfit, camera)),
                });
            }
        }
    }
    drawn
}

/// Generates a unique outfit for each identity. Palettes are small, so different identities share
/// individual colors.
fn outfits(look: &DomainStyle, world: u64, seed: u64) -> Vec<Outfit> {
    let mut outfits: Vec<u64> = (0..5 * 4 * 4).collect();
    Stream::new(seed, Purpose::Identity, world, u64::MAX).shuffle(&mut outfits);
    let outfit = |(number, outfit): (u64, u64)| {
        let (shirt, pattern, trousers) = (outfit % 5, outfit / 5 % 4, outfit / 20);
        let mut stream = Stream::new(seed, Purpose::Identity, world, number);
        let stream = &mut stream;
        let [low, high] = look.saturation;
        Outfit {
            head: hsv_to_rgb(0.07, stream.between(0.2, 0.6), stream.between(0.35, 0.9)),
            shirt: hsv_to_rgb(
                look.hue + shirt as f64 / 5.0,
                stream.between(low, high),
                stream.between(0.5, 0.9),
            ),
            pattern_color: hsv_to_rgb(
                look.hue + stream.below(5) as f64 / 5.0,
                stream.between(0.0, high),
                stream.between(0.2, 0.95),
            ),
            pattern,
            trousers: hsv_to_rgb(
                look.hue + trousers as f64 / 4.0,
                stream.between(0.0, 0.6),
                stream.between(0.15, 0.7),
            ),
            bag: (stream.uniform() < 0.4).then(|| hsv_to_rgb(stream.uniform(), 0.8, 0.6)),
            half_width: 3 + stream.below(3) as i64,
            height: stream.below(3) as i64,
        }
    };
    (0..).zip(outfits).map(outfit).collect()
}

/// Generates the cameras of a domain. Color casts and backgrounds are evenly spaced so that
/// difficulty varies little between seeds.
fn cameras(look: &DomainStyle, world: u64, seed: u64) -> Vec<Camera> {
    let mut common = Stream::new(seed, Purpose::Camera, world, u64::MAX);
    let turn = look.cast_hue + common.between(0.0, 1.0 / look.cameras as f64);
    let mut spread = || {
        let last = (look.cameras - 1) as f64;
        let mut values: Vec<f64> = (0..look.cameras)
            .map(|place| 2.0 * place as f64 / last - 1.0)
            .collect();
        common.shuffle(&mut values);
        values
    };
    let [gains, blurs, backgrounds] = [spread(), spread(), spread()];
    let camera = |place: usize| {
        let mut stream = Stream::new(seed, Purpose::Camera, world, place as u64);
        let angle = TAU * (turn + place as f64 / look.cameras as f64);
        let gain = [0.0, 1.0, 2.0].map(|channel| {
            let cast = look.cast * libm::cos(angle - TAU * channel / 3.0);
            libm::exp(cast + look.gain * gains[place])
        });
        Camera {
            gain,
            blur: look.blur * (blurs[place] + 1.0) / 2.0,
            background: hsv_to_rgb(
                stream.uniform(),
                0.1,
                0.5 + look.background_spread * backgrounds[place],
            ),
            texture: look.background_spread * stream.between(0.2, 0.4),
            period: 3.0 + stream.below(5) as f64,
            slope: stream.below(3) as f64,
            shift: [(); 2].map(|()| stream.below(3) as i64 - 1),
        }
    };
    (0..look.cameras).map(camera).collect()
}

fn render_person(stream: &mut Stream, person: &Outfit, camera: &Camera) -> Canvas {
    let [height, width] = SIZE;
    let [down, right] = camera.shift.map(|shift| shift + stream.below(3) as i64 - 1);
    let (top, middle) = (down + 3 - person.height, right + 8);
    let (hip, feet) = (15 + person.height, 25 + 2 * person.height);
    let half = person.half_width as f64;
    let stride = stream.below(2) as f64;
    let facing = if stream.uniform() < 0.5 { 1 } else { -1 };
    let mut canvas = Vec::with_capacity(height * width);
    for row in 0..height as i64 {
        for column in 0..width as i64 {
            let place = (row as f64 + camera.slope * column as f64) / camera.period;
            let wave = camera.texture * libm::sin(TAU * place);
            let mut pixel = camera.background.map(|value| value + wave);
            let (row, side) = (row - top, column - middle);
            let across = (side as f64 + 0.5).abs();
            if (hip..feet).contains(&row) && across < half && across > stride - 0.4 {
                pixel = person.trousers;
            }
            if (5..hip).contains(&row) && across < half + 1.0 {
                let is_second = match person.pattern {
                    0 => false,
                    1 => row.rem_euclid(4) < 2,
                    2 => side.rem_euclid(4) < 2,
                    _ => row >= 10,
                };
                pixel = if is_second {
                    person.pattern_color
                } else {
                    person.shirt
                };
            }
            if (0..5).contains(&row) && across < 2.0 {
                pixel = person.head;
            }
            let beside = facing * side;
            if let Some(bag) = person.bag
                && (9..14).contains(&row)
                && (person.half_width - 1..person.half_width + 2).contains(&beside)
            {
                pixel = bag;
            }
            canvas.push(pixel);
        }
    }
    let light = libm::exp(0.08 * stream.normal());
    for pixel in &mut canvas {
        for (value, gain) in pixel.iter_mut().zip(camera.gain) {
            *value *= gain * light;
        }
    }
    let canvas = blur(&blur(&canvas, camera.blur, [1, 0]), camera.blur, [0, 1]);
    with_noise(canvas, stream)
}

/// Blurs along one axis, giving each neighbor weight `share`. Borders wrap.
fn blur(canvas: &Canvas, share: f64, [down, right]: [usize; 2]) -> Canvas {
    let [height, width] = SIZE;
    let at = |row: usize, column: usize| canvas[row % height * width + column % width];
    let mut blurred = Vec::with_capacity(canvas.len());
    for row in 0..height {
        for column in 0..width {
            let next = at(row + down, column + right);
            let last = at(row + height - down, column + width - right);
            let here = at(row, column);
            blurred.push([0, 1, 2].map(|channel| {
                (1.0 - 2.0 * share) * here[channel] + share * (next[channel] + last[channel])
            }));
        }
    }
    blurred
}

fn with_noise(mut canvas: Canvas, stream: &mut Stream) -> Canvas {
    for value in canvas.iter_mut().flatten() {
        *value += 0.03 * stream.normal();
    }
    canvas
}

/// Converts row-major RGB pixels in `[0, 1]` to channels-first bytes.
fn pixels(canvas: &Canvas) -> Vec<u8> {
    let byte = |value: f64| (255.0 * value.clamp(0.0, 1.0)).round() as u8;
    let channel = |channel: usize| canvas.iter().map(move |pixel| byte(pixel[channel]));
    (0..3).flat_map(channel).collect()
}

/// Generates the pattern dataset. Each class has two-color stripes above a solid third color;
/// lighting varies per image.
pub fn patterns(seed: u64) -> Vec<SyntheticImage> {
    let [height, width] = SIZE;
    let mut drawn = Vec::new();
    for label in 0..NUM_PATTERNS {
        let mut stream = Stream::new(seed, Purpose::ReidImage, u64::MAX, label as u64);
        let stream = &mut stream;
        let colours = [(); 3].map(|()| [(); 3].map(|()| stream.between(0.1, 0.9)));
        let (kind, period) = (stream.below(3), 3 + stream.below(6));
        for _ in 0..IMAGES_PER_PATTERN {
            let (phase, cut) = (stream.below(period), 10 + stream.below(12) as usize);
            let light = [(); 3].map(|()| libm::exp(0.15 * stream.normal()));
            let mut canvas = Vec::with_capacity(height * width);
            for row in 0..height {
                for column in 0..width {
                    let along = [row, column, row + column][kind as usize] as u64 + phase;
                    let stripe = usize::from(2 * (along % period) >= period);
                    let pixel = if row < cut {
                        colours[stripe]
                    } else {
                        colours[2]
                    };
                    canvas.push([0, 1, 2].map(|channel| pixel[channel] * light[channel]));
                }
            }
            drawn.push(SyntheticImage {
                person: Person {
                    id: label as i32 + 1,
                    camera: 1,
                },
                pixels: pixels(&with_noise(canvas, stream)),
            });
        }
    }
    drawn
}
