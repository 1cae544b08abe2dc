//! What only the other crates of this repository use. It can change in any release.

pub use crate::clients::{HEAD_HAS_COMPANION, HEAD_HAS_ID, HEAD_SLOT};
