//! Wraps a deserializer, and takes each extension value from its input before it gets there.
//!
//! INVARIANT: the input is at the start of a value whenever it is inspected. rmp-serde reads ahead
//! only for an option that is not nil and for the name of a variant, so neither is left to it
//! together with a wrapper.

use std::{
    cell::{Cell, RefCell},
    fmt, io,
    marker::PhantomData,
};

use serde::{
    Deserializer,
    de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor},
    forward_to_deserialize_any,
};

use super::PREFIX;
use crate::codec::byte_lists::{self, Role};

const NIL: u8 = 0xC0;
/// The markers of binary values with a length of 8, 16 and 32 bits.
const BINARY_8: u8 = 0xC4;
const BINARY_16: u8 = 0xC5;
const BINARY_32: u8 = 0xC6;

/// The state of one decoding.
pub(in crate::codec) struct Source<'a> {
    rest: Cell<&'a [u8]>,
    /// The role of each binary value so far.
    pub(in crate::codec) binaries: RefCell<Vec<Role>>,
}

impl<'a> Source<'a> {
    pub(in crate::codec) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: Cell::new(bytes), binaries: RefCell::default() }
    }
}

/// The unread bytes, which rmp-serde and the wrappers share.
#[derive(Clone, Copy)]
pub(in crate::codec) struct Input<'a>(pub(in crate::codec) &'a Source<'a>);

impl<'a> Input<'a> {
    /// Consumes the next value if it is a complete binary value.
    fn take_binary(self) -> Option<&'a [u8]> {
        let (marker, rest) = self.0.rest.get().split_first()?;
        let len_len = match *marker {
            BINARY_8 => 1,
            BINARY_16 => 2,
            BINARY_32 => 4,
            _ => return None,
        };
        let (len, rest) = rest.split_at_checked(len_len)?;
        let len = len.iter().fold(0, |len, byte| len << 8 | usize::from(*byte));
        let (bytes, rest) = rest.split_at_checked(len)?;
        self.0.rest.set(rest);
        Some(bytes)
    }

    /// Consumes the next value if it is the extension value.
    fn take_options<E>(self) -> Option<Options<E>> {
        let (count, rest) = self.0.rest.get().strip_prefix(&PREFIX)?.split_first()?;
        self.0.rest.set(rest);
        Some(Options(*count, PhantomData))
    }
}

impl io::Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut rest = self.0.rest.get();
        let len = rest.read(buffer)?;
        self.0.rest.set(rest);
        Ok(len)
    }
}

/// Yields a nil inside this number of `Some`s.
struct Options<E>(u8, PhantomData<E>);

impl<'de, E: Error> Deserializer<'de> for Options<E> {
    type Error = E;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        if self.0 == 0 { visitor.visit_unit() } else { self.deserialize_option(visitor) }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        match self.0.checked_sub(1) {
            Some(count) => visitor.visit_some(Self(count, PhantomData)),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, E> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// A deserializer, or one of the objects that it exchanges with a type.
pub(in crate::codec) struct Restoring<'a, T> {
    inner: T,
    input: Input<'a>,
}

impl<'a, T> Restoring<'a, T> {
    /// `inner` must read from `input`, without a buffer.
    pub(in crate::codec) fn new(inner: T, input: Input<'a>) -> Self {
        Self { inner, input }
    }
}

type Name = &'static str;
type Names = &'static [Name];

/// Implements methods that wrap their visitor.
macro_rules! forward_with_visitor {
    ($($method:ident($($argument:ident: $kind:ty),*)),* $(,)?) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $kind,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.inner.$method($($argument,)* Restoring::new(visitor, self.input))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Restoring<'_, D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        match self.input.take_options() {
            Some(options) => options.deserialize_any(visitor),
            None => self.inner.deserialize_any(Restoring::new(visitor, self.input)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        match self.input.take_options() {
            Some(options) => options.deserialize_option(visitor),
            None if self.input.0.rest.get().first().is_some_and(|next| *next != NIL) => {
                visitor.visit_some(self)
            }
            None => self.inner.deserialize_option(visitor),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        if let Some(bytes) = self.input.take_binary() {
            self.input.0.binaries.borrow_mut().push(Role::Sequence);
            return byte_lists::visit(bytes, visitor).map_err(D::Error::custom);
        }
        self.inner.deserialize_seq(Restoring::new(visitor, self.input))
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    forward_with_visitor! {
        deserialize_i8(), deserialize_i16(), deserialize_i32(), deserialize_i64(),
        deserialize_u8(), deserialize_u16(), deserialize_u32(), deserialize_u64(),
        deserialize_i128(), deserialize_u128(), deserialize_f32(), deserialize_f64(),
        deserialize_bool(), deserialize_char(), deserialize_str(), deserialize_string(),
        deserialize_bytes(), deserialize_byte_buf(), deserialize_unit(),
        deserialize_map(), deserialize_identifier(), deserialize_ignored_any(),
        deserialize_unit_struct(name: Name), deserialize_newtype_struct(name: Name),
        deserialize_tuple(len: usize), deserialize_tuple_struct(name: Name, len: usize),
        deserialize_struct(name: Name, fields: Names),
        deserialize_enum(name: Name, variants: Names),
    }
}

/// Implements the methods of a visitor for values without parts.
macro_rules! forward_scalars {
    ($($method:ident($($value:ident: $kind:ty)?)),* $(,)?) => {$(
        fn $method<E: Error>(self, $($value: $kind)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

/// Implements the methods of a visitor for values with parts.
macro_rules! forward_compounds {
    ($($method:ident($access:ident)),* $(,)?) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<V::Value, A::Error> {
            self.inner.$method(Restoring::new(access, self.input))
        }
    )*};
}

/// Has the methods that rmp-serde calls on a reader.
impl<'de, V: Visitor<'de>> Visitor<'de> for Restoring<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<V::Value, E> {
        self.input.0.binaries.borrow_mut().push(Role::Bytes);
        self.inner.visit_bytes(value)
    }

    forward_scalars! {
        visit_i8(value: i8), visit_i16(value: i16), visit_i32(value: i32), visit_i64(value: i64),
        visit_u8(value: u8), visit_u16(value: u16), visit_u32(value: u32), visit_u64(value: u64),
        visit_i128(value: i128), visit_u128(value: u128),
        visit_f32(value: f32), visit_f64(value: f64), visit_bool(value: bool),
        visit_str(value: &str), visit_unit(),
    }
    forward_compounds! {
        visit_newtype_struct(Deserializer),
        visit_seq(SeqAccess),
        visit_map(MapAccess),
        visit_enum(EnumAccess),
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Restoring<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(Restoring::new(deserializer, self.input))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Restoring<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(Restoring::new(seed, self.input))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Restoring<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(Restoring::new(seed, self.input))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(Restoring::new(seed, self.input))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Restoring<'a, A> {
    type Error = A::Error;
    type Variant = Restoring<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, variant) = self.inner.variant_seed(seed)?;
        Ok((name, Restoring::new(variant, self.input)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Restoring<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(Restoring::new(seed, self.input))
    }

    forward_with_visitor!(tuple_variant(len: usize), struct_variant(fields: Names));
}
