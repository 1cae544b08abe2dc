//! Checks the size of each message (rule 25), and how often entries are sent again (rule 26).
//!
//! The transport allows 1 MiB beyond `Config::message_data_max`, which would hide any miscount at
//! the sizes of a simulated run. These checks allow only a header and the variable metadata.

use hardlog::{EntryId, Term};

use super::SimCluster;
use crate::{
    codec::encode_small,
    config::MESSAGE_BYTES_MAX,
    message::{AppendReply, Body, Message, NodeId},
    payload::Payload,
    repair::{RepairData, RepairResponse},
    sim::{
        Micros,
        watch::{Check, violation},
    },
};

/// The bytes of a message besides its entries or its snapshot's data and metadata.
const HEADER_BYTES: u64 = 128;
/// The bytes with which a repair response says that one entry is unavailable.
const UNAVAILABLE_BYTES: u64 = 32;
/// How often a request may be repeated beyond once per tick, in reply to late rejections.
const RESEND_BURST: u64 = 16;
/// A late acknowledgement restarts the pipeline, and the rejection that follows causes a probe.
const RESENDS_PER_ACK: u64 = 2;

/// Consecutive requests to one follower whose entries start at the same position.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resends {
    term: Term,
    prev: EntryId,
    since: Micros,
    count: u64,
}

impl SimCluster {
    /// Checks a message that is about to be sent.
    pub(super) fn check_limits(&mut self, message: &Message) -> Check {
        let metadata = match &message.body {
            Body::Append { prev, entries, .. } if !entries.is_empty() => {
                self.check_resends(message, *prev)?;
                // The first entry is sent whatever its size, and only commands have a limit.
                if Payload::is_membership(&entries[0]) { entries[0].payload.len() } else { 0 }
            }
            Body::Snapshot(chunk) => chunk.offer.meta.len(),
            _ => return Ok(()),
        };
        let limit = self.size_limit(metadata as u64);
        match encode_small(message, limit) {
            Some(_) => Ok(()),
            None => violation(25, format!("a message exceeds {limit} bytes: {message:?}")),
        }
    }

    /// Checks a repair response that node `id` is about to send.
    pub(super) fn check_response_size(&self, id: NodeId, response: &RepairResponse) -> Check {
        let metadata = match &response.data {
            RepairData::Entries { entries, unavailable } => {
                let membership = entries.first().filter(|first| Payload::is_membership(first));
                let membership = membership.map_or(0, |entry| entry.payload.len() as u64);
                membership + unavailable.len() as u64 * UNAVAILABLE_BYTES
            }
            RepairData::Snapshot(chunk) => chunk.offer.meta.len() as u64,
            RepairData::End { .. } | RepairData::Nothing => return Ok(()),
        };
        let limit = self.size_limit(metadata);
        match response.encode(limit) {
            Some(_) => Ok(()),
            None => violation(25, format!("node {id} exceeds {limit} bytes: {response:?}")),
        }
    }

    /// Allows for the resends that a received acknowledgement can cause.
    pub(super) fn note_received(&mut self, message: &Message) {
        if matches!(message.body, Body::AppendReply(AppendReply::Accepted { .. }))
            && let Some(resends) = self.resends.get_mut(&(message.to, message.from))
        {
            resends.count = resends.count.saturating_sub(RESENDS_PER_ACK);
        }
    }

    fn size_limit(&self, metadata: u64) -> u64 {
        let config = &self.setting.config;
        MESSAGE_BYTES_MAX.min(config.message_data_max() + HEADER_BYTES + metadata)
    }

    fn check_resends(&mut self, message: &Message, prev: EntryId) -> Check {
        let Message { from, to, term, .. } = *message;
        let first = Resends { term, prev, since: self.now, count: 0 };
        let resends = self.resends.entry((from, to)).or_insert(first);
        if (resends.term, resends.prev) != (term, prev) {
            *resends = first;
        }
        resends.count += 1;
        let Resends { since, count, .. } = *resends;
        let ticks = self.hosts.get(&from).map_or(0, |host| (self.now - since) / host.tick);
        if count <= RESEND_BURST + ticks {
            return Ok(());
        }
        let what = format!("node {from} sent node {to} the entries after {prev:?}");
        violation(26, format!("{what} {count} times in {ticks} ticks"))
    }
}
