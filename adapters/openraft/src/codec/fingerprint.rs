//! Compares two values through `Serialize`, because openraft's types need not implement `PartialEq`.
//!
//! A fingerprint is a hash of every call that a value makes to a serializer. It ignores the order
//! within sequences and maps, in which two equal hash tables differ.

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

/// The fingerprint of a value, or an error if its `Serialize` fails.
pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Result<u64, Error> {
    value.serialize(Fingerprinter)
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

struct Fingerprinter;

/// The fingerprint of a value with parts, so far.
struct Compound {
    state: u64,
    /// The fingerprint of the map key whose value comes next.
    key: u64,
}

impl From<u64> for Compound {
    fn from(state: u64) -> Self {
        Self { state, key: 0 }
    }
}

type Name = &'static str;

/// Implements methods that hash their name and arguments.
macro_rules! hash_arguments {
    ($output:ty: $($method:ident($($argument:ident: $kind:ty),*)),* $(,)?) => {$(
        fn $method(self, $($argument: $kind),*) -> Result<$output, Error> {
            Ok(hash((stringify!($method), $($argument),*)).into())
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
            Ok(hash((stringify!($method), $($argument,)* of(value)?)))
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
                self.state = hash((self.state, $($argument,)* of(value)?));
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

    hash_arguments!(u64:
        serialize_i8(value: i8), serialize_i16(value: i16), serialize_i32(value: i32),
        serialize_u8(value: u8), serialize_u16(value: u16), serialize_u32(value: u32),
        serialize_i64(value: i64), serialize_i128(value: i128),
        serialize_u64(value: u64), serialize_u128(value: u128),
        serialize_bool(value: bool), serialize_char(value: char),
        serialize_str(value: &str), serialize_bytes(value: &[u8]),
        serialize_none(), serialize_unit(), serialize_unit_struct(name: Name),
        serialize_unit_variant(name: Name, index: u32, variant: Name),
    );
    hash_arguments!(Compound:
        serialize_seq(len: Option<usize>), serialize_map(len: Option<usize>),
        serialize_tuple(len: usize), serialize_tuple_struct(name: Name, len: usize),
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize),
        serialize_struct(name: Name, len: usize),
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize),
    );
    hash_wrapper!(serialize_some());
    hash_wrapper!(serialize_newtype_struct(name: Name));
    hash_wrapper!(serialize_newtype_variant(name: Name, index: u32, variant: Name));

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
        self.state = self.state.wrapping_add(of(value)?);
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
        self.key = of(key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.state = self.state.wrapping_add(hash((self.key, of(value)?)));
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        Ok(hash(self.state))
    }
}
