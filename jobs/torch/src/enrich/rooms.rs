//! Downstream evaluation of enrichment: a small CNN classifies the room from a rendering of its
//! objects.
//!
//! Images are 16 pixels wide. Each class has a fixed color, size and mean position; positions are
//! jittered per image. Relations are not rendered.

use super::scenes::Scene;
use crate::nn::weights::{DEFAULT_INIT_GAIN, Weights};
use crate::nn::{Module, tensors};
use crate::optim::{Optimizer, learning_rate};
use crate::training::Model;
use evoring_jobs::calls::OptimizerKind;
use evoring_jobs::random::{Purpose, Stream};
use evoring_runtime::KernelError;
use tch::{Kind, Reduction, Tensor};

/// Side length of a rendered image in pixels, and its number of channels.
const SIDE: usize = 16;
const CHANNELS: usize = 4;
/// Standard deviation of an object's position in a rendered scene, in pixels.
const POSITION_STD: f64 = 1.5;
/// Training epochs of the room-type classifier.
const EPOCHS: usize = 12;
const BATCH: usize = 64;
const LEARNING_RATE: f64 = 0.002;

/// Color, position and size with which an object class is drawn in a rendered scene.
struct Appearance {
    color: [f32; CHANNELS],
    /// Mean center and half extent of the object, as `[x, y]` in pixels.
    center: [f64; 2],
    half_extent: [f64; 2],
}

impl Appearance {
    fn new(class: u64) -> Self {
        let mut stream = Stream::new(0, Purpose::Rendering, 0, class);
        Self {
            color: [(); CHANNELS].map(|()| stream.normal() as f32),
            center: [(); 2].map(|()| stream.between(3.0, 13.0)),
            half_extent: [(); 2].map(|()| stream.between(1.0, 2.5)),
        }
    }

    /// Returns how much the drawn object covers each pixel along one axis, from 0 to 1.
    fn cover(&self, axis: usize, shift: f64) -> [f32; SIDE] {
        std::array::from_fn(|pixel| {
            let distance = (self.center[axis] + shift - pixel as f64 - 0.5).abs();
            (1.0 / (1.0 + libm::exp(-3.0 * (self.half_extent[axis] - distance)))) as f32
        })
    }
}

/// A CNN that predicts the room type from a rendered scene.
pub struct RoomClassifier {
    appearances: Vec<Appearance>,
    model: Model,
}

impl RoomClassifier {
    /// Trains a room-type classifier on renderings of scenes with no objects removed.
    ///
    /// # Errors
    /// Returns an error if a libtorch operation fails.
    pub fn new(
        scenes: &[Scene],
        rooms: &[u64],
        [classes, kinds]: [usize; 2],
        seed: u64,
    ) -> Result<Self, KernelError> {
        let conv = |name: &str, inputs: u32, filters: u32| Module::Conv {
            name: name.to_owned(),
            inputs,
            filters,
            kernel: 3,
            stride: 1,
            padding: 1,
            groups: 1,
            has_bias: true,
        };
        let pool = Module::MaxPool {
            size: 2,
            stride: 2,
            padding: 0,
        };
        let modules = vec![
            conv("0", CHANNELS as u32, 24),
            Module::Relu,
            pool.clone(),
            conv("3", 24, 32),
            Module::Relu,
            pool,
            Module::Flatten,
            Module::Dense {
                name: "7".to_owned(),
                inputs: 32 * (SIDE * SIDE / 16) as u32,
                units: kinds as u32,
            },
        ];
        let first = Weights::initial_with_gain(tensors(&modules), seed, DEFAULT_INIT_GAIN);
        let mut recogniser = Self {
            appearances: (0..classes as u64).map(Appearance::new).collect(),
            model: Model::new(modules, &first),
        };
        recogniser.train(scenes, rooms, seed)?;
        Ok(recogniser)
    }

    fn train(&mut self, scenes: &[Scene], rooms: &[u64], seed: u64) -> Result<(), KernelError> {
        let mut stream = Stream::new(seed, Purpose::Rendering, 1, 0);
        let mut order: Vec<usize> = (0..scenes.len()).collect();
        let mut optimizer = Optimizer::new(OptimizerKind::Adam, 0.0, self.model.parameters().len());
        let mut gradients = vec![0f32; self.model.all_reduce_len()];
        let steps = (EPOCHS * scenes.len().div_ceil(BATCH)) as u64;
        let mut step = 0;
        for _ in 0..EPOCHS {
            stream.shuffle(&mut order);
            for batch in order.chunks(BATCH) {
                let objects = batch.iter().map(|scene| scenes[*scene].objects.as_slice());
                let pictures = self.render(objects, &mut stream);
                let labels: Vec<i64> = batch.iter().map(|scene| rooms[*scene] as i64).collect();
                let labels = Tensor::from_slice(&labels);
                let output = self.model.forward(&pictures, Vec::new())?.output;
                let mean = Reduction::Mean;
                let loss = output.cross_entropy_loss(&labels, None::<Tensor>, mean, -100, 0.0);
                self.model.write_gradients(&loss, &[], &mut gradients)?;
                let rate = learning_rate(LEARNING_RATE, 0, step, steps);
                self.model.update(|values, stretches| {
                    optimizer.step(values, &gradients, 1.0, rate, stretches);
                });
                step += 1;
            }
        }
        Ok(())
    }

    /// Renders each list of object classes as an image. Returns `[batch, channels, height, width]`,
    /// `f32`.
    fn render<'a>(&self, scenes: impl Iterator<Item = &'a [u32]>, stream: &mut Stream) -> Tensor {
        let mut pixels = Vec::new();
        for objects in scenes {
            let start = pixels.len();
            pixels.resize(start + CHANNELS * SIDE * SIDE, 0f32);
            let picture = &mut pixels[start..];
            for class in objects {
                let look = &self.appearances[*class as usize];
                let [across, down] =
                    [0, 1].map(|axis| look.cover(axis, POSITION_STD * stream.normal()));
                for (place, value) in picture.iter_mut().enumerate() {
                    let (channel, row) = (place / (SIDE * SIDE), place / SIDE % SIDE);
                    *value += look.color[channel] * down[row] * across[place % SIDE];
                }
            }
        }
        let [channels, side] = [CHANNELS, SIDE].map(|size| size as i64);
        Tensor::from_slice(&pixels).view([-1, channels, side, side])
    }

    /// Returns the room-type accuracy on scenes given as object lists, rendered with jitter from
    /// `seed`.
    ///
    /// # Errors
    /// Returns an error if a libtorch operation fails.
    pub fn accuracy(
        &self,
        scenes: &[Vec<u32>],
        rooms: &[u64],
        seed: u64,
    ) -> Result<f64, KernelError> {
        let mut right = 0.0;
        for (number, (scenes, rooms)) in (0..).zip(scenes.chunks(BATCH).zip(rooms.chunks(BATCH))) {
            let mut stream = Stream::new(seed, Purpose::Rendering, 2, number);
            let pictures = self.render(scenes.iter().map(Vec::as_slice), &mut stream);
            let said = self.model.evaluate(&pictures)?.argmax(1, false);
            let rooms: Vec<i64> = rooms.iter().map(|room| *room as i64).collect();
            let is_right = said.eq_tensor(&Tensor::from_slice(&rooms));
            right += is_right.sum(Kind::Double).double_value(&[]);
        }
        Ok(right / scenes.len().max(1) as f64)
    }
}
