//! Wraps a serializer, counts the `Some`s around each nil, and turns lists of bytes into binary
//! values.

use std::cell::{Cell, RefCell};

use rmp_serde::MSGPACK_EXT_STRUCT_NAME;
use serde::{
    Serialize, Serializer,
    ser::{
        Error, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleStruct, SerializeTupleVariant,
    },
};

use super::EXTENSION_TYPE;
use crate::codec::byte_lists::{self, Role, as_byte};

/// Which of the two changes an encoding may make, and what it has made.
#[derive(Default)]
pub(in crate::codec) struct Changes {
    pub(in crate::codec) may_mark_options: bool,
    pub(in crate::codec) may_pack_bytes: bool,
    pub(in crate::codec) has_marked_options: Cell<bool>,
    /// The role of each binary value, in order.
    pub(in crate::codec) binaries: RefCell<Vec<Role>>,
}

/// A value, a serializer or one of its compounds.
pub(in crate::codec) struct Marked<'a, T> {
    inner: T,
    /// The number of `Some`s directly around the value.
    some_count: usize,
    changes: &'a Changes,
}

impl<'a, T> Marked<'a, T> {
    pub(in crate::codec) fn new(inner: T, changes: &'a Changes) -> Self {
        Self { inner, some_count: 0, changes }
    }
}

impl<T: Serialize + ?Sized> Serialize for Marked<'_, &T> {
    fn serialize<S: Serializer>(&self, inner: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(Marked { inner, some_count: self.some_count, changes: self.changes })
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
        type $compound = Marked<'a, S::$compound>;

        fn $method(self, $($argument: $kind),*) -> Result<Self::$compound, S::Error> {
            self.inner.$method($($argument),*).map(|inner| Marked::new(inner, self.changes))
        }
    )*};
}

impl<'a, S: Serializer> Serializer for Marked<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        value.serialize(Self { some_count: self.some_count + 1, ..self })
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.serialize_unit()
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        if self.some_count == 0 || !self.changes.may_mark_options {
            return self.inner.serialize_unit();
        }
        self.changes.has_marked_options.set(true);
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
        let value = Marked { inner: value, some_count: self.some_count, changes: self.changes };
        self.inner.serialize_newtype_struct(name, &value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_variant(
            name,
            index,
            variant,
            &Marked::new(value, self.changes),
        )
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<S::Ok, S::Error> {
        self.changes.binaries.borrow_mut().push(Role::Bytes);
        self.inner.serialize_bytes(value)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        let mut items = items.into_iter();
        let (len_min, len_max) = items.size_hint();
        let mut bytes = Vec::new();
        let mut other = None;
        if self.changes.may_pack_bytes && len_min >= byte_lists::LEN_MIN {
            other = items.find(|item| as_byte(item).map(|byte| bytes.push(byte)).is_none());
            if other.is_none() {
                self.changes.binaries.borrow_mut().push(Role::Sequence);
                return self.inner.serialize_bytes(&bytes);
            }
        }
        let mut list = self.serialize_seq(len_max.filter(|len| *len == len_min))?;
        bytes.iter().try_for_each(|byte| list.serialize_element(byte))?;
        other.into_iter().chain(items).try_for_each(|item| list.serialize_element(&item))?;
        list.end()
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    forward_scalars! {
        serialize_i8(value: i8), serialize_i16(value: i16), serialize_i32(value: i32),
        serialize_u8(value: u8), serialize_u16(value: u16), serialize_u32(value: u32),
        serialize_i64(value: i64), serialize_i128(value: i128),
        serialize_u64(value: u64), serialize_u128(value: u128),
        serialize_f32(value: f32), serialize_f64(value: f64),
        serialize_bool(value: bool), serialize_char(value: char),
        serialize_str(value: &str),
        serialize_unit_struct(name: Name),
        serialize_unit_variant(name: Name, index: u32, variant: Name),
    }
    forward_compounds! {
        serialize_seq(len: Option<usize>) -> SerializeSeq,
        serialize_map(len: Option<usize>) -> SerializeMap,
        serialize_tuple(len: usize) -> SerializeTuple,
        serialize_struct(name: Name, len: usize) -> SerializeStruct,
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct,
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant,
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant,
    }
}

/// Implements one of serde's traits for values with parts.
macro_rules! compound {
    ($name:ident: $($method:ident($($argument:ident: $kind:ty),*)),*) => {
        impl<S: $name> $name for Marked<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($argument: $kind,)*
                value: &T,
            ) -> Result<(), S::Error> {
                self.inner.$method($($argument,)* &Marked::new(value, self.changes))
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
