//! The files that wal-tool writes: exports, the manifests of backups, and bundles.

pub(crate) mod archive;
pub(crate) mod export;
pub(crate) mod manifest;
