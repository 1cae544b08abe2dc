//! Stores a slot value as its difference from the last complete one in a packed batch.
//!
//! ```text
//!   base    prefix │ old bytes │ suffix
//!   patch   prefix length (u8) │ suffix length (u8) │ new bytes
//! ```
//!
//! Some applications put a similar value in the same slot of every group. The patch is a section, so
//! the header's CRC covers it, and the value is intact exactly if its base is.
//!
//! INVARIANT: a patch is shorter than an ordinary Meta section. A promise slot is never patched,
//! because damage to a base affects every group that patches it.

use super::slot_value::SlotValue;

/// The most new bytes in a patch.
const NEW_LEN_MAX: usize = 24;
/// The longest base. This limits the memory that a short section can claim.
const BASE_LEN_MAX: usize = 64;

/// The difference between a slot value and its base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotPatch<'a> {
    /// The lengths of the prefix and the suffix that the value shares with the base.
    pub(super) shared: [u8; 2],
    pub(super) new: &'a [u8],
}

impl<'a> SlotPatch<'a> {
    /// Returns the patch that turns `base` into `value`, if they are similar enough.
    #[inline(always)]
    pub(super) fn between(base: &[u8], value: &'a [u8]) -> Option<Self> {
        if base.len() > BASE_LEN_MAX {
            return None;
        }
        let prefix = common_prefix_len(base, value);
        let suffix = common_suffix_len(base, value).min(base.len().min(value.len()) - prefix);
        let shared = [u8::try_from(prefix).ok()?, u8::try_from(suffix).ok()?];
        Self { shared, new: &value[prefix..value.len() - suffix] }.checked(base.len())
    }

    /// Parses the content of a section whose base has `base_len` bytes.
    pub(super) fn parse(content: &'a [u8], base_len: usize) -> Option<Self> {
        let (&shared, new) = content.split_first_chunk()?;
        Self { shared, new }.checked(base_len)
    }

    fn checked(self, base_len: usize) -> Option<Self> {
        let fits_base = (self.len() - self.new.len()..=BASE_LEN_MAX).contains(&base_len);
        (fits_base && self.new.len() <= NEW_LEN_MAX).then_some(self)
    }

    /// The length of the value.
    pub(super) const fn len(self) -> usize {
        self.shared[0] as usize + self.new.len() + self.shared[1] as usize
    }

    /// Returns the value. `base` must have the length that the patch was checked against.
    pub(super) fn apply(self, base: &[u8]) -> SlotValue {
        let [prefix, suffix] = self.shared.map(usize::from);
        let mut value = [0; BASE_LEN_MAX + NEW_LEN_MAX];
        let mut len = 0;
        for part in [&base[..prefix], self.new, &base[base.len() - suffix..]] {
            value[len..][..part.len()].copy_from_slice(part);
            len += part.len();
        }
        SlotValue::copy_of(&value[..len])
    }
}

#[inline(always)]
fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let mut len = 0;
    for (a, b) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
        match u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b) {
            0 => len += 8,
            bits => return len + bits.trailing_zeros() as usize / 8,
        }
    }
    len + a[len..].iter().zip(&b[len..]).take_while(|(a, b)| a == b).count()
}

#[inline(always)]
fn common_suffix_len(a: &[u8], b: &[u8]) -> usize {
    let mut len = 0;
    for (a, b) in a.as_rchunks().1.iter().rev().zip(b.as_rchunks().1.iter().rev()) {
        match u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b) {
            0 => len += 8,
            bits => return len + bits.leading_zeros() as usize / 8,
        }
    }
    len + a.iter().rev().zip(b.iter().rev()).skip(len).take_while(|(a, b)| a == b).count()
}
