//! Detects struct fields that `skip_serializing_if` omits.
//!
//! bincode stores no field names, so it decodes the bytes of the next field in place of an omitted
//! one. That usually fails, but it can also produce a different value without any error.

use serde::{
    Serialize, Serializer,
    ser::{
        self, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleStruct, SerializeTupleVariant,
    },
};

/// Fails if serializing `value` omits a named field at any depth.
pub(super) fn check(value: &impl Serialize) -> Result<(), Error> {
    value.serialize(Checker)
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("Bincode cannot store a struct whose field `{0}` is omitted by skip_serializing_if")]
    Omitted(&'static str),
    #[error("{0}")]
    Custom(String),
}

impl ser::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }
}

/// A serializer that visits every nested value and produces no output.
struct Checker;

type Name = &'static str;

/// Implements methods that ignore their arguments and return `Ok($result)`.
macro_rules! ignore {
    ($result:tt as $output:ty: $($method:ident($($argument:ty),*)),* $(,)?) => {$(
        fn $method(self, $(_: $argument),*) -> Result<$output, Error> {
            Ok($result)
        }
    )*};
}

/// Implements a method that checks the value in its last argument.
macro_rules! descend {
    ($receiver:ty, $method:ident($($argument:ty),*)) => {
        fn $method<T: Serialize + ?Sized>(
            self: $receiver,
            $(_: $argument,)*
            value: &T,
        ) -> Result<(), Error> {
            value.serialize(Checker)
        }
    };
}

/// Implements one of serde's traits for compound values.
macro_rules! compound {
    ($name:ident { $($item:tt)* }) => {
        impl $name for Checker {
            type Ok = ();
            type Error = Error;
            $($item)*
            ignore!(() as (): end());
        }
    };
}

impl Serializer for Checker {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore!(() as ():
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_i128(i128), serialize_u128(u128), serialize_f32(f32), serialize_f64(f64),
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_none(), serialize_unit(), serialize_unit_struct(Name),
        serialize_unit_variant(Name, u32, Name),
    );
    ignore!(Checker as Self:
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(Name, usize), serialize_tuple_variant(Name, u32, Name, usize),
        serialize_struct(Name, usize), serialize_struct_variant(Name, u32, Name, usize),
    );
    descend!(Self, serialize_some());
    descend!(Self, serialize_newtype_struct(Name));
    descend!(Self, serialize_newtype_variant(Name, u32, Name));

    /// Matches bincode, so that types choose the same representation.
    fn is_human_readable(&self) -> bool {
        false
    }
}

compound!(SerializeSeq { descend!(&mut Self, serialize_element()); });
compound!(SerializeTuple { descend!(&mut Self, serialize_element()); });
compound!(SerializeTupleStruct { descend!(&mut Self, serialize_field()); });
compound!(SerializeTupleVariant { descend!(&mut Self, serialize_field()); });
compound!(SerializeMap {
    descend!(&mut Self, serialize_key());
    descend!(&mut Self, serialize_value());
});
compound!(SerializeStruct {
    descend!(&mut Self, serialize_field(Name));

    fn skip_field(&mut self, name: Name) -> Result<(), Error> {
        Err(Error::Omitted(name))
    }
});
compound!(SerializeStructVariant {
    descend!(&mut Self, serialize_field(Name));

    fn skip_field(&mut self, name: Name) -> Result<(), Error> {
        Err(Error::Omitted(name))
    }
});
