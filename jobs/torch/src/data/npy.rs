//! NumPy `.npy` arrays (format versions 1 to 3) in C order.

use evoring_runtime::KernelError;
use npyz::{DType, NpyHeader, Order, WriteOptions, WriterBuilder};

/// Maximum length of an `.npy` header. NumPy writes about 120 bytes for an array of numbers.
const MAX_HEADER_BYTES: usize = 256;
/// Maximum number of digits in a shape, which keeps the product of its sizes within 64 bits.
const MAX_SHAPE_DIGITS: usize = 19;

/// Element type of an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Unsigned integer of this many bytes.
    Unsigned(usize),
    /// Signed integer of this many bytes.
    Signed(usize),
    /// 32-bit float.
    Float,
}

/// A parsed NumPy array that borrows its data from the file's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Array<'a> {
    /// Element type, little-endian.
    pub kind: Kind,
    /// Size of each dimension.
    pub shape: Vec<u64>,
    /// Raw element bytes.
    pub data: &'a [u8],
    /// Byte offset of the array's data in the `.npy` file.
    pub start: u64,
}

impl Kind {
    /// Parses a NumPy `descr` string. Returns `None` for unsupported dtypes.
    fn from_descr(description: &str) -> Option<Self> {
        Some(match description {
            "|u1" => Self::Unsigned(1),
            "<u2" => Self::Unsigned(2),
            "<u4" => Self::Unsigned(4),
            "<u8" => Self::Unsigned(8),
            "|i1" => Self::Signed(1),
            "<i2" => Self::Signed(2),
            "<i4" => Self::Signed(4),
            "<i8" => Self::Signed(8),
            "<f4" => Self::Float,
            _ => return None,
        })
    }

    /// Returns the size of one element in bytes.
    pub fn bytes(self) -> usize {
        match self {
            Self::Unsigned(bytes) | Self::Signed(bytes) => bytes,
            Self::Float => 4,
        }
    }
}

/// Serializes an `f32` array in `.npy` format.
///
/// # Errors
/// Returns an error if the number of values does not match `shape`.
pub fn write_floats(shape: &[u32], values: &[f32]) -> Result<Vec<u8>, KernelError> {
    let shape: Vec<u64> = shape.iter().copied().map(u64::from).collect();
    let mut bytes = Vec::new();
    let options = WriteOptions::<f32>::new().default_dtype().shape(&shape);
    let written = options
        .writer(&mut bytes)
        .begin_nd()
        .and_then(|mut writer| {
            writer.extend(values.iter().copied())?;
            writer.finish()
        });
    written.map_err(|error| {
        KernelError::InvalidArgument(format!("cannot write a NumPy array: {error}"))
    })?;
    Ok(bytes)
}

impl<'a> Array<'a> {
    /// Parses an `.npy` file. On failure, returns the byte offset and a message.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, (u64, String)> {
        let error = |offset: usize, message: &str| Err((offset as u64, message.to_owned()));
        check_header(bytes).map_err(|message| (0, message.to_owned()))?;
        let mut data = bytes;
        let header = NpyHeader::from_reader(&mut data).map_err(|e| (0, e.to_string()))?;
        let start = bytes.len() - data.len();
        if header.order() != Order::C {
            return error(
                0,
                "in Fortran order, expected C order (numpy.ascontiguousarray)",
            );
        }
        let description = match header.dtype() {
            DType::Plain(plain) => plain.to_string(),
            other => other.descr(),
        };
        let Some(kind) = Kind::from_descr(&description) else {
            let message =
                format!("type {description}, expected integers or float32, little-endian");
            return error(0, &message);
        };
        let shape = header.shape().to_vec();
        let expected = shape.iter().fold(kind.bytes() as u64, |product, size| {
            product.saturating_mul(*size)
        });
        if data.len() as u64 != expected {
            return error(
                start,
                &format!(
                    "{} bytes of data, expected {expected} for shape {shape:?}",
                    data.len()
                ),
            );
        }
        Ok(Self {
            kind,
            shape,
            data,
            start: start as u64,
        })
    }

    /// Returns the elements as `i64`, saturating; `None` for floats.
    pub fn integers(&self) -> Option<Vec<i64>> {
        let numbers = self.data.chunks_exact(self.kind.bytes());
        let number = |bytes: &[u8]| {
            let mut wide = [0u8; 8];
            wide[..bytes.len()].copy_from_slice(bytes);
            let unsigned = u64::from_le_bytes(wide);
            match self.kind {
                Kind::Unsigned(_) => Some(i64::try_from(unsigned).unwrap_or(i64::MAX)),
                Kind::Signed(bytes) => {
                    let unused = 64 - 8 * bytes as u32;
                    Some(((unsigned << unused) as i64) >> unused)
                }
                Kind::Float => None,
            }
        };
        numbers.map(number).collect()
    }
}

/// Rejects headers that are unsafe to pass to `npyz`, which allocates the declared header length, takes
/// exponential time on nested brackets, and multiplies the sizes without checking for overflow.
fn check_header(bytes: &[u8]) -> Result<(), &'static str> {
    let (length, rest) = match bytes.strip_prefix(b"\x93NUMPY") {
        Some([1, _, a, b, rest @ ..]) => (u32::from_le_bytes([*a, *b, 0, 0]), rest),
        Some([_, _, a, b, c, d, rest @ ..]) => (u32::from_le_bytes([*a, *b, *c, *d]), rest),
        _ => return Err("not a NumPy array (expected magic number \\x93NUMPY)"),
    };
    let header = rest
        .get(..length as usize)
        .ok_or("the header is truncated")?;
    let brackets = header.iter().filter(|byte| b"([{".contains(byte));
    let shape = header.iter().skip_while(|byte| **byte != b'(').skip(1);
    let shape = shape
        .take_while(|byte| **byte != b')')
        .filter(|byte| !b", ".contains(byte));
    let is_plain = header.len() <= MAX_HEADER_BYTES
        && header.is_ascii()
        && !header.contains(&b'\\')
        && brackets.eq(b"{(")
        && shape.clone().all(u8::is_ascii_digit)
        && shape.count() <= MAX_SHAPE_DIGITS;
    is_plain
        .then_some(())
        .ok_or("expected the header of a plain array of numbers, as numpy.save writes it")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::tests::npy;

    #[test]
    fn written_arrays_are_read_back() {
        let bytes = write_floats(&[1, 2], &[0.5, 2.0]).unwrap();
        let array = Array::parse(&bytes).unwrap();
        assert_eq!((array.kind, array.shape), (Kind::Float, vec![1, 2]));
        assert_eq!(crate::nn::weights::floats(array.data), [0.5, 2.0]);
    }

    #[test]
    fn hostile_headers_are_rejected() {
        let nested = "(".repeat(60);
        let long = " ".repeat(MAX_HEADER_BYTES);
        for shape in [
            "4294967296, 4294967296",
            "0xffffffff, 0xffffffff, 9",
            &nested,
            &long,
        ] {
            let (_, message) = Array::parse(&npy("|u1", shape, &[])).unwrap_err();
            assert!(message.contains("a plain array"), "{message}");
        }
        assert!(Array::parse(b"\x93NUMPY\x02\0\xff\xff\xff\xff{}").is_err());
    }
}
