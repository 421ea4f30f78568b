//! Reader for IDX files (the MNIST format), uncompressed or gzipped.
//!
//! A file holds a big-endian `u32` magic number (0x0803 for images, 0x0801 for labels), one
//! big-endian `u32` per dimension, and the data bytes. Sizes are validated against the network's
//! input shape and the memory limits before allocating.

use super::{Images, Pixels, Split, check_size, find_invalid_label};
use evoring_jobs::data::{DataSpec, downsampling_factor};
use evoring_runtime::KernelError;
use flate2::read::MultiGzDecoder;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

/// Returns the paths of a split's image and label files,
/// `{train,t10k}-{images-idx3,labels-idx1}-ubyte[.gz]`.
pub fn files(folder: &Path, side: Split) -> Result<[PathBuf; 2], KernelError> {
    let name = match side {
        Split::Train => "train",
        Split::Test => "t10k",
    };
    Ok([
        find(folder, &format!("{name}-images-idx3-ubyte"))?,
        find(folder, &format!("{name}-labels-idx1-ubyte"))?,
    ])
}

/// Reads a split's image and label files.
pub fn load(folder: &Path, spec: &DataSpec, side: Split) -> Result<Images, KernelError> {
    let [images, labels] = files(folder, side)?;
    let (mut images, mut labels) = (IdxReader::open(images)?, IdxReader::open(labels)?);
    let [count, height, width] = images.header(3)?[..] else {
        return Err(images.corrupt(0, "no dimensions"));
    };
    let Some(factor) = downsampling_factor([1, height, width], spec.shape) else {
        let [channels, rows, columns] = spec.shape;
        let message = format!(
            "images of 1 × {height} × {width}, expected {channels} × {rows} × {columns} (network.input_size) or an integer multiple of that height and width"
        );
        return Err(images.corrupt(8, message));
    };
    let stored = u64::from(factor).saturating_mul(factor.into());
    check_size(&images.path, 4, spec, count.into(), stored)?;
    if let [labelled] = labels.header(1)?[..]
        && labelled != count
    {
        return Err(labels.corrupt(
            4,
            format!("{labelled} labels, expected {count} (one per image)"),
        ));
    }
    let pixels = images.read_data(u64::from(count) * u64::from(height) * u64::from(width))?;
    let (start, numbers) = (labels.offset, labels.read_data(count.into())?);
    let wide = numbers.iter().map(|label| i64::from(*label));
    if let Some((index, message)) = find_invalid_label(wide, spec.num_classes) {
        return Err(labels.corrupt(start + index, message));
    }
    Ok(Images {
        pixels: Pixels::Bytes(downsample(pixels, width as usize, factor as usize)),
        labels: numbers.into_iter().map(u16::from).collect(),
    })
}

/// Downsamples vertically stacked images of width `width` by averaging `factor` × `factor` blocks.
pub fn downsample(pixels: Vec<u8>, width: usize, factor: usize) -> Vec<u8> {
    if factor == 1 {
        return pixels;
    }
    let square = factor * factor;
    let rows = pixels.chunks_exact(width * factor);
    let mean = |rows: &[u8], column: usize| {
        let lines = rows.chunks_exact(width);
        let places = lines.flat_map(|line| &line[column * factor..(column + 1) * factor]);
        let sum: usize = places.map(|pixel| usize::from(*pixel)).sum();
        ((sum + square / 2) / square) as u8
    };
    rows.flat_map(|rows| (0..width / factor).map(move |column| mean(rows, column)))
        .collect()
}

/// Reads the labels of the training or test split from an IDX file.
pub fn labels(folder: &Path, side: Split) -> Result<Vec<i64>, KernelError> {
    let [_, labels] = files(folder, side)?;
    let mut labels = IdxReader::open(labels)?;
    let count = labels.header(1)?.first().copied().unwrap_or_default();
    let numbers = labels.read_data(count.into())?;
    Ok(numbers.into_iter().map(i64::from).collect())
}

fn find(folder: &Path, name: &str) -> Result<PathBuf, KernelError> {
    let candidates = [folder.join(name), folder.join(format!("{name}.gz"))];
    candidates
        .iter()
        .find(|path| path.is_file())
        .cloned()
        .ok_or_else(|| KernelError::Io {
            path: folder.join(name),
            source: std::io::Error::new(
                std::io::ErrorKind::NotFound,
                "file not found, with or without a .gz extension",
            ),
        })
}

/// Streaming IDX reader; offsets count uncompressed bytes.
struct IdxReader {
    path: PathBuf,
    reader: Box<dyn Read>,
    is_compressed: bool,
    offset: u64,
}

impl IdxReader {
    fn open(path: PathBuf) -> Result<Self, KernelError> {
        let file = BufReader::new(File::open(&path).map_err(KernelError::io(&path))?);
        let is_compressed = path.extension().is_some_and(|extension| extension == "gz");
        let reader: Box<dyn Read> = if is_compressed {
            Box::new(MultiGzDecoder::new(file))
        } else {
            Box::new(file)
        };
        Ok(Self {
            path,
            reader,
            is_compressed,
            offset: 0,
        })
    }

    fn corrupt(&self, offset: u64, message: impl std::fmt::Display) -> KernelError {
        let counted = if self.is_compressed {
            " (counted after decompression)"
        } else {
            ""
        };
        KernelError::corrupt(&self.path, offset, format!("{message}{counted}"))
    }

    /// Reads an IDX header, checks the magic number and returns the size of each dimension.
    fn header(&mut self, dimensions: u32) -> Result<Vec<u32>, KernelError> {
        let (magic, expected) = (self.read_u32()?, 0x0800 + dimensions);
        if magic != expected {
            return Err(self.corrupt(
                0,
                format!("magic number {magic:#010x}, expected {expected:#010x}"),
            ));
        }
        (0..dimensions).map(|_| self.read_u32()).collect()
    }

    fn read_u32(&mut self) -> Result<u32, KernelError> {
        let mut bytes = [0u8; 4];
        self.reader
            .read_exact(&mut bytes)
            .map_err(|e| self.corrupt(self.offset, format!("in the header: {e}")))?;
        self.offset += 4;
        Ok(u32::from_be_bytes(bytes))
    }

    /// Reads exactly `bytes` bytes and checks that the file ends there.
    fn read_data(&mut self, bytes: u64) -> Result<Vec<u8>, KernelError> {
        // `take` limits memory to the actual file size, whatever the header claims.
        let mut data = Vec::new();
        let outcome = self.reader.by_ref().take(bytes).read_to_end(&mut data);
        let end = self.offset + data.len() as u64;
        outcome.map_err(|e| self.corrupt(end, format!("cannot be read: {e}")))?;
        if (data.len() as u64) < bytes {
            return Err(self.corrupt(
                end,
                format!(
                    "the file ends after {} of {bytes} bytes of data",
                    data.len()
                ),
            ));
        }
        // Reading past the data also makes the decompressor verify the checksum.
        match self.reader.read(&mut [0u8]) {
            Ok(0) => Ok(data),
            Ok(_) => Err(self.corrupt(end, "more data than the header declares")),
            Err(e) => Err(self.corrupt(end, format!("cannot be read: {e}"))),
        }
    }
}
