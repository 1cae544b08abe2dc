//! The files that wal-tool writes: exports, the manifests of backups, and bundles.

pub(crate) mod archive;
pub(crate) mod export;
pub(crate) mod manifest;

use std::{
    fmt::Display,
    io::{BufRead, BufReader, Read},
};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The size of one read of the input.
const BUFFER_LEN: usize = 1 << 20;

/// The longest JSON string that is not stored data, in bytes.
const STRING_MAX: usize = 4096;
/// How many characters of a parser's message are shown at each of its ends.
const MESSAGE_END_LEN: usize = 80;

/// Fails if `json` has a long string, other than the value of one of `data_keys`. Call this before
/// any parser, whose error would quote the whole string, at up to six times its size.
fn check_strings(json: &str, data_keys: &[&str]) -> Result<(), String> {
    let (mut rest, mut previous) = (json, "");
    while let Some((between, string)) = rest.split_once('"') {
        let is_end =
            |at: &usize| (at - string[..*at].trim_end_matches('\\').len()).is_multiple_of(2);
        let mut quotes = string.match_indices('"').map(|(at, _)| at);
        // A parser does not quote a string that has no end.
        let Some(len) = quotes.find(is_end) else { break };
        if len > STRING_MAX && !(between.trim() == ":" && data_keys.contains(&previous)) {
            return Err(format!("a field of {len} bytes exceeds the limit of {STRING_MAX}"));
        }
        (previous, rest) = (&string[..len], &string[len + 1..]);
    }
    Ok(())
}

/// Formats a message that may quote its input, leaving out the middle of a long one.
fn abridged(message: &dyn Display) -> String {
    let chars: Vec<char> = message.to_string().chars().collect();
    match chars.len().saturating_sub(MESSAGE_END_LEN) {
        end if end <= MESSAGE_END_LEN => chars.iter().collect(),
        end => chars[..MESSAGE_END_LEN].iter().chain(&['…']).chain(&chars[end..]).collect(),
    }
}

/// Converts input that starts with a UTF-16 byte order mark, as PowerShell redirection produces it,
/// to UTF-8, and removes a UTF-8 one. Other input passes through unchanged.
fn decoded(input: impl Read) -> impl BufRead {
    let decoder = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
    BufReader::with_capacity(BUFFER_LEN, decoder)
}
