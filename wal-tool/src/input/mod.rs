//! What commands read: shared options, the paths of logs, master keys and payload decoders.

pub(crate) mod decode;
pub(crate) mod keys;
pub(crate) mod log_path;
pub(crate) mod lone_snapshot;
pub(crate) mod options;
pub(crate) mod source;
