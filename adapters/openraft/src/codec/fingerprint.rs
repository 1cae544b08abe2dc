//! Compares two values through `Serialize`, because openraft's types need not implement `PartialEq`.
//!
//! A fingerprint is a hash of every call that a value makes to a serializer. It ignores the order
//! within sequences, maps, strings and bytes, in which two equal hash tables differ.
//!
//! A type may also pass its contents in an encoding of its own that differs every time, for example
//! a compressed hash table. Such values are compared without their strings and bytes.

use std::{
    fmt::Error,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde::{
    Serialize, Serializer,
    ser::{
        SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleStruct, SerializeTupleVariant,
    },
};

/// How often a value is decoded to find out whether its serialization varies. A hash table with two
/// keys has the same order in half of the attempts.
const ATTEMPT_COUNT: usize = 32;

/// A hash of each byte. Their sum ignores the order.
const BYTE_HASHES: [u64; 256] = {
    let mut hashes = [0; 256];
    let mut state: u64 = 1;
    let mut byte = 0;
    while byte < hashes.len() {
        state = (state ^ (state >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        hashes[byte] = state;
        byte += 1;
    }
    hashes
};

/// Whether `decoded` equals `original`. `decode_again` decodes the same bytes once more.
pub(super) fn is_same<T: Serialize>(
    original: &T,
    decoded: &T,
    decode_again: impl Fn() -> Option<T>,
) -> bool {
    let first = Fingerprinter::Whole.of(decoded);
    if Fingerprinter::Whole.of(original) == first {
        return true;
    }
    let varies = |_| decode_again().is_some_and(|again| Fingerprinter::Whole.of(&again) != first);
    Fingerprinter::WithoutBytes.of(original) == Fingerprinter::WithoutBytes.of(decoded)
        && (0..ATTEMPT_COUNT).any(varies)
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[derive(Clone, Copy)]
enum Fingerprinter {
    Whole,
    WithoutBytes,
}

impl Fingerprinter {
    /// The fingerprint of a value, or an error if its `Serialize` fails.
    #[inline]
    fn of<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        value.serialize(self)
    }

    #[inline]
    fn of_bytes(self, bytes: &[u8]) -> u64 {
        let add = |sum: u64, byte: &u8| sum.wrapping_add(BYTE_HASHES[usize::from(*byte)]);
        match self {
            Self::Whole => bytes.iter().fold(0, add),
            Self::WithoutBytes => 0,
        }
    }

    fn begin(self, state: u64) -> Compound {
        Compound { parts: self, state, key: 0 }
    }

    fn finish(self, state: u64) -> u64 {
        state
    }
}

/// The fingerprint of a value with parts, so far.
struct Compound {
    parts: Fingerprinter,
    state: u64,
    /// The fingerprint of the map key whose value comes next.
    key: u64,
}

type Name = &'static str;

/// Implements methods that hash their name and arguments.
macro_rules! hash_arguments {
    ($wrap:ident -> $output:ty: $($method:ident($($argument:ident: $kind:ty),*)),* $(,)?) => {$(
        fn $method(self, $($argument: $kind),*) -> Result<$output, Error> {
            Ok(self.$wrap(hash((stringify!($method), $($argument),*))))
        }
    )*};
}

/// Implements a method that also hashes the value in its last argument.
macro_rules! hash_wrapper {
    ($method:ident($($argument:ident: $kind:ty),*)) => {
        fn $method<T: Serialize + ?Sized>(
            self,
            $($argument: $kind,)*
            value: &T,
        ) -> Result<u64, Error> {
            Ok(hash((stringify!($method), $($argument,)* self.of(value)?)))
        }
    };
}

/// Implements one of serde's traits for values whose parts have a fixed order.
macro_rules! ordered {
    ($name:ident, $method:ident($($argument:ident: $kind:ty),*)) => {
        impl $name for Compound {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($argument: $kind,)*
                value: &T,
            ) -> Result<(), Error> {
                self.state = hash((self.state, $($argument,)* self.parts.of(value)?));
                Ok(())
            }

            fn end(self) -> Result<u64, Error> {
                Ok(self.state)
            }
        }
    };
}

impl Serializer for Fingerprinter {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Compound;
    type SerializeTuple = Compound;
    type SerializeTupleStruct = Compound;
    type SerializeTupleVariant = Compound;
    type SerializeMap = Compound;
    type SerializeStruct = Compound;
    type SerializeStructVariant = Compound;

    hash_arguments!(finish -> u64:
        serialize_i8(value: i8), serialize_i16(value: i16), serialize_i32(value: i32),
        serialize_u16(value: u16), serialize_u32(value: u32),
        serialize_i64(value: i64), serialize_i128(value: i128),
        serialize_u64(value: u64), serialize_u128(value: u128),
        serialize_bool(value: bool), serialize_char(value: char),
        serialize_none(), serialize_unit(), serialize_unit_struct(name: Name),
        serialize_unit_variant(name: Name, index: u32, variant: Name),
    );
    hash_arguments!(begin -> Compound:
        serialize_map(len: Option<usize>),
        serialize_tuple(len: usize), serialize_tuple_struct(name: Name, len: usize),
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize),
        serialize_struct(name: Name, len: usize),
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize),
    );
    hash_wrapper!(serialize_some());
    hash_wrapper!(serialize_newtype_struct(name: Name));
    hash_wrapper!(serialize_newtype_variant(name: Name, index: u32, variant: Name));

    /// A `Vec<u8>` calls this for each byte, so it must be cheap.
    #[inline]
    fn serialize_u8(self, value: u8) -> Result<u64, Error> {
        Ok(self.of_bytes(&[value]))
    }

    fn serialize_str(self, value: &str) -> Result<u64, Error> {
        Ok(hash(("str", self.of_bytes(value.as_bytes()))))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<u64, Error> {
        Ok(hash(("bytes", self.of_bytes(value))))
    }

    /// The sum of the elements depends on their number.
    fn serialize_seq(self, _: Option<usize>) -> Result<Compound, Error> {
        Ok(self.begin(hash("seq")))
    }

    fn serialize_f32(self, value: f32) -> Result<u64, Error> {
        Ok(hash(("f32", value.to_bits())))
    }

    fn serialize_f64(self, value: f64) -> Result<u64, Error> {
        Ok(hash(("f64", value.to_bits())))
    }
}

ordered!(SerializeTuple, serialize_element());
ordered!(SerializeTupleStruct, serialize_field());
ordered!(SerializeTupleVariant, serialize_field());
ordered!(SerializeStruct, serialize_field(name: Name));
ordered!(SerializeStructVariant, serialize_field(name: Name));

impl SerializeSeq for Compound {
    type Ok = u64;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.state = self.state.wrapping_add(self.parts.of(value)?);
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        Ok(hash(self.state))
    }
}

impl SerializeMap for Compound {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = self.parts.of(key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.state = self.state.wrapping_add(hash((self.key, self.parts.of(value)?)));
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        Ok(hash(self.state))
    }
}
