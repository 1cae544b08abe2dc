//! Makes a region and its companion agree again, once an operator has accepted lost writes. Every
//! change that an accepted loss needs is planned here, together with the statement of what it costs.
//!
//! A repair returns a region that has lost a batch to its entries and its head of that time. The
//! companion keeps its later values, and the head gets a link that describes them.
//!
//! INVARIANT: a region never keeps entries that the lost batch may have replaced beside values that
//! were written after the replacement, because one of those could commit the replacements.
//!
//! INVARIANT: nothing intact is deleted for any other reason, and no step deletes anything that its
//! [`Cause`] does not name.

use std::collections::HashSet;

use hardlog::{Batch, Class, DataLoss, Groups, Index, LogReader, internal::Group};
use hardlog_adapter_core::key_values::{
    CompanionLink, Contents, Header, OWNER_SLOT, Record, Replay, Trailer,
};

use crate::{
    Error, Result,
    companion::{Companion, read_from},
    encode::replace_head,
    region::{head_of, records_of},
};

/// Why a region is damaged, and what it loses if it is kept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Cause {
    #[error(
        "it has lost synced writes, so it may lack their changes of keys, and all entries and short \
         values since"
    )]
    LostWrites,
    #[error(
        "the changes of its keys cannot be read in {0} of its records, so as many keys may be \
         missing, have an older value, or return after their deletion"
    )]
    LostValues(u64),
    #[error(
        "its values are not those of one moment, so keys may be missing, have older or newer values, \
         or return after their deletion"
    )]
    MixedValues,
    #[error(
        "a lost write may have replaced its entries from {0} on, and a later value could commit the \
         replacements, so it cannot keep those entries"
    )]
    ReplacedEntries(Index),
    #[error(
        "its entries were replaced in or after a lost write, and a later value could commit the \
         replacements, so it cannot keep the last {0} intact changes of its keys"
    )]
    LaterValues(u64),
    #[error(
        "{count} intact changes of its keys may not fit its other data, so they are kept apart, in \
         the new region {id}"
    )]
    MovedValues { count: u64, id: u64 },
    #[error("it is new, and keeps {0} intact changes of keys whose region is unknown")]
    UnknownOwner(u64),
    /// The only one that an operator cannot accept.
    #[error("{0}")]
    Other(String),
}

/// What a region loses, and the steps after which it can be used.
#[derive(Default)]
pub(crate) struct Realignment {
    pub(crate) causes: Vec<Cause>,
    steps: Vec<Step>,
}

/// One change to the group with this key.
enum Step {
    /// Drops the entries from this index on.
    Truncate(u64, Index),
    /// Stores the head of a region, and creates its group if that was lost.
    Head(u64, Vec<u8>),
    /// Stores the id of a companion's region.
    Own(u64, u64),
    /// Removes a companion without a readable record.
    Remove(u64),
}

impl From<Cause> for Realignment {
    fn from(cause: Cause) -> Self {
        Self { causes: vec![cause], steps: Vec::new() }
    }
}

impl Realignment {
    pub(crate) fn extend(&mut self, other: Self) {
        self.causes.extend(other.causes);
        self.causes.sort_unstable();
        self.causes.dedup();
        self.steps.extend(other.steps);
    }

    /// For the region in the group `key`, which has lost its head or its whole companion.
    pub(crate) fn unlinked(groups: &Groups, key: u64) -> Self {
        let head = edited(&stored_head(groups, key), None, &HashSet::new());
        Self { causes: vec![Cause::MixedValues], steps: vec![Step::Head(key, head)] }
    }

    /// For a companion to which the region `id` links, but which has lost that id.
    pub(crate) fn owned(key: u64, id: u64) -> Self {
        Self { causes: vec![Cause::LostWrites], steps: vec![Step::Own(key, id)] }
    }

    /// For a region whose head may not describe its companion.
    pub(crate) fn linked(groups: &Groups, region: &Group, replay: &Replay) -> Result<Self> {
        let CompanionLink { key, replacements, contents } = replay.link;
        let companion = groups.group(key).expect("it was replayed");
        let head = stored_head(groups, region.key());
        let linked_end = replay.linked_end().map(|(end, _)| end);
        // The index from which the records are newer than the head.
        let newer = match contents {
            _ if !has_lost_writes(region) => None,
            Contents::Exact { end, .. } => Some(end),
            // A key leaves the head in a batch that also writes it to the companion.
            Contents::Latest => replay.last_skipped().filter(|_| !replay.is_current()),
            Contents::Legacy { .. } => linked_end,
        };
        let later = Survey::of(&companion, newer.unwrap_or(Index::MAX), &head, replacements)?;
        let suspect = first_suspect(region).filter(|_| match contents {
            Contents::Exact { .. } => later.replaced_count > 0,
            Contents::Latest => false,
            Contents::Legacy { .. } => later.count > 0 || replay.may_follow_replacement(),
        });
        let mut plan = Self::default();
        if replay.is_current() && suspect.is_none() {
            return Ok(plan);
        }
        let has_other_range = matches!(
            contents, Contents::Exact { first, end, .. } if replay.indexes != (first..end)
        );
        if replay.skipped_count > 0 {
            plan.causes.push(Cause::LostValues(replay.skipped_count));
        }
        if let (Some(_), Some(end)) = (suspect, linked_end) {
            plan.causes.extend((later.replaced_from > end).then_some(Cause::MixedValues));
            plan.causes.push(Cause::LaterValues(later.replaced_count));
            // The next load links to the remaining values.
            plan.steps.push(Step::Truncate(key, later.replaced_from));
            return Ok(plan);
        }
        if replay.skipped_count == 0 || has_other_range || !later.head_keys.is_empty() {
            plan.causes.push(Cause::MixedValues);
        }
        if let Some(from) = suspect.filter(|_| !replay.map.is_empty()) {
            plan.causes.push(Cause::ReplacedEntries(from));
            plan.steps.push(Step::Truncate(region.key(), from));
        }
        let head = edited(&head, Some(replay.link), &later.head_keys);
        plan.steps.push(Step::Head(region.key(), with_exact_link(groups, &head)?));
        Ok(plan)
    }

    /// For a companion to which no head links. It returns to the group `home` of its region, if that
    /// can take it, and otherwise becomes the region `new_id`.
    pub(crate) fn orphaned(
        groups: &Groups,
        companion: &Group,
        (is_owned, home): (bool, Option<u64>),
        new_id: u64,
    ) -> Result<Self> {
        let key = companion.key();
        // Nothing shows whether the entries were replaced before the companion's first batch.
        let home =
            home.filter(|it| groups.group(*it).is_none_or(|it| first_suspect(&it).is_none()));
        let head = home.map(|home| stored_head(groups, home)).unwrap_or_default();
        let Survey { count, skipped_count, mut head_keys, .. } =
            Survey::of(companion, 0, &head, 0)?;
        let mut causes = vec![Cause::MixedValues];
        causes.extend((skipped_count > 0).then_some(Cause::LostValues(skipped_count)));
        if count == 0 {
            return Ok(Self { causes, steps: vec![Step::Remove(key)] });
        }
        // One that lacks only its end was in use before the lost batch, so the head is newer.
        let has_start = companion.first_log_index() == 0 || companion.prev_id().is_some();
        if has_lost_writes(companion) && has_start && skipped_count == 0 {
            head_keys.clear();
        }
        let link = CompanionLink { key, replacements: 0, contents: Contents::Latest };
        let head = with_exact_link(groups, &edited(&head, Some(link), &head_keys))?;
        if let Some(home) = home {
            return Ok(Self { causes, steps: vec![Step::Head(home, head)] });
        }
        let id = new_id;
        if is_owned {
            causes.push(Cause::MovedValues { count, id });
        } else {
            causes = vec![Cause::UnknownOwner(count)];
        }
        Ok(Self { causes, steps: vec![Step::Own(key, id), Step::Head(id, head)] })
    }

    /// Writes the steps in order, and returns whether there were any. After a crash, the losses are
    /// still recorded, and give the remaining ones.
    pub(crate) fn apply(self, groups: &Groups) -> hardlog::Result<bool> {
        for step in &self.steps {
            // DURABILITY: no sync. The acknowledgement of the losses follows in the same log.
            match *step {
                Step::Truncate(key, from) => _ = groups.get(key)?.trim_tail(from)?,
                Step::Own(key, id) => {
                    groups.get(key)?.save_meta(OWNER_SLOT, Class::Ordered, &id.to_le_bytes())?;
                }
                Step::Remove(key) => groups.remove(key)?,
                Step::Head(key, ref new) => {
                    let mut batch = Batch::new();
                    replace_head(&stored_head(groups, key), new, &mut batch);
                    let is_lost = groups.group(key).is_none();
                    if is_lost { groups.add(key) } else { groups.get(key) }?.write(&batch)?;
                }
            }
        }
        Ok(!self.steps.is_empty())
    }
}

/// What a companion holds from some index on.
#[derive(Default)]
struct Survey {
    /// The readable records, and the other entries.
    count: u64,
    skipped_count: u64,
    /// The keys of those records that the region's head has too.
    head_keys: HashSet<Vec<u8>>,
    /// The end of the last batch that is known to precede any further replacement of entries.
    replaced_from: Index,
    /// The readable records after it.
    replaced_count: u64,
}

impl Survey {
    fn of(companion: &LogReader, from: Index, head: &[u8], replacements: u64) -> Result<Self> {
        let in_head: HashSet<_> = records_of(head).map(|record| record.key).collect();
        let mut survey = Self { replaced_from: from, ..Self::default() };
        let add = |index: Index, payload: Option<&[u8]>| {
            let Some((record, _, trailer)) = payload.and_then(Record::split_entry) else {
                survey.skipped_count += 1;
                return;
            };
            survey.count += 1;
            survey.replaced_count += 1;
            survey.head_keys.extend(in_head.get(record.key).map(|key| key.to_vec()));
            if trailer.is_some_and(|it: Trailer| it.replacements == replacements) {
                (survey.replaced_from, survey.replaced_count) = (index + 1, 0);
            }
        };
        let error = read_from(companion, from, add)?;
        error.map_or(Ok(survey), |error| Err(Error::from_log(error)))
    }
}

pub(crate) fn has_lost_writes(log: &LogReader) -> bool {
    log.data_loss() > Some(DataLoss::UnprovenTail)
}

/// Whether a group that has neither a head nor an owner is a companion, and not a region.
pub(crate) fn has_only_records(log: &LogReader) -> Result<bool> {
    let (mut has_record, mut has_other) = (false, false);
    read_from(log, 0, |_, payload| {
        if let Some(payload) = payload.filter(|payload| !payload.is_empty()) {
            let is_record = Record::split_entry(payload).is_some();
            (has_record, has_other) = (has_record || is_record, has_other || !is_record);
        }
    })?;
    Ok(has_record && !has_other)
}

/// The first of the entries that a lost batch may have replaced. A repair sets the same mark if only
/// the slots may be outdated, but no value then follows the range in the head.
fn first_suspect(log: &LogReader) -> Option<Index> {
    log.maybe_lost().filter(|index| has_lost_writes(log) && *index < log.next_log_index())
}

fn stored_head(groups: &Groups, key: u64) -> Vec<u8> {
    groups.group(key).map(|group| head_of(&group.state()).into_owned()).unwrap_or_default()
}

/// Returns a head with another link, and without the `outdated` keys.
fn edited(head: &[u8], companion: Option<CompanionLink>, outdated: &HashSet<Vec<u8>>) -> Vec<u8> {
    let (header, records) = Header::split(head).unwrap_or_default();
    let mut new = Vec::new();
    Header { companion, ..header }.encode(&mut new);
    records.filter(|it| !outdated.contains(it.key)).for_each(|record| record.encode(&mut new));
    new
}

/// Makes the link of a head describe the readable values. `clean::replace_damaged` then trims the
/// other entries.
fn with_exact_link(groups: &Groups, head: &[u8]) -> Result<Vec<u8>> {
    let link = Header::split(head).and_then(|(it, _)| it.companion).expect("the caller has set it");
    let first = groups.group(link.key).map_or(0, |log| log.first_log_index());
    let replay = Replay::new(link, records_of(head), first);
    let (companion, _) = Companion::load(groups, replay, records_of(head))?;
    Ok(edited(head, companion.exact_link(), &HashSet::new()))
}
