//! Reads a master key from a file in raw, hexadecimal or base64 form.
//!
//! The length selects the form, so a raw key may contain any byte, including a final newline.
//!
//! The file is read with `std::fs` instead of `Fs`, because it is outside the log's directory and
//! may be a pipe or a symbolic link.

use std::{
    ffi::OsStr,
    fs::File,
    io::{ErrorKind, Read},
    path::Path,
};

use base64ct::{Base64Unpadded, Encoding};

use super::crypto;
use crate::error::KeyError;

/// Reading stops at this many bytes, in case the path names a large file or a device.
const READ_MAX: usize = 256;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// The number of base64 digits in a key, without padding.
const BASE64_LEN: usize = 43;
const UTF16_MARK: u16 = 0xfeff;
/// The usual extensions of key files. No encoded key ends like this.
const EXTENSIONS: [&str; 6] = ["key", "hex", "b64", "bin", "pem", "txt"];

pub(super) fn read(path: &Path) -> Result<[u8; 32], KeyError> {
    let mut file = File::open(path).map_err(KeyError::Unreadable)?;
    let mut buf = [0; READ_MAX];
    let mut len = 0;
    let key = loop {
        match file.read(&mut buf[len..]) {
            Ok(0) => break parse(&buf[..len]).ok_or(KeyError::Malformed),
            Ok(n) if len + n == READ_MAX => break Err(KeyError::Malformed),
            Ok(n) => len += n,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => break Err(KeyError::Unreadable(e)),
        }
    };
    crypto::erase(&mut buf);
    key
}

/// Returns whether `path` may be a secret that was given in place of a file name, so that a message
/// must not repeat it.
pub(super) fn may_be_secret(path: &Path) -> bool {
    if path.symlink_metadata().is_ok() {
        return false;
    }
    let is_key = |name: &OsStr| parse(name.as_encoded_bytes()).is_some();
    let is_in_directory =
        path.parent().is_some_and(|dir| dir.file_name().is_some() && dir.is_dir());
    let has_extension = path.extension().is_some_and(|it| EXTENSIONS.map(OsStr::new).contains(&it));
    !has_extension && (!is_in_directory || path.file_name().is_some_and(is_key))
}

pub(super) fn parse(contents: &[u8]) -> Option<[u8; 32]> {
    let unmarked = contents.strip_prefix(BYTE_ORDER_MARK).unwrap_or(contents);
    // A raw key may itself start with the bytes of a byte order mark.
    decode_text(unmarked)
        .or_else(|| raw(contents))
        .or_else(|| raw(unmarked))
        .or_else(|| decode_utf16(contents, u16::from_le_bytes))
        .or_else(|| decode_utf16(contents, |[high, low]| u16::from_le_bytes([low, high])))
}

/// Decodes text in UTF-16, which is what redirection in Windows PowerShell writes. Only ASCII
/// matters here, and a general decoder would leave copies of the key that cannot be erased.
fn decode_utf16(contents: &[u8], unit: fn([u8; 2]) -> u16) -> Option<[u8; 32]> {
    let (pairs, []) = contents.as_chunks() else { return None };
    let units = pairs.iter().map(|pair| unit(*pair)).skip_while(|unit| *unit == UTF16_MARK);
    // Padding is trimmed like any other white space.
    let mut text = [b' '; READ_MAX];
    for (byte, unit) in text.iter_mut().zip(units) {
        *byte = u8::try_from(unit).unwrap_or(u8::MAX);
    }
    let key = decode_text(&text);
    crypto::erase(&mut text);
    key
}

fn decode_text(text: &[u8]) -> Option<[u8; 32]> {
    let text = text.trim_ascii();
    decode_hex(text).or_else(|| decode_base64(text.strip_suffix(b"=").unwrap_or(text)))
}

fn raw(contents: &[u8]) -> Option<[u8; 32]> {
    let (key, rest) = contents.split_first_chunk()?;
    matches!(rest, b"" | b"\n" | b"\r" | b"\r\n").then_some(*key)
}

fn decode_hex(text: &[u8]) -> Option<[u8; 32]> {
    let digits: &[u8; 64] = text.try_into().ok()?;
    let value = |digit| u8::try_from(char::from(digit).to_digit(16)?).ok();
    let mut key = [0; 32];
    for (byte, [high, low]) in key.iter_mut().zip(digits.as_chunks().0) {
        *byte = value(*high)? << 4 | value(*low)?;
    }
    Some(key)
}

/// Accepts the digits of both the standard and the URL-safe alphabet. Bits after the 256th must be
/// zero.
fn decode_base64(text: &[u8]) -> Option<[u8; 32]> {
    let mut digits: [u8; BASE64_LEN] = text.try_into().ok()?;
    for digit in &mut digits {
        // Arithmetic instead of branches, whose timing would depend on the key.
        *digit -= u8::from(*digit == b'-') * (b'-' - b'+');
        *digit -= u8::from(*digit == b'_') * (b'_' - b'/');
    }
    let mut key = [0; 32];
    let is_valid = Base64Unpadded::decode(&digits[..], &mut key).is_ok();
    crypto::erase(&mut digits);
    is_valid.then_some(key)
}
