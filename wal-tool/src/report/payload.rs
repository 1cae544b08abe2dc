//! Shows payloads in the encoding that `--value` selects.

use clap::ValueEnum;
use serde::Serialize;

use crate::base::number;

/// How a payload is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Encoding {
    /// Omit the payload.
    None,
    /// Text, with non-printable bytes escaped.
    Utf8,
    /// Hexadecimal.
    Hex,
    /// Base64 (RFC 4648).
    Base64,
}

/// Appends a payload to `line` in the requested encoding.
pub(crate) fn encode_into(line: &mut Vec<u8>, requested: Encoding, payload: &[u8]) {
    match requested {
        Encoding::None => {}
        Encoding::Utf8 => {
            line.push(b'"');
            number::text_into(line, payload);
            line.push(b'"');
        }
        Encoding::Hex => number::hex_into(line, payload),
        Encoding::Base64 => number::base64_into(line, payload),
    }
}

/// Formats a payload for text output.
pub(crate) fn text(requested: Encoding, payload: &[u8]) -> String {
    let mut line = Vec::new();
    encode_into(&mut line, requested, payload);
    String::from_utf8(line).expect("every payload encoding produces UTF-8")
}

/// A payload in JSON: one field that is named after its encoding.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Field {
    Utf8(String),
    Hex(String),
    Base64(String),
}

impl Field {
    /// Returns `None` if the payload is omitted.
    pub(crate) fn new(requested: Option<Encoding>, payload: &[u8]) -> Option<Self> {
        match requested.unwrap_or(Encoding::Base64) {
            Encoding::None => None,
            Encoding::Utf8 => Some(Self::Utf8(String::from_utf8_lossy(payload).into_owned())),
            Encoding::Hex => Some(Self::Hex(hex::encode(payload))),
            Encoding::Base64 => Some(Self::Base64(number::base64(payload))),
        }
    }
}
