//! SIMD micro-kernel that computes a few filters for 16 images at once.
//!
//! Each SIMD lane holds a different image, so an image's result never depends on the other images
//! in its block. Each output is a single chain of fused multiply-adds in input order. Results are
//! therefore bitwise identical on every instruction set, and whether a pruned input is skipped or
//! multiplied by zero.
#![expect(
    unsafe_code,
    reason = "functions compiled for AVX2 may only be called after runtime feature detection"
)]

/// Number of images per block, one per SIMD lane.
pub const LANES: usize = 16;
/// Number of filters accumulated in registers at once. 6 × 16 values occupy 12 of AVX2's 16 vector
/// registers, leaving the rest for inputs.
pub const ROWS: usize = 6;

/// One activation value for each of the 16 images of a block.
#[derive(Debug, Clone, Copy, PartialEq)]
#[repr(C, align(64))]
pub struct Lanes(pub [f32; LANES]);

impl Lanes {
    /// Zero in every lane.
    pub const ZERO: Self = Self([0.0; LANES]);
}

/// Geometry of a convolution's sliding windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Windows {
    /// Output height.
    pub height: usize,
    /// Output width.
    pub width: usize,
    /// Row stride of the input, in elements.
    pub stride: usize,
}

/// Computes `start + Σ weight · input[window + offset]` for each window and each of [`ROWS`]
/// filters, summing in the order of `offsets`. Writes the results to
/// `sums[row · windows + window]`.
///
/// # Panics
/// Panics if an offset is out of bounds for `input` or `sums` is too short.
pub fn accumulate(
    input: &[Lanes],
    windows: Windows,
    offsets: &[u32],
    weights: &[[f32; ROWS]],
    start: &[f32; ROWS],
    sums: &mut [Lanes],
) {
    #[cfg(target_arch = "x86_64")]
    if std::is_x86_feature_detected!("avx2") && std::is_x86_feature_detected!("fma") {
        // SAFETY: AVX2 and FMA, which the function requires, were detected above.
        unsafe { accumulate_avx2(input, windows, offsets, weights, start, sums) };
        return;
    }
    accumulate_with(input, windows, offsets, weights, start, sums);
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn accumulate_avx2(
    input: &[Lanes],
    windows: Windows,
    offsets: &[u32],
    weights: &[[f32; ROWS]],
    start: &[f32; ROWS],
    sums: &mut [Lanes],
) {
    accumulate_with(input, windows, offsets, weights, start, sums);
}

#[inline(always)]
fn accumulate_with(
    input: &[Lanes],
    windows: Windows,
    offsets: &[u32],
    weights: &[[f32; ROWS]],
    start: &[f32; ROWS],
    sums: &mut [Lanes],
) {
    let count = windows.height * windows.width;
    for y in 0..windows.height {
        for x in 0..windows.width {
            let at = &input[y * windows.stride + x..];
            let mut rows = start.map(|start| [start; LANES]);
            for (weight, offset) in weights.iter().zip(offsets) {
                let value = &at[*offset as usize].0;
                for (row, weight) in rows.iter_mut().zip(weight) {
                    for (sum, value) in row.iter_mut().zip(value) {
                        *sum = weight.mul_add(*value, *sum);
                    }
                }
            }
            for (row, sum) in rows.into_iter().enumerate() {
                sums[row * count + y * windows.width + x] = Lanes(sum);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The convolution micro-kernel's AVX2 and portable paths match scalar fused multiply-adds
    /// bitwise.
    #[test]
    fn instruction_sets_are_bitwise_identical() {
        let mut stream =
            evoring_jobs::random::Stream::new(1, evoring_jobs::random::Purpose::Order, 0, 0);
        let mut draw = || (stream.uniform() - 0.5) as f32;
        let windows = Windows {
            height: 2,
            width: 3,
            stride: 5,
        };
        let offsets: Vec<u32> = (0..40).map(|k| k * 3 % 17).collect();
        let input: Vec<Lanes> = (0..25)
            .map(|_| Lanes(std::array::from_fn(|_| draw())))
            .collect();
        let weights: Vec<[f32; ROWS]> = (0..40).map(|_| std::array::from_fn(|_| draw())).collect();
        let start: [f32; ROWS] = std::array::from_fn(|_| draw());
        let mut fast = vec![Lanes::ZERO; ROWS * 6];
        accumulate(&input, windows, &offsets, &weights, &start, &mut fast);
        let mut plain = vec![Lanes::ZERO; ROWS * 6];
        accumulate_with(&input, windows, &offsets, &weights, &start, &mut plain);
        assert_eq!(fast, plain);
        for (window, (y, x)) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)]
            .into_iter()
            .enumerate()
        {
            for row in 0..ROWS {
                for lane in 0..LANES {
                    let mut sum = start[row];
                    for (weight, offset) in weights.iter().zip(&offsets) {
                        sum = weight[row].mul_add(input[y * 5 + x + *offset as usize].0[lane], sum);
                    }
                    assert_eq!(fast[row * 6 + window].0[lane].to_bits(), sum.to_bits());
                }
            }
        }
    }
}
