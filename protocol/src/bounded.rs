//! Serde helpers that enforce length limits during deserialization.
//!
//! They cover sequences that need far more memory than their encoded size, and byte buffers, which
//! are (de)serialized in bulk instead of element by element. Both forms of a byte buffer have the
//! same `postcard` encoding.

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

struct AtMost<T, const MOST: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MOST: usize> Visitor<'de> for AtMost<T, MOST> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MOST} elements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let mut taken = Vec::new();
        while let Some(element) = elements.next_element()? {
            if taken.len() == MOST {
                let message = format!("sequence has more than {MOST} elements");
                return Err(A::Error::custom(message));
            }
            taken.push(element);
        }
        Ok(taken)
    }
}

/// Deserializes a sequence of at most `MOST` elements. Use with `deserialize_with`.
pub(crate) fn at_most<'de, D, T, const MOST: usize>(from: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    from.deserialize_seq(AtMost::<T, MOST>(PhantomData))
}

/// A list element that holds its own list, whose length counts toward a decoding limit.
pub(crate) trait Nested {
    /// Returns the number of nested elements.
    fn nested_len(&self) -> usize;
}

struct AtMostNested<T, const MOST: usize, const HELD: usize>(PhantomData<T>);

impl<'de, T, const MOST: usize, const HELD: usize> Visitor<'de> for AtMostNested<T, MOST, HELD>
where
    T: Deserialize<'de> + Nested,
{
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "at most {MOST} elements with at most {HELD} nested elements"
        )
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let (mut taken, mut held) = (Vec::new(), 0);
        while let Some(element) = elements.next_element::<T>()? {
            held += element.nested_len();
            if taken.len() == MOST || held > HELD {
                let message = format!("more than {MOST} elements or {HELD} nested elements");
                return Err(A::Error::custom(message));
            }
            taken.push(element);
        }
        Ok(taken)
    }
}

/// Deserializes a sequence of at most `MOST` elements with at most `HELD` nested elements in total.
/// Use with `deserialize_with`.
pub(crate) fn at_most_held<'de, D, T, const MOST: usize, const HELD: usize>(
    from: D,
) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Nested,
{
    from.deserialize_seq(AtMostNested::<T, MOST, HELD>(PhantomData))
}

/// A deserialized byte buffer of at most `MOST` bytes.
struct BoundedBytes<const MOST: usize>(Vec<u8>);

struct BoundedBytesVisitor<const MOST: usize>;

impl<const MOST: usize> BoundedBytesVisitor<MOST> {
    fn checked<E: Error>(bytes: usize) -> Result<(), E> {
        if bytes <= MOST {
            return Ok(());
        }
        Err(E::custom(format!(
            "{bytes} bytes, at most {MOST} are allowed"
        )))
    }
}

impl<'de, const MOST: usize> Visitor<'de> for BoundedBytesVisitor<MOST> {
    type Value = BoundedBytes<MOST>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MOST} bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
        Self::checked(bytes.len())?;
        Ok(BoundedBytes(bytes.to_vec()))
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Self::Value, E> {
        Self::checked(bytes.len())?;
        Ok(BoundedBytes(bytes))
    }

    /// Accepts a sequence of integers, for formats without a native byte string type.
    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<Self::Value, A::Error> {
        AtMost::<u8, MOST>(PhantomData)
            .visit_seq(elements)
            .map(BoundedBytes)
    }
}

impl<'de, const MOST: usize> Deserialize<'de> for BoundedBytes<MOST> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_byte_buf(BoundedBytesVisitor)
    }
}

/// A byte slice that is serialized as one byte string.
struct ByteSlice<'a>(&'a [u8]);

impl Serialize for ByteSlice<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.0)
    }
}

/// Serde helpers for `Vec<u8>` fields.
pub mod bytes {
    use super::{BoundedBytes, Deserialize, Deserializer, Serializer};

    /// Serializes `bytes` as one byte string.
    ///
    /// # Errors
    /// Returns an error if the serializer fails.
    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    /// Deserializes a byte string of at most `MOST` bytes.
    ///
    /// # Errors
    /// Returns an error if the input is malformed or exceeds the limit.
    pub fn at_most<'de, D, const MOST: usize>(from: D) -> Result<Vec<u8>, D::Error>
    where
        D: Deserializer<'de>,
    {
        BoundedBytes::<MOST>::deserialize(from).map(|taken| taken.0)
    }
}

/// Serde helpers for `Vec<Vec<u8>>` fields.
pub mod pieces {
    use super::{AtMost, BoundedBytes, ByteSlice, Deserializer, PhantomData, Serializer};

    /// Serializes `pieces` as a sequence of byte strings.
    ///
    /// # Errors
    /// Returns an error if the serializer fails.
    pub fn serialize<S: Serializer>(pieces: &[Vec<u8>], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(pieces.iter().map(|piece| ByteSlice(piece)))
    }

    /// Deserializes at most `MOST` byte strings of at most `BYTES` bytes each.
    ///
    /// # Errors
    /// Returns an error if the input is malformed or exceeds a limit.
    pub fn at_most<'de, D, const MOST: usize, const BYTES: usize>(
        from: D,
    ) -> Result<Vec<Vec<u8>>, D::Error>
    where
        D: Deserializer<'de>,
    {
        let pieces = from.deserialize_seq(AtMost::<BoundedBytes<BYTES>, MOST>(PhantomData))?;
        Ok(pieces.into_iter().map(|piece| piece.0).collect())
    }
}

/// Serde helpers for `Result<Vec<u8>, E>` fields.
pub mod result_bytes {
    use super::{BoundedBytes, ByteSlice, Deserialize, Deserializer, Serialize, Serializer};

    /// Serializes `result`, with the `Ok` value as one byte string.
    ///
    /// # Errors
    /// Returns an error if the serializer fails.
    pub fn serialize<S: Serializer, E: Serialize>(
        result: &Result<Vec<u8>, E>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        result.as_ref().map(|bytes| ByteSlice(bytes)).serialize(to)
    }

    /// Deserializes a result whose `Ok` value has at most `MOST` bytes.
    ///
    /// # Errors
    /// Returns an error if the input is malformed or exceeds the limit.
    pub fn at_most<'de, D, E, const MOST: usize>(from: D) -> Result<Result<Vec<u8>, E>, D::Error>
    where
        D: Deserializer<'de>,
        E: Deserialize<'de>,
    {
        let result = Result::<BoundedBytes<MOST>, E>::deserialize(from)?;
        Ok(result.map(|taken| taken.0))
    }
}

/// Serde helpers for `BTreeMap<K, Vec<u8>>` fields.
pub mod map_to_bytes {
    use super::{
        BTreeMap, BoundedBytes, ByteSlice, Deserialize, Deserializer, Serialize, Serializer,
    };

    /// Serializes `map`, with each value as one byte string.
    ///
    /// # Errors
    /// Returns an error if the serializer fails.
    pub fn serialize<S: Serializer, K: Serialize>(
        map: &BTreeMap<K, Vec<u8>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_map(map.iter().map(|(key, bytes)| (key, ByteSlice(bytes))))
    }

    /// Deserializes a map whose values have at most `MOST` bytes each.
    ///
    /// # Errors
    /// Returns an error if the input is malformed or a value exceeds the limit.
    pub fn at_most<'de, D, K, const MOST: usize>(from: D) -> Result<BTreeMap<K, Vec<u8>>, D::Error>
    where
        D: Deserializer<'de>,
        K: Deserialize<'de> + Ord,
    {
        let map = BTreeMap::<K, BoundedBytes<MOST>>::deserialize(from)?;
        Ok(map.into_iter().map(|(key, taken)| (key, taken.0)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct OneByOne {
        bytes: Vec<u8>,
        pieces: Vec<Vec<u8>>,
        good: Result<Vec<u8>, String>,
        bad: Result<Vec<u8>, String>,
        map: BTreeMap<u8, Vec<u8>>,
    }

    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Whole {
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, 300>")]
        bytes: Vec<u8>,
        #[serde(serialize_with = "pieces::serialize")]
        #[serde(deserialize_with = "pieces::at_most::<_, 3, 300>")]
        pieces: Vec<Vec<u8>>,
        #[serde(serialize_with = "result_bytes::serialize")]
        #[serde(deserialize_with = "result_bytes::at_most::<_, _, 300>")]
        good: Result<Vec<u8>, String>,
        #[serde(serialize_with = "result_bytes::serialize")]
        #[serde(deserialize_with = "result_bytes::at_most::<_, _, 300>")]
        bad: Result<Vec<u8>, String>,
        #[serde(serialize_with = "map_to_bytes::serialize")]
        #[serde(deserialize_with = "map_to_bytes::at_most::<_, _, 300>")]
        map: BTreeMap<u8, Vec<u8>>,
    }

    fn both(bytes: usize, pieces: usize) -> (OneByOne, Whole) {
        let some = vec![200; bytes];
        let pieces = vec![some.clone(); pieces];
        let whole = Whole {
            bytes: some.clone(),
            pieces: pieces.clone(),
            good: Ok(some.clone()),
            bad: Err("no".into()),
            map: BTreeMap::from([(1, some.clone()), (2, Vec::new())]),
        };
        let one_by_one = OneByOne {
            bytes: some.clone(),
            pieces,
            good: Ok(some.clone()),
            bad: Err("no".into()),
            map: BTreeMap::from([(1, some), (2, Vec::new())]),
        };
        (one_by_one, whole)
    }

    /// Bulk serialization has the same wire format as element-wise serialization, and
    /// deserialization succeeds up to the limits and fails beyond them.
    #[test]
    fn bulk_bytes_keep_wire_format() {
        for (bytes, pieces, fits) in [(0, 0, true), (300, 3, true), (301, 3, false), (5, 4, false)]
        {
            let (one_by_one, whole) = both(bytes, pieces);
            let encoded = postcard::to_stdvec(&one_by_one).unwrap();
            assert_eq!(postcard::to_stdvec(&whole).unwrap(), encoded);
            let read = postcard::from_bytes::<Whole>(&encoded).ok();
            assert_eq!(
                read,
                fits.then_some(whole),
                "{bytes} bytes, {pieces} pieces"
            );
        }
    }
}
