//! The log messages of a node that repairs its data from peers.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use hardlog::Index;

use crate::message::NodeId;

/// Reports `count` faulty entries, of which `range` gives the first and the last index.
pub(crate) fn faulty_entries(
    id: NodeId,
    count: u64,
    range: RangeInclusive<Index>,
    peers: &BTreeSet<NodeId>,
) -> String {
    let (first, last) = range.into_inner();
    let from = if peers.is_empty() { "its peers".to_owned() } else { nodes(peers) };
    match count {
        1 => format!("node {id} has faulty entry {first}; fetching it from {from}"),
        _ => {
            format!("node {id} has {count} faulty entries ({first}..{last}); fetching from {from}")
        }
    }
}

/// Reports a missing or corrupt snapshot.
pub(crate) fn faulty_snapshot(id: NodeId) -> String {
    format!("node {id} has a missing or corrupt snapshot; fetching one from its peers")
}

/// Reports that the repair is complete.
pub(crate) fn repaired(
    id: NodeId,
    took: Duration,
    entries: u64,
    sources: &BTreeSet<NodeId>,
) -> String {
    let seconds = took.as_secs_f64();
    let entries = match entries {
        0 => return format!("node {id} was repaired in {seconds:.1} s"),
        1 => "1 entry".to_owned(),
        _ => format!("{entries} entries"),
    };
    format!("node {id} was repaired in {seconds:.1} s: {entries} from {}", nodes(sources))
}

/// "node 3", "nodes 1 and 3", "nodes 1, 2 and 3".
fn nodes(ids: &BTreeSet<NodeId>) -> String {
    let mut ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
    let last = ids.pop().unwrap_or_default();
    match ids.len() {
        0 => format!("node {last}"),
        _ => format!("nodes {} and {last}", ids.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_report_the_start_and_end_of_a_repair() {
        let peers = BTreeSet::from([1, 3]);
        let text = "node 2 has 3 faulty entries (200..202); fetching from nodes 1 and 3";
        assert_eq!(faulty_entries(2, 3, 200..=202, &peers), text);
        assert_eq!(
            faulty_entries(2, 1, 5..=5, &BTreeSet::new()),
            "node 2 has faulty entry 5; fetching it from its peers"
        );
        let took = Duration::from_millis(810);
        let text = "node 2 was repaired in 0.8 s: 3 entries from node 3";
        assert_eq!(repaired(2, took, 3, &BTreeSet::from([3])), text);
        assert_eq!(repaired(2, took, 0, &peers), "node 2 was repaired in 0.8 s");
        let three = BTreeSet::from([1, 2, 3]);
        assert!(repaired(4, took, 9, &three).ends_with("9 entries from nodes 1, 2 and 3"));
    }
}
