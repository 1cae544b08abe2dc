//! The metadata slots that cache a node's membership.
//!
//! The snapshot and the log's entries define the configurations. The slots hold the latest
//! committed one and all later ones, and are written in the same batch as the entries or truncation
//! that change them. They substitute for an entry whose payload is corrupt, and name the peers of a
//! log that does not open. A repair or an offline tool changes entries without updating the slots,
//! so every start checks them.
//!
//! These are ordered slots and not promise slots, so that losing a batch also loses its
//! configurations. The initial membership has a separate slot, which is written before any entry.

use bytes::Bytes;
use hardlog::{
    Batch, Class, Index, Log,
    internal::slots::{CONFIGURATION_SLOTS, FIRST_MEMBERS_SLOT, ORIGIN_SLOT, PAST_MEMBERS_SLOT},
    repair::DamagedLog,
};

use super::{READ_BYTES, configuration_of, forget_peers_before_joining, readable_snapshots};
use crate::{
    config::ConfigError,
    core::IdentityEntry,
    error::Error,
    identity::is_repaired,
    membership::{Configuration, Membership, PAST_MEMBERS_MAX},
    message::NodeId,
    payload::Payload,
};

/// The configurations in a log's slots, and those in its snapshot and entries.
pub(super) struct Found {
    /// The contents of the slots, or else the initial configuration.
    stored: Vec<Configuration>,
    /// The configuration as of the applied index, and those of the later entries.
    logged: Vec<Configuration>,
    applied: Index,
    /// The last of those entries that states the identity of the cluster.
    pub(super) identity_entry: Option<IdentityEntry>,
}

impl Found {
    /// `base` is the configuration as of index `applied`, and `first` the initial one.
    pub(super) fn read(
        log: &Log,
        applied: Index,
        base: &Configuration,
        first: &Configuration,
    ) -> Result<Self, Error> {
        let mut stored = stored_configurations(|slot| log.meta(slot))?;
        if stored.is_empty() {
            stored.push(first.clone());
        }
        let mut logged = vec![base.clone()];
        let mut identity_entry = None;
        let mut next = applied + 1;
        while next < log.next_log_index() {
            for entry in log.entries(next..log.next_log_index(), READ_BYTES) {
                let index = next;
                next += 1;
                match entry {
                    Ok(entry) if Payload::is_membership(&entry) => {
                        if let Payload::Membership(membership) = Payload::of(&entry)? {
                            logged.push(Configuration { index, membership });
                        }
                    }
                    Ok(entry) => identity_entry = IdentityEntry::of(&entry).or(identity_entry),
                    Err(error) if is_repaired(log) || error.is_shortage() => {
                        return Err(Error::Log(error));
                    }
                    Err(_) => {
                        logged.extend(stored.iter().find(|c| c.index == index).cloned());
                        break;
                    }
                }
            }
        }
        Ok(Self { stored, logged, applied, identity_entry })
    }

    /// Whether the slots disagree with the log, in the range of indexes that both cover.
    pub(super) fn is_stale(&self) -> bool {
        let stored = self.stored.iter().filter(|c| c.index >= self.logged[0].index);
        let logged = self.logged.iter().filter(|c| c.index >= self.stored[0].index);
        !stored.eq(logged)
    }

    /// The newest committed configuration and those after it.
    pub(super) fn current(&self) -> &[Configuration] {
        match self.is_stale() {
            false => &self.stored,
            // Only the last can be uncommitted: a leader starts a change after the previous one
            // commits.
            true => &self.logged[self.logged.len().saturating_sub(2)..],
        }
    }

    /// The configurations in the slots whose entries the log has lost.
    pub(super) fn lost(&self) -> impl Iterator<Item = &Configuration> {
        self.stored.iter().filter(|c| c.index > self.applied && !self.logged.contains(c))
    }

    /// The members of the configurations that precede the current ones.
    pub(super) fn earlier_members(&self) -> impl Iterator<Item = NodeId> {
        let end = self.current()[0].index;
        let committed = self.stored[..1].iter().chain(&self.logged);
        let earlier = committed.filter(move |c| c.index < end);
        earlier.flat_map(|c| c.membership.members().keys().copied())
    }
}

/// Decodes the latest committed configuration and all later ones from the metadata slots.
pub(crate) fn stored_configurations(
    slot: impl Fn(u64) -> Option<Bytes>,
) -> Result<Vec<Configuration>, Error> {
    let values = CONFIGURATION_SLOTS.iter().filter_map(|id| slot(*id));
    let filled = values.filter(|bytes| !bytes.is_empty());
    let decoded: Option<_> = filled.map(|bytes| Configuration::decode(&bytes)).collect();
    decoded.ok_or(Error::Configuration)
}

/// The latest membership in the metadata slots, or an empty one for a new log.
pub(crate) fn members(slot: impl Fn(u64) -> Option<Bytes>) -> Result<Membership, Error> {
    match stored_configurations(&slot)?.pop() {
        Some(newest) => Ok(newest.membership),
        None => Ok(founders(slot)?.unwrap_or_default()),
    }
}

/// The latest membership of a log that does not open.
///
/// The damage may have destroyed the only copy of the slots. The segment that held their entry has
/// then been trimmed, so the newest snapshot has the membership.
pub(crate) fn salvaged_members(damaged: &DamagedLog) -> Result<Membership, Error> {
    let slot = |slot| damaged.meta(slot);
    if stored_configurations(slot)?.is_empty() {
        let snapshots = readable_snapshots(&damaged.snapshots(), |_| true).map_err(Error::Log)?;
        for (id, meta) in snapshots.iter().rev() {
            // A snapshot of an earlier release may name no members.
            if let Ok(found) = configuration_of(meta, id.index)
                && !found.membership.is_empty()
            {
                return Ok(found.membership);
            }
        }
    }
    members(slot)
}

/// The membership at the node's first start, which is empty if the node joined a cluster.
pub(crate) fn founders(slot: impl Fn(u64) -> Option<Bytes>) -> Result<Option<Membership>, Error> {
    let decode = |bytes: Bytes| Membership::decode(&bytes).ok_or(Error::Configuration);
    slot(FIRST_MEMBERS_SLOT).map(decode).transpose()
}

/// Returns the stored initial membership. If there is none, stores and returns `first`.
pub(super) fn first_membership(log: &mut Log, first: &Membership) -> Result<Membership, Error> {
    if let Some(stored) = founders(|slot| log.meta(slot))? {
        return Ok(stored);
    }
    let mut batch = first_membership_batch(first)?;
    if past_members(|slot| log.meta(slot))?.is_none() {
        put_past_members(&mut batch, &[]);
    }
    // DURABILITY: no sync. Batches become durable in order, so no later vote or acknowledgement can
    // survive without this one.
    log.write(&batch).map_err(Error::Log)?;
    Ok(first.clone())
}

/// Replaces the initial membership that an earlier attempt at the first start has stored. The log
/// has no term, so the node has promised nothing under it.
pub(crate) fn correct_first_membership(log: &mut Log, first: &Membership) -> Result<(), Error> {
    let stored = founders(|slot| log.meta(slot))?;
    let Some(stored) = stored.filter(|stored| stored != first) else { return Ok(()) };
    let mut batch = first_membership_batch(first)?;
    forget_peers_before_joining(log)?;
    put_configurations(&mut batch, &[]);
    put_past_members(&mut batch, &[]);
    if !stored.members().keys().eq(first.members().keys()) {
        batch.save_meta(ORIGIN_SLOT, Class::Promise, Vec::new());
    }
    // DURABILITY: sync, because the next start may omit the setting that allows this correction.
    log.write(&batch).and_then(|_| log.sync()).map_err(Error::Log)
}

fn first_membership_batch(first: &Membership) -> Result<Batch, Error> {
    if !first.is_valid() {
        return Err(Error::Config(ConfigError(
            "a new cluster needs at most 32 peers, with ids above 0 and at most 48 bytes of `about`",
        )));
    }
    let mut batch = Batch::new();
    batch.save_meta(FIRST_MEMBERS_SLOT, Class::Ordered, first.encode());
    Ok(batch)
}

/// The members of the committed configurations so far, or `None` in a log of an earlier release.
pub(crate) fn past_members(
    slot: impl Fn(u64) -> Option<Bytes>,
) -> Result<Option<Vec<NodeId>>, Error> {
    let Some(bytes) = slot(PAST_MEMBERS_SLOT) else { return Ok(None) };
    match bytes.as_chunks() {
        (ids, []) => Ok(Some(ids.iter().map(|id| NodeId::from_le_bytes(*id)).collect())),
        _ => Err(Error::Configuration),
    }
}

/// Adds the past members to a batch, as many of the last ones as fit in a slot.
pub(crate) fn put_past_members(batch: &mut Batch, ids: &[NodeId]) {
    let ids = &ids[ids.len().saturating_sub(PAST_MEMBERS_MAX)..];
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
    batch.save_meta(PAST_MEMBERS_SLOT, Class::Ordered, bytes);
}

/// Adds the configuration slots to a batch.
///
/// # Panics
/// If there are more configurations than slots, which the core does not allow.
pub(crate) fn put_configurations(batch: &mut Batch, configurations: &[Configuration]) {
    let slots = CONFIGURATION_SLOTS;
    assert!(configurations.len() <= slots.len(), "{configurations:?} exceed the slots");
    let encoded = configurations.iter().map(Configuration::encode).map(Bytes::from);
    let values = encoded.chain(std::iter::repeat(Bytes::new()));
    for (slot, value) in slots.iter().zip(values) {
        batch.save_meta(*slot, Class::Ordered, value);
    }
}
