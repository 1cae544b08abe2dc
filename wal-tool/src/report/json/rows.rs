//! The lists in a result. In ndjson, each element has its own line, and the result only counts them.

use std::io;

use serde::Serialize;
use serde_json::Value;

use crate::base::{
    json_value::to_json,
    out::{Format, Out},
};

/// A list, or its length if the elements have been printed already.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Rows {
    List(Vec<Value>),
    Count(usize),
}

impl Rows {
    /// In ndjson, prints each element as an object with this schema, and keeps only their number.
    pub(crate) fn stream(&mut self, schema: &'static str, out: &mut Out) -> io::Result<()> {
        if let (Self::List(rows), Format::Ndjson) = (&*self, out.format) {
            rows.iter().try_for_each(|fields| out.object(&Tagged { schema, fields }))?;
            *self = Self::Count(rows.len());
        }
        Ok(())
    }
}

impl<T: Serialize> FromIterator<T> for Rows {
    fn from_iter<I: IntoIterator<Item = T>>(rows: I) -> Self {
        Self::List(rows.into_iter().map(|row| to_json(&row)).collect())
    }
}

/// An object that names its schema, as each one at the top level does.
#[derive(Serialize)]
pub(crate) struct Tagged<T> {
    pub(crate) schema: &'static str,
    #[serde(flatten)]
    pub(crate) fields: T,
}
