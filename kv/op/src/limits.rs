//! Limits on a log entry, shared by the writer and the decoder.

/// The maximum key length in bytes.
pub const KEY_MAX: usize = 64 << 10;
/// The maximum value length in bytes.
pub const VALUE_MAX: usize = 8 << 20;
/// The maximum number of elements in a request, or in an array or map of a reply.
pub const ELEMENTS_MAX: usize = 1 << 20;
/// The maximum number of commands in a transaction.
pub const STEPS_MAX: usize = 64 << 10;
