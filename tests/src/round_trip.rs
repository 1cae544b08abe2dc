//! The body of the fuzz target `packed`: writes arbitrary payloads to a compressed directory, and
//! compares every way of reading them back with the model.
//!
//! The first byte of the input selects the options. Each step then starts with a byte whose low
//! three bits select the action, and whose other bits select the group. Missing bytes are zeros, so
//! every input is valid.

use std::{collections::BTreeMap, error::Error, ops::ControlFlow, sync::Arc};

use hardlog::{
    Entry, Index, Options,
    fs::{Dir, sim::SimFs},
    inspect::{LiveEntries, LiveItem},
    internal::LogItem,
    options::ReadMode,
};

use crate::{
    Check,
    history::{History, Key, State},
    mode::{key, noise},
    store::{Store, reads::ReadPath},
    view::{Op, View},
};

/// The bits of the first byte. With this one, each payload ends in its own CRC-32.
const FRAMED: u8 = 1;
const SINGLE_LOG: u8 = 2;
const MAPPED: u8 = 4;
const CACHED: u8 = 8;
const ENCRYPTED: u8 = 16;

/// Includes the default log.
const GROUP_COUNT: u64 = 32;
/// The rest of an input is ignored after this many steps or payload bytes.
const STEPS_MAX: usize = 600;
const WRITTEN_LEN_MAX: usize = 256 << 10;
const ROTATIONS_MAX: usize = 4;

const PATHS: [ReadPath; 7] = [
    ReadPath::Forwards,
    ReadPath::Backwards,
    ReadPath::Pages(1),
    ReadPath::Pages(1000),
    ReadPath::Pages(u64::MAX),
    ReadPath::Replay(0),
    ReadPath::Replay(1),
];

/// Runs one input.
///
/// # Panics
/// If a call fails, or a read returns anything but what was written.
pub fn packed(input: &[u8]) {
    run(Input(input)).unwrap_or_else(|why| panic!("{why}"));
}

fn run(mut input: Input<'_>) -> Result<(), Box<dyn Error>> {
    let flags = input.byte();
    let has = |flag: u8| flags & flag != 0;
    let options = Options::new()
        .create_if_missing(true)
        .background(false)
        .segment_size(128 << 10)
        .batch_max(1 << 20)
        .compression(true)
        .keys(has(ENCRYPTED).then(|| key(1)))
        .recent_max(if has(CACHED) { 1 << 20 } else { 0 })
        .read_mode(if has(MAPPED) { ReadMode::Mapped } else { ReadMode::Positioned });
    let open = |fs: SimFs| Store::open(Arc::new(fs), options.clone(), !has(SINGLE_LOG));
    let fs = SimFs::new(1);
    let mut store = open(fs.clone())?;
    let history = History::new(write(&mut store, input, has(FRAMED))?);
    check_reads(&store, &history, &PATHS)?;
    check_files(&fs, &options, history.state())?;
    let scanned = fs.kill_image();
    for name in scanned.names(Dir::Root).iter().filter(|name| name.ends_with(".idx")) {
        scanned.remove_file(Dir::Root, name);
    }
    check_reads(&open(scanned)?, &history, &PATHS)?;
    store.close()?;
    // Each path has its own open, so that no other has filled the caches.
    for path in PATHS {
        check_reads(&open(fs.kill_image())?, &history, &[path])?;
    }
    Ok(())
}

/// Executes the steps, and returns what the store must hold.
fn write(store: &mut Store, mut input: Input<'_>, is_framed: bool) -> hardlog::Result<State> {
    if let Some(groups) = &store.groups {
        store.logs.extend((1..).map(Some).zip(groups.add_all(1..GROUP_COUNT)?));
    }
    let keys = store.keys();
    let mut views = vec![View::new(1); keys.len()];
    let mut batch = BTreeMap::<Key, Vec<Op>>::new();
    let mut body = Vec::new();
    let mut written_len = 0;
    let mut rotation_count = 0;
    for _ in 0..STEPS_MAX {
        if input.0.is_empty() || written_len > WRITTEN_LEN_MAX {
            break;
        }
        let step = input.byte();
        let group = usize::from(step >> 3) % keys.len();
        let view = &mut views[group];
        let op = match step & 7 {
            kind @ 0..=4 => {
                body = input.body(kind, body);
                let mut payload = body.clone();
                if is_framed {
                    payload.extend(crc32fast::hash(&body).to_le_bytes());
                }
                written_len += payload.len();
                Op::Entries(vec![Entry::new(view.next(), 1, payload)])
            }
            5 => Op::Truncate(view.first.max(view.next() - 1)),
            6 if rotation_count < ROTATIONS_MAX => {
                rotation_count += 1;
                store.log(None).rotate_now()?;
                // A rewrite packs the entries again, with other neighbors.
                if let Some(groups) = store.groups.as_ref().filter(|_| group > 0) {
                    groups.carry_now()?;
                }
                continue;
            }
            _ => {
                commit(store, std::mem::take(&mut batch))?;
                continue;
            }
        };
        view.apply(&op);
        batch.entry(keys[group]).or_default().push(op);
    }
    commit(store, batch)?;
    Ok(keys.into_iter().zip(views.into_iter().map(Arc::new)).collect())
}

fn commit(store: &mut Store, batch: BTreeMap<Key, Vec<Op>>) -> hardlog::Result<()> {
    store.write(&Vec::from_iter(batch))?;
    store.default_log().sync()
}

fn check_reads(store: &Store, history: &History, paths: &[ReadPath]) -> Check {
    let reading = store.read(&store.keys(), paths)?;
    ensure!(reading.refusals.is_empty(), "{paths:?}: {:?}", reading.refusals[0]);
    history.check(0, &reading.found).map_err(|why| format!("{paths:?}: {why}"))?;
    for (key, log) in &store.logs {
        let model = &history.state()[key];
        if let Some(recent) = log.reader().recent_entries(model.first..model.next(), u64::MAX) {
            let recent: Vec<_> = recent.into_iter().map(|it| (it.id, Some(it.payload))).collect();
            ensure!(recent == model.entries, "the cache has other entries of group {key:?}");
        }
    }
    Ok(())
}

/// Reads without an open, as wal-tool does: all groups in one pass, and each on its own.
fn check_files(fs: &SimFs, options: &Options, state: &State) -> hardlog::Result<()> {
    let inspect = |key| LiveEntries::with_keys(fs, key, options.master_keys());
    let directory = inspect(None)?;
    let groups: Vec<_> = directory.report().groups.iter().collect();
    assert_eq!(directory.report().added().count(), state.len() - 1);
    let all = directory.all_logs(fs)?;
    let mut logs = all.in_order(&groups, None);
    for key in groups.iter().map(|group| group.key) {
        let mut together = Vec::new();
        logs.next_log(&mut |item| {
            if let LogItem::Entry(id, payload) = item {
                together.push((id, Some(payload.to_vec().into())));
            }
            ControlFlow::Continue(())
        })?;
        assert!(together == state[&key].entries, "one pass shows other entries of group {key:?}");
    }
    for &key in state.keys().filter(|key| !state[key].entries.is_empty()) {
        let mut alone = Vec::new();
        inspect(key)?.entries(fs, 0..=Index::MAX, &mut |item| {
            if let LiveItem::Entry(entry) = item {
                alone.push((entry.id, entry.sound.then(|| entry.payload.to_vec().into())));
            }
            ControlFlow::Continue(())
        })?;
        assert!(alone == state[&key].entries, "the files show other entries of group {key:?}");
    }
    Ok(())
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    /// The product of two bytes, so that short and long payloads are both easy to reach.
    fn length(&mut self) -> usize {
        usize::from(self.byte()) * usize::from(self.byte())
    }

    fn literal(&mut self) -> &'a [u8] {
        let len = usize::from(self.byte()).min(self.0.len());
        self.0.split_off(..len).unwrap_or_default()
    }

    /// A literal, a repeated literal, noise, or the `previous` body with another end or more bytes.
    fn body(&mut self, kind: u8, mut previous: Vec<u8>) -> Vec<u8> {
        match kind {
            0 => self.literal().to_vec(),
            1 => self.literal().iter().copied().cycle().take(self.length()).collect(),
            2 => noise(self.byte().into(), self.length()),
            _ => {
                let end = self.literal();
                if kind == 3 {
                    previous.truncate(previous.len().saturating_sub(end.len()));
                }
                [&previous, end].concat()
            }
        }
    }
}
