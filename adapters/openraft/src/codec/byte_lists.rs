//! Stores a sequence of `u8`, such as a `Vec<u8>`, as MessagePack's binary type.
//!
//! A list of numbers takes up to two bytes for each. rmp-serde reads a binary value into any type
//! that asks for a sequence, and so do all releases of this crate. But serde buffers a tagged,
//! untagged or flattened value before it knows the type, and then rejects a binary value or takes it
//! for a string. The encoder therefore decodes its output, and compares the role of each binary
//! value on both sides.

use std::fmt;

use serde::{
    Serialize, Serializer,
    de::{self, DeserializeSeed, IntoDeserializer, SeqAccess, Visitor},
    ser::{self, Impossible},
};

/// A shorter sequence saves too little to be worth the extra decoding.
pub(super) const LEN_MIN: usize = 16;

/// What a type has made of a binary value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Sequence,
    Bytes,
}

/// Returns the value if it serializes as a `u8`.
#[inline]
pub(super) fn as_byte(value: &impl Serialize) -> Option<u8> {
    value.serialize(OnlyByte).ok()
}

/// Presents a binary value as a sequence. rmp-serde does the same, but several times slower.
pub(super) fn visit<'de, V: Visitor<'de>>(
    bytes: &[u8],
    visitor: V,
) -> Result<V::Value, de::value::Error> {
    visitor.visit_seq(Elements(bytes.iter()))
}

struct Elements<'a>(std::slice::Iter<'a, u8>);

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = de::value::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.0.next().map(|byte| seed.deserialize(byte.into_deserializer())).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.len())
    }
}

struct OnlyByte;

#[derive(Debug, thiserror::Error)]
#[error("the value is not a byte")]
struct NotAByte;

impl ser::Error for NotAByte {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

type Name = &'static str;
type Never = Impossible<u8, NotAByte>;

/// Implements methods that fail.
macro_rules! reject {
    ($output:ty: $($method:ident $(<$value:ident>)? ($($argument:ty),*)),* $(,)?) => {$(
        #[inline]
        fn $method $(<$value: Serialize + ?Sized>)? (
            self,
            $(_: $argument),*
        ) -> Result<$output, NotAByte> {
            Err(NotAByte)
        }
    )*};
}

impl Serializer for OnlyByte {
    type Ok = u8;
    type Error = NotAByte;
    type SerializeSeq = Never;
    type SerializeTuple = Never;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    #[inline]
    fn serialize_u8(self, byte: u8) -> Result<u8, NotAByte> {
        Ok(byte)
    }

    reject!(u8:
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_f32(f32), serialize_f64(f64), serialize_bool(bool), serialize_char(char),
        serialize_str(&str), serialize_bytes(&[u8]), serialize_none(), serialize_unit(),
        serialize_unit_struct(Name), serialize_unit_variant(Name, u32, Name),
        serialize_some<T>(&T), serialize_newtype_struct<T>(Name, &T),
        serialize_newtype_variant<T>(Name, u32, Name, &T),
    );
    reject!(Never:
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(Name, usize), serialize_tuple_variant(Name, u32, Name, usize),
        serialize_struct(Name, usize), serialize_struct_variant(Name, u32, Name, usize),
    );
}
