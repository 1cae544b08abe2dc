//! Transcodes UTF-16 input to UTF-8 for `lines`.
//!
//! A byte order mark selects the encoding and is stripped. UTF-16 without a mark is detected from
//! the zero byte in each of the first two characters. All other input passes through unchanged, and
//! `lines` reports any invalid UTF-8.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, UTF_16BE, UTF_16LE};

/// The encoding of the input.
enum Encoding {
    /// UTF-8 or binary data, which is passed through.
    Plain,
    /// The decoder keeps an incomplete character until more input arrives. It is never told that
    /// the input has ended, because a followed file may still grow.
    Utf16(Decoder),
}

/// A reader that yields UTF-8 and counts the source bytes consumed.
pub(crate) struct Decoded<R> {
    from: R,
    encoding: Option<Encoding>,
    /// Decoded bytes. Those from `decoded_at` onwards have not been consumed yet.
    decoded: Vec<u8>,
    decoded_at: usize,
    /// The number of source bytes consumed.
    consumed: u64,
}

impl<R: BufRead> Decoded<R> {
    pub(crate) fn new(from: R) -> Self {
        Self { from, encoding: None, decoded: Vec::new(), decoded_at: 0, consumed: 0 }
    }

    /// Replaces the source with a reader that is positioned where the previous one ended.
    pub(crate) fn replace_source(&mut self, from: R) {
        self.from = from;
    }

    pub(crate) fn consumed(&self) -> u64 {
        self.consumed
    }

    /// Detects the encoding from the first four bytes, or from fewer if the input is shorter.
    fn detect_encoding(&mut self) -> io::Result<()> {
        let mut prefix = [0; 4];
        let mut len = 0;
        while len < prefix.len() {
            match self.from.read(&mut prefix[len..]) {
                Ok(0) => break,
                Ok(read) => len += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if len == 0 {
            return Ok(());
        }
        self.consumed += len as u64;
        let prefix = &prefix[..len];
        let letter = |byte: u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
        let utf16 = |form: &'static encoding_rs::Encoding| {
            Encoding::Utf16(form.new_decoder_without_bom_handling())
        };
        let (mut encoding, bom_len) = match *prefix {
            [0xef, 0xbb, 0xbf, ..] => (Encoding::Plain, 3),
            [0xff, 0xfe, ..] => (utf16(UTF_16LE), 2),
            [0xfe, 0xff, ..] => (utf16(UTF_16BE), 2),
            [a, 0, b, 0] if letter(a) && letter(b) => (utf16(UTF_16LE), 0),
            [0, a, 0, b] if letter(a) && letter(b) => (utf16(UTF_16BE), 0),
            _ => (Encoding::Plain, 0),
        };
        let text = &prefix[bom_len..];
        match &mut encoding {
            Encoding::Plain => self.decoded.extend_from_slice(text),
            Encoding::Utf16(decoder) => decode(decoder, text, &mut self.decoded),
        }
        self.encoding = Some(encoding);
        Ok(())
    }
}

/// Decodes all of `bytes`, and replaces the contents of `out` with the result.
fn decode(decoder: &mut Decoder, bytes: &[u8], out: &mut Vec<u8>) {
    let len_max = decoder.max_utf8_buffer_length(bytes.len());
    out.resize(len_max.expect("a buffer is far smaller than the address space"), 0);
    let (_, _, len, _) = decoder.decode_to_utf8(bytes, out, false);
    out.truncate(len);
}

impl<R: BufRead> BufRead for Decoded<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.encoding.is_none() {
            self.detect_encoding()?;
        }
        if self.decoded_at == self.decoded.len() {
            self.decoded.clear();
            self.decoded_at = 0;
            match &mut self.encoding {
                Some(Encoding::Plain) => return self.from.fill_buf(),
                // A partial code unit yields no output, and an empty buffer would signal end of
                // file.
                Some(Encoding::Utf16(decoder)) => {
                    while self.decoded.is_empty() {
                        let bytes = self.from.fill_buf()?;
                        if bytes.is_empty() {
                            break;
                        }
                        decode(decoder, bytes, &mut self.decoded);
                        let len = bytes.len();
                        self.from.consume(len);
                        self.consumed += len as u64;
                    }
                }
                None => {}
            }
        }
        Ok(self.decoded.get(self.decoded_at..).unwrap_or_default())
    }

    fn consume(&mut self, amount: usize) {
        if self.decoded_at < self.decoded.len() {
            self.decoded_at += amount;
        } else {
            self.consumed += amount as u64;
            self.from.consume(amount);
        }
    }
}

impl<R: BufRead> Read for Decoded<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let mut from = self.fill_buf()?;
        let read = from.read(buf)?;
        self.consume(read);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    fn text(bytes: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        // A one-byte buffer splits every code unit across two reads.
        Decoded::new(BufReader::with_capacity(1, bytes)).read_to_end(&mut text).unwrap();
        text
    }

    #[test]
    fn every_unicode_form_gives_the_same_text() {
        let expected = "002163 TERM S1 → Candidate 🙂\r\nnext";
        let units = || std::iter::once('\u{feff}').chain(expected.chars()).collect::<String>();
        let low: Vec<u8> = units().encode_utf16().flat_map(u16::to_le_bytes).collect();
        let high: Vec<u8> = units().encode_utf16().flat_map(u16::to_be_bytes).collect();
        for saved in [expected.as_bytes(), units().as_bytes(), &low, &high, &low[2..], &high[2..]] {
            assert_eq!(String::from_utf8_lossy(&text(saved)), expected);
        }
    }

    #[test]
    fn binary_input_passes_through_and_invalid_utf_16_is_replaced() {
        for bytes in [&b""[..], b"a", b"\0\x01\x02\x03\x04", b"ab\xff\xfecd", b"\xef\xbb"] {
            assert_eq!(text(bytes), bytes);
        }
        // An unpaired surrogate, and an incomplete code unit at the end.
        assert_eq!(text(b"\xff\xfea\0\0\xd8b\0c"), "a\u{fffd}b".as_bytes());
        assert_eq!(text(b"\xfe\xff\xdc\0\0b"), "\u{fffd}b".as_bytes());
        // Only the first byte order mark is stripped.
        assert_eq!(text(b"\xff\xfe\xff\xfea\0"), "\u{feff}a".as_bytes());
        assert_eq!(text(b"\xef\xbb\xbfa\xff"), b"a\xff");
    }

    #[test]
    fn a_growing_source_may_end_within_a_character() {
        let saved: Vec<u8> = "\u{feff}a🙂b".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for len in 2..saved.len() {
            let mut decoded = Decoded::new(&saved[..len]);
            let mut text = Vec::new();
            decoded.read_to_end(&mut text).unwrap();
            assert_eq!(decoded.consumed(), len as u64);
            decoded.replace_source(&saved[len..]);
            decoded.read_to_end(&mut text).unwrap();
            assert_eq!(text, "a🙂b".as_bytes(), "{len}");
        }
    }
}
