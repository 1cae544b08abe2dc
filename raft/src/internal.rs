//! What only the other crates of this repository use. It can change in any release.

pub use crate::json_ids::{EXACT_MAX, add_twins};
pub use crate::transport::hello::PassingHello;
#[cfg(feature = "tls")]
pub use crate::transport::tls::crypto_provider;

/// The deterministic simulator.
#[cfg(feature = "sim")]
pub mod sim {
    pub use crate::sim::*;
}
