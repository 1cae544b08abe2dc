//! Tests of modes, compression and key files. The submodule tests encryption.

#[cfg(feature = "encryption")]
mod encrypted;

use std::path::Path;

#[cfg(feature = "compression")]
use super::codec::Stored;
use super::*;
use crate::{
    entry::LogId,
    error::{Error, KeyError},
};

const LOG: LogId = LogId(*b"0123456789abcdef");
/// A key whose encodings use every kind of digit, and whose last byte is a newline.
const RAW: &[u8; 32] = b"\xfb\xef\xff 23456789abcdefghijklmnopqrs\n";
const HEX: &str = "fbefff2032333435363738396162636465666768696a6b6c6d6e6f707172730a";
const BASE64: &str = "++//IDIzNDU2Nzg5YWJjZGVmZ2hpamtsbW5vcHFycwo=";

fn open(settings: &Settings, encoding: Encoding) -> crate::Result<Codec> {
    Codec::open(settings, &encoding, LOG, Path::new("n1/7.wal"))
}

fn compressing() -> Settings {
    Settings { compression: true, creates_envelopes: true, ..Settings::default() }
}

#[test]
fn key_files_are_accepted_in_every_form() {
    let (upper, url_safe) = (HEX.to_uppercase(), BASE64.replace('+', "-").replace('/', "_"));
    let mixed = BASE64.replacen('+', "-", 1).replacen('/', "_", 1);
    let indented = format!(" \t{BASE64} ");
    let unpadded = [BASE64, &url_safe].map(|text| text.trim_end_matches('='));
    let texts = [HEX, &upper, BASE64, &url_safe, &mixed, &indented, unpadded[0], unpadded[1]];
    for form in texts.map(str::as_bytes).into_iter().chain([&RAW[..]]) {
        for start in ["", "\u{feff}"] {
            for end in ["", "\n", "\r", "\r\n"] {
                let file = [start.as_bytes(), form, end.as_bytes()].concat();
                assert_eq!(key_file::parse(&file), Some(*RAW), "{}", file.escape_ascii());
            }
        }
    }
    for text in texts.map(|text| [format!("\u{feff}{text}\r\n"), text.to_owned()]).concat() {
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = little.chunks(2).flat_map(|pair| [pair[1], pair[0]]).collect();
        assert_eq!([key_file::parse(&little), key_file::parse(&big)], [Some(*RAW); 2], "{text}");
    }
    // The bytes at either end of a raw key are never mistaken for decoration.
    let raw = [&b"\xef\xbb\xbf"[..], &[b' '; 28], b"\r"].concat();
    for end in [&b""[..], b"\n", b"\r\n"] {
        assert_eq!(key_file::parse(&[&raw, end].concat()).unwrap()[..], raw);
    }
}

#[test]
fn other_key_files_get_an_error_that_names_the_file_and_not_its_contents() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("master.key");
    let files = [
        String::new(),
        "correct horse battery staple\n".into(),
        HEX[..63].into(),
        HEX[..33].into(),
        format!("{HEX}00"),
        format!("{}g", &HEX[..63]),
        format!("{HEX}\n{HEX}\n"),
        format!("{HEX}{}x", " ".repeat(5000)),
        BASE64.replace('=', "A"),
        format!("{}B=", &BASE64[..42]),
        format!("{}B", &BASE64[..42]),
        format!("{}A=", &BASE64[..41]),
        format!("{}A==", &BASE64[..41]),
        format!("{BASE64}="),
        BASE64.replace('I', " "),
        BASE64.replace('+', ","),
        format!("+{}", &HEX[1..]),
    ];
    for contents in files {
        std::fs::write(&path, &contents).unwrap();
        let error = MasterKey::from_file(&path).unwrap_err();
        assert!(matches!(error, Error::Key { why: KeyError::Malformed, .. }), "{contents}");
        let text = format!("{error} {error:?}");
        assert!(["master.key", "raw", "hex", "base64"].iter().all(|word| text.contains(word)));
        assert!(contents.is_empty() || !text.contains(&contents[..16]), "{text}");
    }
    let error = MasterKey::from_file(dir.path().join("absent.key")).unwrap_err();
    assert!(matches!(error, Error::Key { why: KeyError::Unreadable(_), .. }), "{error}");
}

#[test]
fn a_secret_in_place_of_a_file_name_is_not_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let in_dir = |name| dir.path().join(name).display().to_string();
    for secret in [HEX, BASE64, "/short+secret", "hunter2", &in_dir(HEX)] {
        let error = MasterKey::from_file(secret).unwrap_err();
        assert!(!format!("{error} {error:?}").contains(&secret[1..]), "{error}");
    }
    for name in ["absent.key", &in_dir("absent")] {
        assert!(MasterKey::from_file(name).unwrap_err().to_string().contains(name));
    }
}

#[cfg(feature = "encryption")]
#[test]
fn printable_and_constant_keys_are_weak() {
    for bytes in [*b"Error: permission denied (403).\n", [0; 32], [0xff; 32]] {
        assert!(MasterKey::new(bytes).weakness().is_some(), "{bytes:?}");
    }
    assert_eq!(MasterKey::new(*RAW).weakness(), None);
}

#[test]
fn contradictory_features_are_invalid() {
    assert_eq!(Encoding::decode(PACKED | 1, &[]), Some(Encoding::Packed));
    assert_eq!(Encoding::decode(PACKED | ENVELOPES, &[]), None);
    assert_eq!(Encoding::decode(1, &[]), Some(Encoding::Plain));
    assert_eq!(Encoding::decode(ENVELOPES, &[]), Some(Encoding::Compressed));
    assert_eq!(Encoding::decode(ENCRYPTED, &[]), None);
    assert_eq!(Encoding::decode(ENVELOPES | ENCRYPTED, &[0; KEY_BLOCK_LEN]), None);
}

#[cfg(not(feature = "compression"))]
#[test]
fn build_without_the_features_refuses_their_directories_and_options() {
    for encoding in [Encoding::Compressed, Encoding::Packed] {
        assert!(matches!(open(&Settings::default(), encoding), Err(Error::NewerFormat { .. })));
    }
    assert!(matches!(open(&compressing(), Encoding::Plain), Err(Error::Options { .. })));
    assert!(matches!(Codec::create(&compressing(), LOG), Err(Error::Options { .. })));
    assert!(matches!(MasterKey::generate(), Err(Error::Options { .. })));
}

#[cfg(feature = "compression")]
mod compressed {
    use bytes::Bytes;

    use super::*;
    use crate::entry::Entry;

    pub(super) fn rows(len: usize) -> Vec<u8> {
        let row = |n: u64| format!(r#"{{"id":{},"state":"open"}},"#, n * 7919).into_bytes();
        (0..).flat_map(row).take(len).collect()
    }

    pub(super) fn noise(len: usize) -> Vec<u8> {
        let mut rng = crate::rng::Rng::new(1);
        std::iter::repeat_with(|| rng.next_u64().to_le_bytes()).flatten().take(len).collect()
    }

    /// Returns words in random order, which repeat less than rows do.
    fn prose(len: usize) -> Vec<u8> {
        let text = "a the of in is each every batch entry segment header marker checksum offset \
                    length snapshot group leader term index recovery writes syncs holds follows \
                    before after unless because corrupt durable empty first last newest, older.";
        let words: Vec<&str> = text.split_inclusive(' ').collect();
        let word = |byte: u8| words[usize::from(byte) % words.len()].bytes();
        noise(len).into_iter().flat_map(word).take(len).collect()
    }

    #[test]
    fn payloads_are_compressed_if_they_are_long_enough_and_shrink_by_an_eighth() {
        let codec = Codec::create(&compressing(), LOG).unwrap();
        let reopened = open(&Settings::default(), codec.encoding()).unwrap();
        let cases = [
            (Vec::new(), false),
            (vec![0; 511], false),
            (vec![0; 512], true),
            (rows(4096), true),
            (rows(32 << 10), true),
            (prose(96 << 10), true),
            ([noise(48 << 10), rows(16 << 10)].concat(), true),
            ([noise(4000), vec![0; 400]].concat(), false),
            (noise(64 << 10), false),
            // The highest ratio that LZ4 reaches must pass the bound on decompression.
            (vec![0; 4 << 20], true),
        ];
        for (at, (payload, shrinks)) in cases.into_iter().enumerate() {
            let entry = Entry::new(1, 1, payload);
            let Stored { envelope, checksum } = codec.encode_entry(LOG, &entry).unwrap();
            assert_eq!(envelope[0], u8::from(shrinks), "case {at}");
            assert_eq!(envelope.len() < entry.payload.len(), shrinks, "case {at}");
            assert_eq!(codec.plain_crc(checksum), crc32fast::hash(&entry.payload));
            let decoded = reopened.decoder().entry(LOG, entry.id, &envelope, Some(checksum));
            assert!(decoded == Ok(entry.payload.clone()), "case {at}");
            let uncompressed = reopened.encode_entry(LOG, &entry).unwrap().envelope;
            assert_eq!(uncompressed.len(), 1 + entry.payload.len(), "compression is off");
        }
    }

    #[test]
    fn wrong_lengths_formats_and_checksums_are_rejected() {
        let codec = Codec::create(&compressing(), LOG).unwrap();
        let entry = Entry::new(1, 1, rows(4096));
        let Stored { envelope, checksum } = codec.encode_entry(LOG, &entry).unwrap();
        let decode = |envelope: &[u8], checksum| {
            codec.decoder().entry(LOG, entry.id, &Bytes::copy_from_slice(envelope), checksum)
        };
        for len in [0, 4095, 4097, 512 << 20, u32::MAX] {
            let forged = [&[1], &len.to_le_bytes()[..], &envelope[5..]].concat();
            assert_eq!(decode(&forged, None), Err(InvalidEnvelope), "declared {len}");
        }
        for len in 0..envelope.len() {
            assert_eq!(decode(&envelope[..len], None), Err(InvalidEnvelope), "cut at {len}");
        }
        for format in 2..=u8::MAX {
            assert_eq!(decode(&[&[format], &envelope[1..]].concat(), None), Err(InvalidEnvelope));
        }
        assert!(decode(&envelope, Some(checksum)).is_ok());
        assert_eq!(decode(&envelope, Some(PlainChecksum::default())), Err(InvalidEnvelope));
    }
}
