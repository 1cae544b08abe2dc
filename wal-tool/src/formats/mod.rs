//! The files that wal-tool writes: exports, the manifests of backups, and bundles.

pub(crate) mod archive;
pub(crate) mod export;
pub(crate) mod manifest;

use std::io::{BufRead, BufReader, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The size of one read of the input.
const BUFFER_LEN: usize = 1 << 20;

/// Converts input that starts with a UTF-16 byte order mark, as PowerShell redirection produces it,
/// to UTF-8, and removes a UTF-8 one. Other input passes through unchanged.
fn decoded(input: impl Read) -> impl BufRead {
    let decoder = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
    BufReader::with_capacity(BUFFER_LEN, decoder)
}
