//! Generates histories with the layouts that a few small groups never produce: a State and a first
//! marker of several pages, batches that start on sector boundaries, and a newest segment to which
//! nothing was written. Their applications may also trim without a snapshot.

use hardlog::{
    Class,
    fs::sim::{Rng, SimFs},
};
use hardlog_tests::{evidence, mode::Mode};

use super::history::{self, History, Key, Member, Style};

const SECTOR: usize = 512;
/// The ordered slot whose writes move the next batch to a sector boundary.
const PADDING_SLOT: u64 = 31;
/// The number of logs that write throughout a history. The others are idle.
const ACTIVE_COUNT: usize = 3;

/// The choices of one history.
#[derive(Clone, Copy, Debug)]
struct Layout {
    /// The number of groups, or 0 for a single log.
    group_count: u64,
    /// The length of each log's promise slot, or 0 if it has none.
    promise_len: usize,
    /// Batches start on sector boundaries.
    is_aligned: bool,
    /// The state machines keep their state on disk, and so trim without a snapshot.
    is_state_on_disk: bool,
}

pub(super) fn generate(seed: u64) -> History {
    let mut rng = Rng::new(seed);
    let (group_count, promise_len) = match seed % 4 {
        0 => (48 + rng.next_u64() % 4, 0),
        1 => (0, 4000 + rng.below(97)),
        2 => (5 + rng.next_u64() % 3, 1500 + rng.below(600)),
        _ => (9 + rng.next_u64() % 4, 600 + rng.below(200)),
    };
    let is_aligned = rng.below(3) > 0;
    let is_state_on_disk = rng.below(3) == 0;
    let layout = Layout { group_count, promise_len, is_aligned, is_state_on_disk };
    let mut history = layout.create(seed);
    for _ in 0..1 + rng.below(2) {
        history = history.resume(|fs, members| layout.run(fs, members, &mut rng));
    }
    // The last open either replaces the newest segment or seals it.
    if rng.below(2) == 0 { history.resume(|_, _| {}) } else { history }
}

impl Layout {
    fn create(self, seed: u64) -> History {
        let keys: Vec<Key> = match self.group_count {
            0 => vec![None],
            count => (1..=count).map(Some).collect(),
        };
        let options = history::options(Mode::of_seed(seed / 4), 64 << 10);
        History::write_with(options, Style::of_seed(seed), &keys, |members| {
            history::seed_payloads(members, seed);
            for member in members.iter_mut().filter(|_| self.promise_len > 0) {
                member.set_promise(member.model.payloads().incompressible(seed, self.promise_len));
            }
            rotate(members);
            for member in members.iter_mut().rev().step_by(12) {
                member.append(2);
                member.commit();
            }
        })
    }

    /// Makes the active logs take random steps.
    fn run(self, fs: &SimFs, members: &mut [Member], rng: &mut Rng) {
        if self.is_aligned && self.group_count > 0 {
            align_state(fs, members);
        }
        for _ in 0..8 + rng.below(10) {
            if self.is_aligned && rng.below(2) == 0 {
                align_end(fs, members.last_mut().unwrap());
            }
            let member = &mut members[rng.below(members.len().min(ACTIVE_COUNT))];
            let kept = 2 * (rng.next_u64() % 2);
            match rng.below(20) {
                0..3 => {
                    member.append(2 + rng.next_u64() % 3);
                    member.replace_tail(1 + rng.next_u64() % 2);
                }
                // The entries after an installed snapshot must stay until another one covers them.
                3..6 if self.is_state_on_disk && member.log.snapshot_mark().is_none() => {
                    member.trim_applied(kept);
                }
                3..5 => member.compact(kept),
                5 | 6 => member.set_slot(member.model.payloads().distinct(rng.next_u64(), 30)),
                7 if rng.below(2) == 0 => member.install(),
                8 => rotate(members),
                9..14 => member.commit(),
                _ => member.append(1 + rng.next_u64() % 4),
            }
        }
    }
}

/// Starts a new segment, and deletes those that no log needs.
fn rotate(members: &mut [Member]) {
    members[0].log.rotate_now().unwrap();
    members[0].log.reclaim().unwrap();
}

/// Starts a segment whose last State batch starts on a sector boundary. It lengthens the last row
/// of the batch before, which moves no row to another batch.
pub(super) fn align_state(fs: &SimFs, members: &mut [Member]) {
    for _ in 0..4 {
        rotate(members);
        let headers = evidence::segments(fs).pop().unwrap().headers;
        let before = headers.iter().rev().filter(|header| header.state).nth(1).unwrap();
        let missing = before.end.next_multiple_of(SECTOR) - before.end;
        if missing == 0 {
            return;
        }
        let key = before.groups.values().last().unwrap().unwrap();
        let member = &mut members[usize::try_from(key).unwrap() - 1];
        let len = member.model.promise.as_ref().map_or(0, |value| value.len());
        member.set_promise(member.model.payloads().incompressible(key, len + missing));
    }
    panic!("the last State batch does not start on a sector boundary");
}

/// Writes a batch that ends on a sector boundary, unless it starts a new segment.
fn align_end(fs: &SimFs, member: &mut Member) {
    let envelope_len = if member.log.mode() == hardlog::Mode::Encrypted { 41 } else { 0 };
    // The batch header, the section header and the section precede the value.
    let end = evidence::end_of_log(fs) + 40 + 16 + 24 + envelope_len;
    let value = member.model.payloads().incompressible(0, end.next_multiple_of(SECTOR) - end);
    member.log.save_meta(PADDING_SLOT, Class::Ordered, &value).unwrap();
    member.log.sync().unwrap();
}
