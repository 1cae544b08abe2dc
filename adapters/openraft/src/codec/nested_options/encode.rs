//! Wraps a serializer, and counts the `Some`s around each nil.

use rmp_serde::MSGPACK_EXT_STRUCT_NAME;
use serde::{
    Serialize, Serializer,
    ser::{
        Error, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleStruct, SerializeTupleVariant,
    },
};

use super::EXTENSION_TYPE;

/// A value, a serializer or one of its compounds.
pub(in crate::codec) struct Marked<T> {
    inner: T,
    /// The number of `Some`s directly around the value.
    some_count: usize,
}

impl<T> Marked<T> {
    pub(in crate::codec) fn new(inner: T) -> Self {
        Self { inner, some_count: 0 }
    }
}

impl<T: Serialize + ?Sized> Serialize for Marked<&T> {
    fn serialize<S: Serializer>(&self, inner: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(Marked { inner, some_count: self.some_count })
    }
}

/// The data of the extension value.
struct Count(u8);

impl Serialize for Count {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&[self.0])
    }
}

type Name = &'static str;

/// Implements methods for values without parts.
macro_rules! forward_scalars {
    ($($method:ident($($argument:ident: $kind:ty),*)),* $(,)?) => {$(
        fn $method(self, $($argument: $kind),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($argument),*)
        }
    )*};
}

/// Implements methods that begin a value with parts.
macro_rules! forward_compounds {
    ($($method:ident($($argument:ident: $kind:ty),*) -> $compound:ident),* $(,)?) => {$(
        type $compound = Marked<S::$compound>;

        fn $method(self, $($argument: $kind),*) -> Result<Self::$compound, S::Error> {
            self.inner.$method($($argument),*).map(Marked::new)
        }
    )*};
}

impl<S: Serializer> Serializer for Marked<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        value.serialize(Self { some_count: self.some_count + 1, ..self })
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.serialize_unit()
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        if self.some_count == 0 {
            return self.inner.serialize_unit();
        }
        let count = u8::try_from(self.some_count)
            .map_err(|_| S::Error::custom("more than 255 options are nested directly"))?;
        let extension = (EXTENSION_TYPE.cast_signed(), Count(count));
        self.inner.serialize_newtype_struct(MSGPACK_EXT_STRUCT_NAME, &extension)
    }

    /// MessagePack omits the struct, so the count continues.
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let value = Marked { inner: value, some_count: self.some_count };
        self.inner.serialize_newtype_struct(name, &value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_variant(name, index, variant, &Marked::new(value))
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    forward_scalars!(
        serialize_i8(value: i8), serialize_i16(value: i16), serialize_i32(value: i32),
        serialize_u8(value: u8), serialize_u16(value: u16), serialize_u32(value: u32),
        serialize_i64(value: i64), serialize_i128(value: i128),
        serialize_u64(value: u64), serialize_u128(value: u128),
        serialize_f32(value: f32), serialize_f64(value: f64),
        serialize_bool(value: bool), serialize_char(value: char),
        serialize_str(value: &str), serialize_bytes(value: &[u8]),
        serialize_unit_struct(name: Name),
        serialize_unit_variant(name: Name, index: u32, variant: Name),
    );
    forward_compounds!(
        serialize_seq(len: Option<usize>) -> SerializeSeq,
        serialize_map(len: Option<usize>) -> SerializeMap,
        serialize_tuple(len: usize) -> SerializeTuple,
        serialize_struct(name: Name, len: usize) -> SerializeStruct,
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct,
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant,
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant,
    );
}

/// Implements one of serde's traits for values with parts.
macro_rules! compound {
    ($name:ident: $($method:ident($($argument:ident: $kind:ty),*)),*) => {
        impl<S: $name> $name for Marked<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($argument: $kind,)*
                value: &T,
            ) -> Result<(), S::Error> {
                self.inner.$method($($argument,)* &Marked::new(value))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    };
}

compound!(SerializeSeq: serialize_element());
compound!(SerializeMap: serialize_key(), serialize_value());
compound!(SerializeTuple: serialize_element());
compound!(SerializeTupleStruct: serialize_field());
compound!(SerializeTupleVariant: serialize_field());
compound!(SerializeStruct: serialize_field(name: Name));
compound!(SerializeStructVariant: serialize_field(name: Name));
