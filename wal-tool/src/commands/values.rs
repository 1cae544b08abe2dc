//! `values`: lists the key-values of the regions that `hardlog-raft-engine` has written.
//!
//! `hardlog_adapter_core::key_values` describes how they are stored. Like the adapter, this shows a
//! region's values only if they are known to be current.

use std::{collections::BTreeMap, io, ops::ControlFlow, path::PathBuf};

use hardlog::{
    DataLoss, Error, MasterKey,
    fs::Fs,
    inspect::{Condition, GroupSummary, LiveEntries, LiveItem, Outcome},
    internal::{LogItem, is_companion},
};
use hardlog_adapter_core::key_values::{Header, Replay, join_head};
use serde::Serialize;
use serde_json::json;

use crate::{
    base::{
        exit::{CLEAN, CommandResult, DAMAGED, Failure},
        number,
        out::{Format, Out},
    },
    input::{
        log_path::log_dir,
        options,
        source::{Source, in_order, pin_briefly},
    },
    report::{
        json::Tagged,
        next,
        payload::{self, Encoding},
    },
};

/// List the keys and values of regions that hardlog-raft-engine has written.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The log's directory.
    #[arg(value_parser = log_dir())]
    pub(crate) dir: PathBuf,
    /// List only the region with this id.
    #[arg(long, visible_alias = "group", value_name = "ID", value_parser = options::number)]
    pub(crate) region: Option<u64>,
    /// Value encoding. Defaults to text, or to base64 in JSON.
    #[arg(long, value_enum)]
    pub(crate) value: Option<Encoding>,
}

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// What has been listed so far.
#[derive(Default)]
struct Listing {
    region_count: u64,
    value_count: u64,
    /// The rows of a single JSON object.
    rows: Vec<KeyValue>,
    damaged: Vec<u64>,
}

/// One key of a region in the JSON output.
#[derive(Serialize)]
struct KeyValue {
    region: u64,
    key: String,
    len: usize,
    #[serde(flatten)]
    value: Option<payload::Field>,
}

pub(crate) fn run(args: &Args, keys: &[MasterKey], out: &mut Out) -> CommandResult {
    let source = Source::open(&args.dir)?;
    pin_briefly(source.fs());
    let view = LiveEntries::with_keys(source.fs(), None, keys)?;
    let mut regions: Vec<_> =
        view.report().added().filter_map(|group| Some((region_id(group)?, group))).collect();
    regions.retain(|(id, _)| args.region.is_none_or(|selected| selected == *id));
    regions.sort_by_key(|(id, _)| *id);
    let is_sound = matches!(view.report().outcome(), Outcome::Clean | Outcome::Heals);
    // In a damaged log, a region that is not listed may still exist.
    if let Some(id) = args.region
        && regions.is_empty()
        && is_sound
    {
        let dir = args.dir.display();
        return Err(Failure::Usage(format!("{dir} has no region {id}; omit --region to list all")));
    }
    let mut listing = Listing::default();
    let by_key: BTreeMap<_, _> = view.report().added().map(|group| (group.key, group)).collect();
    let companion_of = |group| by_key.get(&Some(companion_key(group)?)).copied();
    let companions: Vec<_> = regions.iter().filter_map(|&(_, group)| companion_of(group)).collect();
    // The companions are read together. If that fails, as it may on a running node, `read` tries
    // again for each affected region, and reports the error.
    let all = if companions.len() > 1 { view.all_logs(source.fs()).ok() } else { None };
    let mut logs = all.as_ref().map(|all| in_order(all, &companions));
    for (id, group) in regions {
        let mut values = None;
        if let Some((logs, companion)) = logs.as_mut().zip(companion_of(group)) {
            let mut replay = start_replay(group, companion);
            let each = &mut |item: LogItem<'_>| {
                match (&mut replay, item) {
                    (Some(replay), LogItem::Entry(id, payload)) => replay.push(id.index, payload),
                    (Some(replay), LogItem::Missing(_, last)) => replay.skip(last, None),
                    (None, _) => {}
                }
                ControlFlow::Continue(())
            };
            if logs.next_log(each).is_ok() {
                values = combine(group, replay.as_ref());
            }
        }
        if is_damaged(group) || companion_of(group).is_some_and(is_damaged) {
            values = None;
        } else if values.is_none() {
            values = read(source.fs(), group, keys)?;
        }
        match values {
            Some(map) => listing.add(id, &map, args, out)?,
            None => listing.damaged.push(id),
        }
    }
    let code = if is_sound && listing.damaged.is_empty() { CLEAN } else { DAMAGED };
    listing.finish(code, args, out)?;
    Ok(code)
}

/// Returns the id of a group that is a region, or may be one whose head is lost.
fn region_id(group: &GroupSummary) -> Option<u64> {
    match Header::decode(&head_of(group)) {
        Some((header, _)) => header.id.or(group.key),
        None if is_damaged(group) && !is_companion(|key| group.log.slot(key)) => group.key,
        None => None,
    }
}

fn head_of(group: &GroupSummary) -> Vec<u8> {
    join_head(|slot| Some(Vec::from(group.log.slot(slot)?).into())).into_owned()
}

fn is_damaged(group: &GroupSummary) -> bool {
    group.condition == Condition::Corrupt || group.log.data_loss() > Some(DataLoss::UnprovenTail)
}

fn companion_key(group: &GroupSummary) -> Option<u64> {
    let (header, _) = Header::decode(&head_of(group))?;
    Some(header.companion?.key)
}

/// Returns a region's key-values, or `None` if damage hides any of them.
fn read(fs: &dyn Fs, group: &GroupSummary, keys: &[MasterKey]) -> Result<Option<Map>, Error> {
    let Some(key) = companion_key(group) else { return Ok(combine(group, None)) };
    let view = match LiveEntries::with_keys(fs, Some(key), keys) {
        Err(Error::Group { .. }) => return Ok(None),
        view => view?,
    };
    // On a running node, only the head of the same moment matches the companion.
    let find = |key| view.report().added().find(|other| other.key == key);
    let Some((group, companion)) = find(group.key).zip(find(Some(key))) else { return Ok(None) };
    let Some(mut replay) = start_replay(group, companion) else { return Ok(combine(group, None)) };
    view.entries(fs, 0..=u64::MAX, &mut |item| {
        match item {
            LiveItem::Entry(it) if it.sound => replay.push(it.id.index, it.payload),
            LiveItem::Entry(it) => replay.skip(it.id.index, it.plaintext_crc()),
            LiveItem::Missing((_, last), _) => replay.skip(last, None),
            _ => {}
        }
        ControlFlow::Continue(())
    })?;
    Ok(combine(group, Some(&replay)))
}

/// Returns `None` unless the head of `group` links to `companion`.
fn start_replay(group: &GroupSummary, companion: &GroupSummary) -> Option<Replay> {
    let head = head_of(group);
    let (header, records) = Header::decode(&head)?;
    let link = header.companion.filter(|link| Some(link.key) == companion.key)?;
    Some(Replay::new(link, records, companion.log.window?.0))
}

/// Adds the records of a head to its companion's values, or returns `None` if the two do not match.
fn combine(group: &GroupSummary, replay: Option<&Replay>) -> Option<Map> {
    let head = head_of(group);
    let (header, records) = Header::decode(&head)?;
    let is_current = replay.map_or(header.companion.is_none(), Replay::is_current);
    let all = replay.iter().flat_map(|it| &it.map).map(|put| put.record()).chain(records);
    is_current.then(|| all.filter_map(|it| Some((it.key.to_vec(), it.value?.to_vec()))).collect())
}

impl Listing {
    fn add(&mut self, region: u64, map: &Map, args: &Args, out: &mut Out) -> io::Result<()> {
        self.region_count += 1;
        self.value_count += map.len() as u64;
        if out.human() {
            out.line(&format!("region {region}: {}", number::count(map.len() as u64, "key")))?;
        }
        for (key, value) in map {
            if out.human() {
                let len = number::count(value.len() as u64, "byte");
                let shown = payload::text(args.value.unwrap_or(Encoding::Utf8), value);
                out.line(format!("  \"{}\"  {len}  {shown}", number::text(key)).trim_end())?;
                continue;
            }
            let row = KeyValue {
                region,
                key: number::base64(key),
                len: value.len(),
                value: payload::Field::new(args.value, value),
            };
            if out.format == Format::Ndjson {
                out.object(&Tagged { schema: "wal-tool.value/1", fields: row })?;
            } else {
                self.rows.push(row);
            }
        }
        Ok(())
    }

    fn finish(self, code: u8, args: &Args, out: &mut Out) -> io::Result<()> {
        if !out.human() {
            let is_stream = out.format == Format::Ndjson;
            return out.object(&json!({
                "schema": "wal-tool.values/1",
                "exit": code,
                "dir": args.dir.display().to_string(),
                "regions": self.region_count,
                "values": if is_stream { json!(self.value_count) } else { json!(self.rows) },
                "damaged": self.damaged,
            }));
        }
        for id in &self.damaged {
            out.line(&format!("region {id}: damaged, so its values are unknown"))?;
        }
        let regions = number::count(self.region_count, "region");
        out.line(&format!("{regions}, {}", number::count(self.value_count, "key")))?;
        if code == CLEAN { Ok(()) } else { out.next(&[next::verify(&args.dir)]) }
    }
}
