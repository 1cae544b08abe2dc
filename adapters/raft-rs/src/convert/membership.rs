//! The stored form of a membership: its index, then its `ConfState` as a protobuf message.
//!
//! No encoding trait is implemented by the types of every revision and codec of raft-rs, so this
//! module handles the five fields itself. It writes the same bytes as the selected codec. Only prost
//! packs the lists, and both forms are read.

use bytes::Bytes;
use hardlog::Index;
use tikv_raft::eraftpb::ConfState;

use crate::error::{Error, Result};

const IS_PACKED: bool = cfg!(feature = "prost-codec");

/// The wire types, in the low bits of a field's key.
const VARINT: u64 = 0;
const DELIMITED: u64 = 2;
const WIRE_TYPE_BITS: u32 = 3;

/// The field numbers.
const VOTERS: u64 = 1;
const LEARNERS: u64 = 2;
const VOTERS_OUTGOING: u64 = 3;
const LEARNERS_NEXT: u64 = 4;
const AUTO_LEAVE: u64 = 5;

/// The bit of a varint's byte that announces another byte.
const CONTINUES: u8 = 0x80;

/// Encodes a membership and the index as of which it is valid.
pub(crate) fn encode_membership(index: Index, members: &ConfState) -> Bytes {
    let mut out = index.to_le_bytes().to_vec();
    put_list(&mut out, VOTERS, &members.voters);
    put_list(&mut out, LEARNERS, &members.learners);
    put_list(&mut out, VOTERS_OUTGOING, &members.voters_outgoing);
    put_list(&mut out, LEARNERS_NEXT, &members.learners_next);
    if members.auto_leave {
        put_field(&mut out, AUTO_LEAVE, VARINT, 1);
    }
    out.into()
}

/// Decodes the output of [`encode_membership`].
///
/// # Errors
/// `ForeignConfState` for any other input.
pub(crate) fn decode_membership(bytes: &[u8]) -> Result<(Index, ConfState)> {
    let foreign = |why: &str| Error::ForeignConfState(why.to_owned());
    let (index, mut input) = bytes.split_first_chunk().ok_or_else(|| foreign("too short"))?;
    let mut members = ConfState::default();
    while !input.is_empty() {
        take_field(&mut input, &mut members).ok_or_else(|| foreign("invalid protobuf field"))?;
    }
    Ok((Index::from_le_bytes(*index), members))
}

fn put_list(out: &mut Vec<u8>, field: u64, ids: &[u64]) {
    if IS_PACKED && !ids.is_empty() {
        let mut packed = Vec::new();
        ids.iter().for_each(|id| put_varint(&mut packed, *id));
        put_field(out, field, DELIMITED, packed.len() as u64);
        out.extend(packed);
    } else {
        ids.iter().for_each(|id| put_field(out, field, VARINT, *id));
    }
}

fn put_field(out: &mut Vec<u8>, field: u64, wire_type: u64, value: u64) {
    put_varint(out, field << WIRE_TYPE_BITS | wire_type);
    put_varint(out, value);
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= u64::from(CONTINUES) {
        out.push(value.to_le_bytes()[0] | CONTINUES);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Reads one field into `members`. As in protobuf, an unknown field is skipped.
fn take_field(input: &mut &[u8], members: &mut ConfState) -> Option<()> {
    let key = take_varint(input)?;
    let value = take_varint(input)?;
    let field = key >> WIRE_TYPE_BITS;
    let list = match field {
        0 => return None,
        VOTERS => Some(&mut members.voters),
        LEARNERS => Some(&mut members.learners),
        VOTERS_OUTGOING => Some(&mut members.voters_outgoing),
        LEARNERS_NEXT => Some(&mut members.learners_next),
        _ => None,
    };
    match (key % (1 << WIRE_TYPE_BITS), list) {
        (VARINT, Some(list)) => list.push(value),
        (VARINT, None) if field == AUTO_LEAVE => members.auto_leave = value != 0,
        (VARINT, None) => {}
        (DELIMITED, list) => {
            let mut packed = input.split_off(..usize::try_from(value).ok()?)?;
            if let Some(list) = list {
                while !packed.is_empty() {
                    list.push(take_varint(&mut packed)?);
                }
            }
        }
        _ => return None,
    }
    Some(())
}

fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & !CONTINUES) << shift;
        if byte & CONTINUES == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use protobuf::Message;

    use super::*;

    #[test]
    fn a_membership_has_the_bytes_of_the_codec_and_round_trips() {
        let mut joint = ConfState::from(([1, 127, 128, u64::MAX], 1000..1100));
        joint.voters_outgoing = vec![1, 5];
        joint.learners_next = vec![5];
        joint.auto_leave = true;
        for members in [ConfState::default(), ConfState::from(([1], [])), joint] {
            let bytes = encode_membership(9, &members);
            assert_eq!(bytes[8..], members.write_to_bytes().unwrap());
            assert!(decode_membership(&bytes[..bytes.len() - 1]).is_err());
            assert_eq!(decode_membership(&bytes).unwrap(), (9, members));
        }
    }

    #[test]
    fn unknown_fields_are_skipped_and_invalid_ones_rejected() {
        let decode = |fields: &[u8]| decode_membership(&[&[0; 8], fields].concat());
        assert_eq!(decode(b"\x30\x07\x3A\x01\xFF\x08\x02").unwrap().1.voters, [2]);
        for fields in [&b"\0\0"[..], b"\x0A\xFF\xFF\x7F", b"\x0A\x01\x80", b"\x0B\0", &[0xFF; 11]] {
            assert!(decode(fields).is_err(), "{fields:?}");
        }
    }
}
