//! Formats numbers, bytes and text for display, and decodes base64. Performs no I/O.

use base64::{
    Engine, alphabet,
    engine::{GeneralPurpose, general_purpose::PAD},
};
use hardlog::internal::is_printable;
use textwrap::WordSplitter;
pub(crate) use textwrap::core::display_width as columns;

/// Formats a byte count with one decimal place, such as `212.4 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let (mut unit, mut whole) = (0, bytes);
    while whole >= 1024 * 1024 && unit + 1 < UNITS.len() {
        whole /= 1024;
        unit += 1;
    }
    let tenths = whole.saturating_mul(10) / 1024;
    format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit])
}

/// `1 error`, `2 errors`.
pub(crate) fn count(number: u64, one: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {one}{plural}")
}

/// `1 entry`, `2 entries`.
pub(crate) fn count_of(number: u64, one: &str, many: &str) -> String {
    format!("{} {}", number, if number == 1 { one } else { many })
}

/// Formats an inclusive range, such as `40001..48230`.
pub(crate) fn span(first: u64, last: u64) -> String {
    if first == last { first.to_string() } else { format!("{first}..{last}") }
}

/// Padded base64 (RFC 4648). Decoding ignores the unused bits of the last digit.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Encodes as padded base64.
pub(crate) fn base64(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}

/// Like [`base64()`], but appends to `out`.
pub(crate) fn base64_into(out: &mut Vec<u8>, bytes: &[u8]) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    BASE64.encode_slice(bytes, &mut out[start..]).expect("three bytes take four digits");
}

/// Decodes padded base64. Returns `None` if the input is invalid.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text).ok()
}

/// Appends lower-case hexadecimal to `out`.
pub(crate) fn hex_into(out: &mut Vec<u8>, bytes: &[u8]) {
    let start = out.len();
    out.resize(start + bytes.len() * 2, 0);
    hex::encode_to_slice(bytes, &mut out[start..]).expect("a byte takes two digits");
}

/// Formats bytes as text, escaping quotes, backslashes, control characters and invalid UTF-8.
pub(crate) fn text(bytes: &[u8]) -> String {
    let mut out = Vec::with_capacity(bytes.len());
    text_into(&mut out, bytes);
    String::from_utf8(out).expect("invalid UTF-8 was escaped")
}

/// Like [`text`], but appends to `out`.
pub(crate) fn text_into(out: &mut Vec<u8>, bytes: &[u8]) {
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.extend_from_slice(b"\\\\"),
                '"' => out.extend_from_slice(b"\\\""),
                c if !is_printable(c) => {
                    out.extend_from_slice(c.escape_default().to_string().as_bytes())
                }
                c => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        for byte in chunk.invalid() {
            out.extend_from_slice(b"\\x");
            hex_into(out, std::slice::from_ref(byte));
        }
    }
}

/// Wraps `text` between words at `width` columns. A longer word gets its own line.
pub(crate) fn wrapped(text: &str, width: usize) -> Vec<String> {
    let options = textwrap::Options::new(width).word_splitter(WordSplitter::NoHyphenation);
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines = textwrap::wrap(&words, options.break_words(false)).into_iter();
    lines.filter(|line| !line.is_empty()).map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_no_separators() {
        assert_eq!((span(7, 7), span(1, 2000)), ("7".to_owned(), "1..2000".to_owned()));
        assert_eq!((count(1, "error"), count(0, "error")), ("1 error".into(), "0 errors".into()));
    }

    #[test]
    fn sizes_have_one_decimal_place() {
        let cases = [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1536, "1.5 KiB")];
        for (bytes, text) in cases {
            assert_eq!(size(bytes), text);
        }
        assert_eq!(size(1 << 20), "1.0 MiB");
        assert_eq!(size((1 << 20) - 1), "1023.9 KiB");
        assert_eq!(size(u64::MAX), "16383.9 PiB");
    }

    #[test]
    fn bytes_are_encoded_as_base64_and_text() {
        let cases =
            [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foob", "Zm9vYg==")];
        for (bytes, encoded) in cases {
            assert_eq!(base64(bytes.as_bytes()), encoded);
            assert_eq!(decode_base64(encoded).as_deref(), Some(bytes.as_bytes()));
        }
        assert_eq!(base64(b"\xfb\xff"), "+/8=");
        // The unused bits of the last digit are ignored.
        assert_eq!(decode_base64("Zh=="), decode_base64("Zg=="));
        assert_eq!(decode_base64("+/9="), Some(b"\xfb\xff".to_vec()));
        let bad_padding = ["Z", "Zg", "Zg=", "Z===", "====", "Zg==Zg==", "Z=g=", "Zm9v===="];
        for bad in bad_padding.into_iter().chain(["Zm9*", "-_8=", "Zm9v\n", "Zm 9"]) {
            assert_eq!(decode_base64(bad), None, "{bad}");
        }
        assert_eq!(text(b"a\"b\\\n\xff\xc3\xa4"), "a\\\"b\\\\\\n\\xff\u{e4}");
    }

    #[test]
    fn lines_are_broken_between_words() {
        assert_eq!(wrapped("aa bb cc", 5), ["aa bb", "cc"]);
        assert!(wrapped("", 5).is_empty());
        assert_eq!(wrapped("longerthanfive", 5), ["longerthanfive"]);
    }
}
