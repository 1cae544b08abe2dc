//! Removes ranges from random write histories and checks which groups are reported as affected.

use std::collections::BTreeMap;

use super::*;
use crate::{
    batch::groups::{NewGroup, SharedState, changes::GroupChange},
    fs::sim::Rng,
};

/// One record of a segment.
#[derive(Clone, Debug)]
enum Item {
    Row(GroupNumber, u64),
    Batch(u64, GroupChanges),
    Marker(u64, GroupChanges),
}

/// A model of an undamaged segment and its writer.
struct History {
    rng: Rng,
    items: Vec<Item>,
    /// The sequence number of each live group's last write.
    alive: BTreeMap<GroupNumber, u64>,
    seq: u64,
    next: GroupNumber,
    /// The sequence number of the previous marker. The next two fields list changes since then.
    since: u64,
    created: Vec<GroupNumber>,
    destroyed: Vec<GroupNumber>,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let next = 1 + u32::try_from(rng.below(6)).expect("small");
        let alive: BTreeMap<GroupNumber, u64> =
            (0..next).map(|n| (n, rng.below(10) as u64)).collect();
        let items = alive.iter().map(|(&number, &wrote)| Item::Row(number, wrote)).collect();
        let (created, destroyed) = (Vec::new(), Vec::new());
        let mut new = Self { rng, items, alive, seq: 9, next, since: 0, created, destroyed };
        // Batches copied from the predecessor, then the initial marker, which lists all groups.
        for _ in 0..new.rng.below(3) {
            new.write(false);
        }
        new.marker(true);
        for _ in 0..3 + new.rng.below(12) {
            new.write(true);
        }
        new
    }

    /// Writes a batch for one or two groups. It may also destroy them or create another group.
    fn write(&mut self, is_marked: bool) {
        self.seq += 1;
        let seq = self.seq;
        let what = self.rng.below(10);
        let mut numbers: Vec<GroupNumber> = self.alive.keys().copied().collect();
        self.rng.shuffle(&mut numbers);
        numbers.truncate(1 + self.rng.below(3) / 2);
        numbers.sort_unstable();
        let mut all: Vec<GroupChange> = Vec::new();
        for &number in &numbers {
            let wrote = self.alive.insert(number, seq).unwrap_or_default();
            let link = if wrote == 0 { 0 } else { seq_distance(seq, wrote) };
            let is_destroyed = what == 0 && is_marked && number != 0;
            if is_destroyed {
                self.alive.remove(&number);
                self.created.retain(|created| *created != number);
                self.destroyed.push(number);
            }
            all.push(GroupChange { number, link, is_destroyed, ..GroupChange::default() });
        }
        if what == 1 {
            let created = Some(Box::new(NewGroup { key: 7, first: 1 }));
            all.push(GroupChange { number: self.next, created, ..GroupChange::default() });
            self.alive.insert(self.next, seq);
            self.created.push(self.next);
            self.next += 1;
        }
        self.items.push(Item::Batch(seq, GroupChanges::Many(all)));
        if is_marked && (what < 4 || self.rng.below(5) == 0) {
            self.marker(false);
        }
    }

    fn marker(&mut self, all: bool) {
        let (seq, since) = (self.seq, self.since);
        let wrote = self.alive.iter().filter(|(_, wrote)| all || **wrote > since);
        let wrote = wrote.map(|(&number, &wrote)| (number, seq_distance(seq, wrote))).collect();
        let added: Vec<GroupNumber> =
            self.alive.keys().copied().filter(|number| *number > 0).collect();
        let created = std::mem::take(&mut self.created);
        let created = if all { added } else { created };
        let summary = MarkerSummary {
            since: (!all).then_some(since),
            shared: SharedState::default(),
            writers: wrote,
            created: created.iter().map(|&n| (n, NewGroup { key: 7, first: 1 })).collect(),
            destroyed: std::mem::take(&mut self.destroyed),
            hard_states: Vec::new(),
        };
        self.items.push(Item::Marker(seq, GroupChanges::Marker(Box::new(summary))));
        self.since = seq;
    }
}

/// Runs the attribution with the items `from..to` replaced by a gap.
fn ask(items: &[Item], (from, to): (usize, usize)) -> GapAttribution {
    let mut whose = GapAttribution::default();
    whose.begin_segment();
    let (mut before, mut is_stated) = (None, false);
    let lost = |before| LostRange { segment: 1, from: 0, to: 1, prev_seq: before };
    for (at, item) in items.iter().enumerate() {
        let is_row = matches!(item, Item::Row(..));
        if !is_row && !std::mem::replace(&mut is_stated, true) {
            whose.end_state();
        }
        if at == from {
            whose.add_gap(lost(before.filter(|_| !is_row)));
        }
        if (from..to).contains(&at) {
            continue;
        }
        match item {
            Item::Row(number, wrote) => {
                whose.observe_row(*number, *wrote);
                before = Some(9);
            }
            Item::Batch(seq, deeds) | Item::Marker(seq, deeds) => {
                whose.observe(*seq, deeds);
                before = Some(*seq);
            }
        }
    }
    whose
}

#[test]
fn whoever_lost_a_batch_is_named_and_nobody_else() {
    let (mut told, mut untold) = (0, 0);
    for seed in 0..20_000 {
        let mut history = History::new(seed);
        let items = std::mem::take(&mut history.items);
        let from = history.rng.below(items.len());
        let to = (from + 1 + history.rng.below(4)).min(items.len());
        let lost = &items[from..to];
        let writers = lost.iter().flat_map(|item| match item {
            Item::Row(number, _) => vec![*number],
            Item::Batch(_, deeds) => deeds.per_group().iter().map(|done| done.number).collect(),
            Item::Marker(..) => Vec::new(),
        });
        let truth: BTreeSet<GroupNumber> =
            writers.filter(|number| history.alive.contains_key(number)).collect();
        let whose = ask(&items, (from, to));
        let is_marker = |item: &Item| matches!(item, Item::Marker(..));
        if whose.first_unattributed().is_some() {
            untold += 1;
            // A marker starts a new page, so a later marker always attributes a one-page gap.
            let one_page = !lost[1..].iter().any(is_marker);
            let is_followed = items[to..].iter().any(is_marker);
            let is_nothing = lost.iter().all(is_marker);
            assert!(
                !one_page || !is_followed || is_nothing,
                "seed {seed}: {from}..{to} {items:#?}"
            );
            let hit = |number: &GroupNumber| whose.impact_on(*number) != GapImpact::Unaffected;
            assert!(truth.iter().all(hit), "seed {seed}: {from}..{to} {items:#?}");
            continue;
        }
        told += 1;
        let hits: BTreeSet<GroupNumber> = whose.affected_groups().keys().copied().collect();
        assert_eq!(hits, truth, "seed {seed}: {from}..{to} of {items:#?}");
    }
    assert!(told > 5_000, "{told} gaps attributed, {untold} unattributed");
}
