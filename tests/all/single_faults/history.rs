//! Writes Raft histories, and models what each log has acknowledged.

use std::{cell::OnceCell, collections::BTreeMap, io::Write, sync::Arc};

use bytes::Bytes;
use hardlog::{
    Batch, Class, Entry, EntryId, Groups, HardState, Log, Options,
    fs::sim::{Rng, SimFs},
    internal::{Client, OpenraftSlots},
};
use hardlog_effort::payloads::Payloads;
use hardlog_tests::mode::{Mode, ModeOptions};

/// The key of a group, or `None` for the default log.
pub(super) type Key = Option<u64>;

/// The ordered slot that the histories write.
pub(super) const SLOT: u64 = 20;
/// The promise slot that makes State and the first marker longer.
pub(super) const PROMISE_SLOT: u64 = 30;

/// How the application uses its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Style {
    /// It saves its term, vote and commit index as the hard state.
    #[default]
    HardState,
    /// Like the openraft adapter, it keeps them in slots, and tags tell the leaders of a term apart.
    /// Two terms of the model share one term of the log.
    Slots,
    /// Like an application of raft-engine, it gives every entry term 0. Its vote and commit index
    /// are in slots that the engine does not know.
    Termless,
}

impl Style {
    pub(super) const fn of_seed(seed: u64) -> Self {
        match seed % 5 {
            1 => Self::Slots,
            2 => Self::Termless,
            _ => Self::HardState,
        }
    }

    /// Returns the slot in which this style keeps what the openraft adapter keeps in `slot`.
    const fn slot(self, slot: u64) -> u64 {
        match self {
            Self::HardState | Self::Slots => slot,
            Self::Termless if slot == OpenraftSlots::VOTE => SLOT + 1,
            Self::Termless => SLOT + 2,
        }
    }
}

/// What one log has acknowledged.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) style: Style,
    /// The directory packs its batches, so most payloads are made compressible.
    is_packed: bool,
    /// Selects the contents and the framing of the payloads.
    payload_seed: u64,
    /// The term of each entry, including the trimmed ones.
    pub(super) terms: BTreeMap<u64, u64>,
    pub(super) hard_state: HardState,
    pub(super) slot: Option<Bytes>,
    pub(super) promise: Option<Bytes>,
    pub(super) snapshot_index: u64,
    /// The last index in a state machine that keeps its state on disk, and needs no snapshot file.
    pub(super) applied_index: u64,
}

impl Model {
    pub(super) fn next(&self) -> u64 {
        self.terms.last_key_value().map_or(1, |(index, _)| index + 1)
    }

    pub(super) fn entry(&self, key: Key, index: u64) -> Option<Entry> {
        let term = *self.terms.get(&index)?;
        let seed = key.unwrap_or(0) << 48 | term << 32 | index;
        let len = 40 + Rng::new(seed).below(if index.is_multiple_of(16) { 5000 } else { 900 });
        let payloads = self.payloads();
        let payload = if self.is_packed && index % 5 > 1 {
            payloads.incompressible(seed, len).repeat(2)
        } else {
            payloads.distinct(seed, len)
        };
        Some(Entry::with_id(self.id(index, term), payload))
    }

    pub(super) fn payloads(&self) -> Payloads {
        Payloads::colliding(self.payload_seed)
    }

    const fn id(&self, index: u64, term: u64) -> EntryId {
        match self.style {
            Style::HardState => EntryId::new(index, term),
            Style::Slots => EntryId { index, term: term.div_ceil(2), tag: term },
            Style::Termless => EntryId::new(index, 0),
        }
    }

    /// Returns whether `log` has the latest vote.
    pub(super) fn is_vote_in(&self, log: &Log) -> bool {
        match self.style {
            Style::HardState => log.hard_state().same_promise(&self.hard_state),
            Style::Slots | Style::Termless => {
                log.meta(self.style.slot(OpenraftSlots::VOTE)).as_deref()
                    == Some(&self.hard_state.term.to_le_bytes())
            }
        }
    }
}

pub(super) fn options(mode: Mode, segment_size: u64) -> Options {
    ModeOptions::new(mode, 1)
        .apply(Options::new().reuse_files(2).segment_size(segment_size).background(false))
}

pub(super) fn snapshot_contents(index: u64) -> Vec<u8> {
    Payloads::colliding(0).incompressible(index, 300)
}

/// Selects the payloads of a history. The members must have no entries yet.
pub(super) fn seed_payloads(members: &mut [Member], seed: u64) {
    members.iter_mut().for_each(|member| member.model.payload_seed = seed);
}

/// A log that keeps its model up to date. Every write is synced.
pub(super) struct Member {
    pub(super) key: Key,
    pub(super) log: Log,
    pub(super) model: Model,
}

impl Member {
    fn write(&mut self, batch: &Batch) {
        self.log.write(batch).unwrap();
        self.log.sync().unwrap();
    }

    pub(super) fn append(&mut self, count: u64) {
        self.append_to(&mut Batch::new(), count);
    }

    fn append_to(&mut self, batch: &mut Batch, count: u64) {
        for _ in 0..count {
            let index = self.model.next();
            self.model.terms.insert(index, self.model.hard_state.term);
            batch.append(self.model.entry(self.key, index));
        }
        self.write(batch);
    }

    pub(super) fn commit(&mut self) {
        let index = self.model.next() - 1;
        self.model.hard_state.commit = index;
        let id = self.model.terms.get(&index).map(|&term| self.model.id(index, term));
        let words: Vec<_> = id.iter().flat_map(|id| [id.index, id.term, id.tag]).collect();
        self.save(OpenraftSlots::COMMITTED, Class::Ordered, &words);
    }

    fn save_vote(&mut self) {
        self.save(OpenraftSlots::VOTE, Class::Promise, &[self.model.hard_state.term]);
    }

    /// Saves the model's hard state, or else `words` in `slot`.
    fn save(&mut self, slot: u64, class: Class, words: &[u64]) {
        let value: Vec<_> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let mut batch = Batch::new();
        if self.model.style == Style::Slots {
            batch.save_meta(Client::SLOT, Class::Ordered, Client::Openraft.mark(false));
        }
        match self.model.style {
            Style::HardState => batch.save_hard_state(self.model.hard_state),
            style @ (Style::Slots | Style::Termless) => {
                batch.save_meta(style.slot(slot), class, value)
            }
        };
        self.write(&batch);
    }

    /// Votes for a new leader, which drops the uncommitted entries.
    pub(super) fn elect(&mut self) {
        if let Some(from) = self.vote_and_drop_tail() {
            self.write(Batch::new().trim_tail(from));
        }
    }

    /// Votes for a new leader, whose `count` entries replace the uncommitted ones in one batch.
    pub(super) fn replace_tail(&mut self, count: u64) {
        let mut batch = Batch::new();
        if let Some(from) = self.vote_and_drop_tail() {
            batch.trim_tail(from);
        }
        self.append_to(&mut batch, count);
    }

    /// Saves a new vote, and drops the model's uncommitted entries. Returns the first of those.
    fn vote_and_drop_tail(&mut self) -> Option<u64> {
        let HardState { term, commit, .. } = self.model.hard_state;
        self.model.hard_state = self.model.hard_state.with_vote(term + 1, 1 + term % 3);
        self.save_vote();
        self.model.terms.split_off(&(commit + 1)).into_keys().next()
    }

    pub(super) fn set_promise(&mut self, value: Vec<u8>) {
        self.model.promise = Some(value.clone().into());
        self.write(Batch::new().save_meta(PROMISE_SLOT, Class::Promise, value));
    }

    /// Trims the committed entries but for `kept` of them, without a snapshot.
    pub(super) fn trim_applied(&mut self, kept: u64) {
        let index = self.model.hard_state.commit;
        let first = (index + 1).saturating_sub(kept);
        if first > self.log.first_log_index() {
            self.model.applied_index = index;
            self.write(Batch::new().trim_prefix(first));
            self.log.reclaim().unwrap();
        }
    }

    pub(super) fn set_slot(&mut self, value: Vec<u8>) {
        self.model.slot = Some(value.clone().into());
        self.write(Batch::new().save_meta(SLOT, Class::Ordered, value));
    }

    /// Takes a snapshot at the commit index, and keeps `kept` of the entries that it covers.
    pub(super) fn compact(&mut self, kept: u64) {
        let index = self.model.hard_state.commit;
        if index > self.model.snapshot_index {
            let first = (index + 1).saturating_sub(kept).max(self.log.first_log_index());
            self.mark(index, Batch::new().trim_prefix(first));
        }
    }

    /// Installs a leader's snapshot past the end of the log.
    pub(super) fn install(&mut self) {
        let term = self.model.hard_state.term;
        let id = self.model.id(self.model.next() + 5, term);
        let skipped = self.model.next()..=id.index;
        self.model.terms.extend(skipped.map(|index| (index, term)));
        self.model.hard_state.commit = id.index;
        self.mark(id.index, Batch::new().reset(id.index + 1, Some(id)));
    }

    fn mark(&mut self, index: u64, batch: &mut Batch) {
        let id = self.model.id(index, self.model.terms[&index]);
        let mut file = self.log.snapshots().begin(id, b"").unwrap();
        file.write_all(&snapshot_contents(index)).unwrap();
        self.model.snapshot_index = index;
        self.write(batch.mark_snapshot(file.commit().unwrap()));
        self.log.reclaim().unwrap();
    }

    /// Appends and commits until a new segment has started.
    pub(super) fn fill_segment(&mut self) {
        let segment = self.log.incarnation();
        while self.log.incarnation() == segment {
            self.append(6);
        }
        self.commit();
    }
}

/// A closed directory, and the models of its logs.
pub(super) struct History {
    pub(super) fs: SimFs,
    pub(super) options: Options,
    pub(super) models: BTreeMap<Key, Model>,
    resume_count: u32,
    peers: OnceCell<[SimFs; 4]>,
    twin: OnceCell<SimFs>,
}

impl History {
    /// Runs `script` on one log for each key. The logs have voted in term 1.
    pub(super) fn write(mode: Mode, keys: &[Key], script: impl FnOnce(&mut [Member])) -> Self {
        Self::write_as(Style::HardState, mode, keys, script)
    }

    pub(super) fn write_as(
        style: Style,
        mode: Mode,
        keys: &[Key],
        script: impl FnOnce(&mut [Member]),
    ) -> Self {
        Self::write_with(options(mode, 64 << 10), style, keys, script)
    }

    pub(super) fn write_with(
        options: Options,
        style: Style,
        keys: &[Key],
        script: impl FnOnce(&mut [Member]),
    ) -> Self {
        Self::write_together(options, style, keys, |_, members| script(members))
    }

    /// Like [`Self::write_with`], for a script that also needs the directory's handle.
    pub(super) fn write_together(
        options: Options,
        style: Style,
        keys: &[Key],
        script: impl FnOnce(&Groups, &mut [Member]),
    ) -> Self {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        let mut members = Vec::new();
        for &key in keys {
            let log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
            let is_packed = log.mode() == hardlog::Mode::Compressed;
            let model = Model { style, is_packed, ..Model::default() };
            let mut member = Member { key, log, model };
            member.elect();
            members.push(member);
        }
        script(&groups, &mut members);
        Self::close(fs, options, groups, members)
    }

    /// Restarts a copy of the directory, and runs `script` on its logs. Every second restart turns
    /// compression off.
    pub(super) fn resume(&self, script: impl FnOnce(&SimFs, &mut [Member])) -> Self {
        let fs = self.fs.kill_image();
        let mut options = self.options.clone();
        if self.resume_count % 2 == 1 {
            options = options.compression(false);
        }
        let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options).unwrap();
        let member = |(&key, model): (&Key, &Model)| {
            let log = key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap();
            Member { key, log, model: model.clone() }
        };
        let mut members: Vec<_> = self.models.iter().map(member).collect();
        script(&fs, &mut members);
        let resume_count = self.resume_count + 1;
        Self { resume_count, ..Self::close(fs, self.options.clone(), groups, members) }
    }

    fn close(fs: SimFs, options: Options, groups: Groups, members: Vec<Member>) -> Self {
        let models = members.into_iter().map(|member| (member.key, member.model)).collect();
        groups.close().unwrap();
        fs.settle();
        Self { fs, options, models, resume_count: 0, peers: OnceCell::new(), twin: OnceCell::new() }
    }

    /// Returns a replica with the same history, which has since committed all of it.
    pub(super) fn twin(&self) -> &SimFs {
        self.twin.get_or_init(|| self.resume(|_, logs| logs.iter_mut().for_each(Member::commit)).fs)
    }

    /// Returns peers without a snapshot, with an older one and with a newer one. The last has a newer
    /// one too, but has trimmed nothing.
    pub(super) fn peers(&self) -> &[SimFs; 4] {
        self.peers.get_or_init(|| {
            let older = |model: &Model| model.snapshot_index / 2;
            let newer = |model: &Model| (model.snapshot_index + model.next()) / 2;
            [
                self.peer(|_| 0, true),
                self.peer(older, true),
                self.peer(newer, true),
                self.peer(newer, false),
            ]
        })
    }

    /// Returns a peer that has committed every entry. `snapshot_at` gives the index of its
    /// snapshot, if that is not 0, and the peer `trims` the entries up to there.
    fn peer(&self, snapshot_at: fn(&Model) -> u64, trims: bool) -> SimFs {
        let fs = SimFs::new(5);
        let groups = Groups::create_on(Arc::new(fs.clone()), self.options.clone()).unwrap();
        for (&key, model) in &self.models {
            let log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
            let mut peer = Member { key, log, model: model.clone() };
            peer.model.hard_state.commit = 0;
            peer.save_vote();
            for index in 1..model.next() {
                peer.log.append(model.entry(key, index).as_slice()).unwrap();
            }
            peer.commit();
            if let index @ 1.. = snapshot_at(model) {
                peer.mark(index, Batch::new().trim_prefix(if trims { index + 1 } else { 1 }));
            }
        }
        groups.close().unwrap();
        fs
    }

    pub(super) fn generate(seed: u64, keys: &[Key]) -> Self {
        Self::generate_as(Style::of_seed(seed), seed, keys)
    }

    pub(super) fn generate_as(style: Style, seed: u64, keys: &[Key]) -> Self {
        Self::generate_with(options(Mode::of_seed(seed), 64 << 10), style, seed, keys)
    }

    pub(super) fn generate_with(options: Options, style: Style, seed: u64, keys: &[Key]) -> Self {
        let mut rng = Rng::new(seed);
        Self::write_with(options, style, keys, |members| {
            seed_payloads(members, seed);
            for _ in 0..60 + rng.below(60) {
                act(members, &mut rng);
            }
        })
    }

    /// A history of groups whose last two rotations follow failures, and so copy batches.
    pub(super) fn generate_with_copies(seed: u64, keys: &[Key]) -> Self {
        let options = options(Mode::of_seed(seed), 64 << 10);
        let mut rng = Rng::new(seed);
        Self::write_with(options, Style::of_seed(seed), keys, |members| {
            seed_payloads(members, seed);
            for _ in 0..30 {
                act(members, &mut rng);
            }
            for _ in 0..2 {
                for _ in 0..4 {
                    act(members, &mut rng);
                }
                members[0].log.rotate_after_failure().unwrap();
            }
            for _ in 0..rng.below(3) {
                act(members, &mut rng);
            }
        })
    }
}

/// Makes one of the members take a random step.
pub(super) fn act(members: &mut [Member], rng: &mut Rng) {
    let member = &mut members[rng.below(members.len())];
    match rng.below(50) {
        0..4 => member.elect(),
        4..6 => member.compact(0),
        6 => member.compact(12),
        7 => member.install(),
        8..11 => member.set_slot(member.model.payloads().distinct(rng.next_u64(), 30)),
        11 => member.log.rotate_now().unwrap(),
        12..22 => member.commit(),
        _ => member.append(1 + rng.next_u64() % 4),
    }
}
