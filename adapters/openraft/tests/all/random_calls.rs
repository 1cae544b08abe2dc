//! Random sequences of log store calls, with a power cut at every mutating disk operation.

use hardlog_effort::payloads::Payloads;
use hardlog_openraft::{Bincode, v0_10::LogStore};
use openraft::{
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{EntryOf, VoteOf},
};

use crate::{
    app::{Advanced, to_ascii},
    log::id,
    now,
    power_cuts::PowerCuts,
};

type C = Advanced;

/// Runs `calls` random calls, and returns the number of crash images checked. Panics with the seed
/// if a power cut violates a guarantee.
fn run_random_calls(seed: u64, calls: u64) -> usize {
    let (mut cuts, log) = PowerCuts::new(seed);
    let mut store = LogStore::<C, Bincode>::inline(log);
    let mut term = 1;
    let payloads = Payloads::new(seed);
    for call in 0..calls {
        let state = now(store.get_log_state()).unwrap();
        let next = state.last_log_id.map_or(0, |last| last.index + 1);
        let first = state.last_purged_log_id.map_or(0, |id| id.index + 1);
        term += u64::from(cuts.below(4) == 0);
        let count = 1 + cuts.below(4) as u64;
        let choice = cuts.below(10);
        let len = [3, 40, 3000, 12_000][cuts.below(4)];
        let line = |index: u64| to_ascii(payloads.of_len(call << 32 | index, len));
        let entry_count = usize::try_from(next - first).unwrap();
        let random_index = first + cuts.below(entry_count + 1) as u64;
        cuts.arm();
        let (must_be_durable, call_name) = match choice {
            0..=3 => {
                let entry_at = |index| EntryOf::<C>::new_normal(id(term, 1, index), line(index));
                let entries: Vec<_> = (next..next + count).map(entry_at).collect();
                now(store.append(entries, IOFlushed::noop())).unwrap();
                (true, "append")
            }
            4 | 5 => {
                now(store.save_vote(&VoteOf::<C>::new_committed(term, count))).unwrap();
                (true, "save_vote")
            }
            6 => {
                let last = random_index.checked_sub(1).map(|index| id(term, 1, index));
                now(store.truncate_after(last)).unwrap();
                (false, "truncate")
            }
            7 => {
                now(store.purge(id(term, 1, random_index))).unwrap();
                (false, "purge")
            }
            8 if count == 1 => {
                now(store.purge(id(term, 1, next + 3))).unwrap();
                (false, "purge past the end")
            }
            _ => {
                now(store.save_committed(Some(id(term, 1, random_index)))).unwrap();
                (false, "save_committed")
            }
        };
        if let Some(log) = cuts.returned(must_be_durable, call_name) {
            store = LogStore::inline(log);
        }
    }
    cuts.compared
}

#[test]
fn acknowledged_writes_survive_power_cuts_in_random_call_sequences() {
    let checked_images: usize = (0..12).map(|seed| run_random_calls(seed, 60)).sum();
    assert!(checked_images > 5000, "only {checked_images} states were compared");
}
