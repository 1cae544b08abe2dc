//! Tests of master keys, key blocks and encrypted envelopes.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    compressed::{noise, rows},
    *,
};
use crate::entry::{Entry, EntryId};

const ID: EntryId = EntryId { index: 7, term: 2, tag: 5 };

/// Returns settings with one master key for each byte, which fills the key.
fn keys(bytes: &[u8]) -> Settings {
    Settings {
        keys: bytes.iter().map(|&byte| MasterKey::new([byte; 32])).collect(),
        ..compressing()
    }
}

fn codec() -> Codec {
    Codec::create(&keys(&[1]), LOG).unwrap()
}

/// The expected id was computed with an independent implementation of HKDF.
#[test]
fn key_from_a_file_has_the_specified_id_and_is_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("key"), RAW).unwrap();
    let key = MasterKey::from_file(dir.path().join("key")).unwrap();
    assert_eq!(key.to_hex(), HEX);
    assert_eq!(format!("{key:?}"), "MasterKey { id: KeyId(12cddfe023c57d8e), .. }");
    assert_ne!(MasterKey::generate().unwrap().id(), MasterKey::generate().unwrap().id());
}

#[test]
fn entries_round_trip_and_hide_their_payloads_and_checksums() {
    let codec = codec();
    let payloads = [Vec::new(), b"canary".to_vec(), rows(300), rows(5000), noise(5000)];
    // More entries than one call to the block cipher takes.
    let entries = payloads.iter().cycle().zip(0..150).map(|(p, at)| Entry::new(at, 1, p.clone()));
    let entries: Vec<_> = entries.collect();
    let contents = || entries.iter().map(|entry| (entry.id, codec.compress(entry.payload.clone())));
    let batches = [(); 2].map(|()| codec.encode_entries(LOG, contents()).unwrap());
    let (mut nonces, mut checksums) = (BTreeSet::new(), BTreeSet::new());
    let mut decoder = open(&keys(&[1]), codec.encoding()).unwrap().decoder();
    for batch in &batches {
        assert_eq!(batch.len(), entries.len());
        for (Stored { envelope, checksum }, Entry { id, payload }) in batch.iter().zip(&entries) {
            assert_eq!(decoder.entry(LOG, *id, envelope, Some(*checksum)).as_ref(), Ok(payload));
            assert_eq!(codec.plain_crc(*checksum), crc32fast::hash(payload));
            assert_eq!(envelope.len() == payload.len() + 41, id.index % 5 != 3, "{id:?}");
            assert!(!envelope.windows(6).any(|part| part == b"canary" || part == b"\"state"));
            assert!(nonces.insert(envelope.slice(1..25)) && checksums.insert(checksum.0));
        }
    }
}

#[test]
fn entry_is_rejected_after_any_change_and_in_any_other_place() {
    let codec = codec();
    let good = codec.encode_entry(LOG, &Entry::with_id(ID, "payload")).unwrap().envelope;
    let decodes = |log_id, id, envelope: &[u8]| {
        codec.decoder().entry(log_id, id, &Bytes::copy_from_slice(envelope), None).is_ok()
    };
    assert!(decodes(LOG, ID, &good));
    for bit in 0..good.len() * 8 {
        let mut changed = good.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(!decodes(LOG, ID, &changed) && !decodes(LOG, ID, &good[..bit / 8]), "bit {bit}");
    }
    for id in [EntryId { index: 8, ..ID }, EntryId { term: 3, ..ID }, EntryId { tag: 0, ..ID }] {
        assert!(!decodes(LOG, id, &good), "{id:?}");
    }
    assert!(!decodes(LOG.of_group(1), ID, &good), "another group");
    assert!(!decodes(LOG, ID, b"\0an unencrypted envelope that is long enough for a tag"));
    assert!(self::codec().decoder().entry(LOG, ID, &good, None).is_err(), "another data key");
}

#[test]
fn slot_is_bound_to_its_group_number_and_class_and_is_never_compressed() {
    let (codec, value) = (codec(), Bytes::from(rows(4096)));
    let stored = codec.encrypt(Context::slot(LOG, 3, true), value.clone()).unwrap();
    assert_eq!(stored.len(), 4096 + Mode::Encrypted.slot_overhead());
    assert_eq!(codec.decrypt(Context::slot(LOG, 3, true), &stored), Ok(value.clone()));
    for (log_id, key, is_promise) in [(LOG.of_group(1), 3, true), (LOG, 4, true), (LOG, 3, false)] {
        assert_eq!(
            codec.decrypt(Context::slot(log_id, key, is_promise), &stored),
            Err(InvalidEnvelope)
        );
    }
    assert_eq!(codec.decrypt(Context::slot(LOG, 3, true), &value), Err(InvalidEnvelope));
}

#[test]
fn rotation_rewraps_the_same_data_key() {
    let old = codec();
    let stored = old.encode_entry(LOG, &Entry::with_id(ID, "payload")).unwrap();
    assert_eq!(open(&keys(&[1, 2]), old.encoding()).unwrap().encoding(), old.encoding());
    let rotated = open(&keys(&[2, 3, 1]), old.encoding()).unwrap().encoding();
    assert_eq!(rotated.key_id(), Some(MasterKey::new([2; 32]).id()));
    let new = open(&keys(&[2]), rotated).unwrap();
    assert_eq!(new.decoder().entry(LOG, ID, &stored.envelope, None).unwrap(), "payload");
    assert_eq!(new.plain_crc(stored.checksum), crc32fast::hash(b"payload"));
    assert!(matches!(open(&keys(&[1]), rotated), Err(Error::Key { .. })));
}

#[test]
fn missing_and_wrong_keys_are_named_and_an_unencrypted_directory_rejects_keys() {
    let encoding = codec().encoding();
    let id = |byte| MasterKey::new([byte; 32]).id().to_string();
    for (given, text) in [(&[][..], "no key was given".to_owned()), (&[2], id(2)), (&[2, 3], id(3))]
    {
        let error = open(&keys(given), encoding).unwrap_err();
        assert!(matches!(error, Error::Key { why: KeyError::Missing { .. }, .. }), "{error}");
        let message = error.to_string();
        assert!(["n1/7.wal", &id(1), &text].iter().all(|part| message.contains(part)), "{message}");
    }
    for encoding in [Encoding::Plain, Encoding::Compressed] {
        assert!(matches!(open(&keys(&[1]), encoding), Err(Error::Options { .. })));
    }
}

#[test]
fn key_block_distinguishes_damage_from_tampering_and_belongs_to_one_directory() {
    let block = codec().encoding().key_block().unwrap();
    let is_refused = |block, log_id| {
        let opened = Codec::open(&keys(&[1]), &Encoding::Encrypted(block), log_id, Path::new(""));
        opened.is_err_and(|error| matches!(error, Error::Key { .. }))
    };
    assert_eq!(KeyBlock::decode(block.as_bytes()), Some(block));
    assert!(!is_refused(block, LOG.of_group(u32::MAX)));
    assert!(is_refused(block, LogId(*b"0123x56789abcdef")));
    for at in 0..80 {
        let mut bytes = *block.as_bytes();
        bytes[at] ^= 1;
        assert_eq!(KeyBlock::decode(&bytes), None, "byte {at}");
        let crc = crc32fast::hash(&bytes[..80]);
        bytes[80..].copy_from_slice(&crc.to_le_bytes());
        assert!(is_refused(KeyBlock::decode(&bytes).unwrap(), LOG), "byte {at}");
    }
}
