//! Parses inline commands: whitespace-separated arguments on one line, as typed into telnet.
//!
//! Quoting follows Redis. Within double quotes, the escapes are `\n`, `\r`, `\t`, `\b`, `\a` and
//! `\xHH`, and a backslash before any other character yields that character. Within single quotes,
//! the only escape is `\'`. A closing quote must end its argument.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use super::ProtocolError;
use crate::limits::LINE_MAX;

const UNBALANCED: ProtocolError = ProtocolError("unbalanced quotes in request");

/// Removes one line from `buffer` and returns its arguments, of which a blank line has none.
/// Returns `None` if the line is incomplete.
pub(super) fn take(buffer: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ProtocolError> {
    let Some(end) = buffer.iter().take(LINE_MAX).position(|byte| *byte == b'\n') else {
        let too_long = buffer.len() >= LINE_MAX;
        return if too_long { Err(ProtocolError("too big inline request")) } else { Ok(None) };
    };
    let line = buffer.split_to(end + 1).freeze();
    if is_http(&line) {
        return Err(ProtocolError("this is not an HTTP server"));
    }
    words(&line).map(Some)
}

/// Returns whether `line` is the request line or the `Host` header of HTTP. Ending the connection
/// there keeps a web page or an HTTP client from sending commands in the body.
fn is_http(line: &[u8]) -> bool {
    let starts_with = |word: &[u8], prefix: &[u8]| {
        word.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let Some(first) = words.next() else { return false };
    if first.eq_ignore_ascii_case(b"POST") || starts_with(first, b"Host:") {
        return true;
    }
    let (Some(target), Some(version), None) = (words.next(), words.next(), words.next()) else {
        return false;
    };
    let is_target = target.starts_with(b"/") || target == b"*" || target.contains(&b':');
    is_target && starts_with(version, b"HTTP/") && version.get(5).is_some_and(u8::is_ascii_digit)
}

/// Splits a line into arguments. Unquoted arguments are slices of `line`.
fn words(line: &Bytes) -> Result<Vec<Bytes>, ProtocolError> {
    let (mut words, mut rest) = (Vec::new(), line.trim_ascii_start());
    while !rest.is_empty() {
        let (word, after) = word(rest)?;
        words.push(match word {
            Cow::Borrowed(word) => line.slice_ref(word),
            Cow::Owned(word) => word.into(),
        });
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Returns the first argument and the rest of the input.
fn word(from: &[u8]) -> Result<(Cow<'_, [u8]>, &[u8]), ProtocolError> {
    let is_end = |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b'"' | b'\'');
    let (plain, rest) = from.split_at(from.iter().position(is_end).unwrap_or(from.len()));
    match rest {
        [quote @ (b'"' | b'\''), rest @ ..] => {
            let mut word = plain.to_vec();
            let rest = quoted(*quote, rest, &mut word)?;
            Ok((Cow::Owned(word), rest))
        }
        _ => Ok((Cow::Borrowed(plain), rest)),
    }
}

/// Appends the unescaped text up to the closing quote to `word`, and returns the rest.
fn quoted<'a>(
    quote: u8,
    mut from: &'a [u8],
    word: &mut Vec<u8>,
) -> Result<&'a [u8], ProtocolError> {
    loop {
        let byte;
        (byte, from) = match (quote, from) {
            (_, [end, rest @ ..]) if *end == quote => {
                let ends = rest.first().is_none_or(u8::is_ascii_whitespace);
                return if ends { Ok(rest) } else { Err(UNBALANCED) };
            }
            (b'"', [b'\\', b'x', high, low, rest @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                ((digit(*high) << 4) | digit(*low), rest)
            }
            (b'"', [b'\\', escaped, rest @ ..]) => (unescape(*escaped), rest),
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return Err(UNBALANCED),
        };
        word.push(byte);
    }
}

/// Returns the byte that a backslash escape represents.
fn unescape(escaped: u8) -> u8 {
    match escaped {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    }
}

/// The value of a hexadecimal digit.
fn digit(character: u8) -> u8 {
    match character {
        b'0'..=b'9' => character - b'0',
        _ => character.to_ascii_lowercase() - b'a' + 10,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Vec<Vec<u8>>, ProtocolError> {
        let words = words(&Bytes::copy_from_slice(line.as_bytes()))?;
        Ok(words.iter().map(|word| word.to_vec()).collect())
    }

    #[test]
    fn quotes_and_escapes_follow_redis() {
        for (line, expected) in [
            (r#"set k "a b""#, vec![&b"set"[..], b"k", b"a b"]),
            (r#"  "" ''  x  "#, vec![b"", b"", b"x"]),
            (r#""\x00\xfFg\n\r\t\b\a\"\\\q\x1""#, vec![b"\0\xffg\n\r\t\x08\x07\"\\qx1"]),
            (r#"'a\'b\n"c' k"d e""#, vec![b"a'b\\n\"c", b"kd e"]),
            ("\r\n", vec![]),
        ] {
            assert_eq!(read(line).unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn a_quote_that_does_not_end_its_word_is_refused() {
        for line in [r#"set k "a"#, r#"set k 'a\'"#, r#"set k "a"b"#, r#"set k 'a''b'"#, r#"""""#] {
            assert_eq!(read(line), Err(UNBALANCED), "{line}");
        }
    }
}
