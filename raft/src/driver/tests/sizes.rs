//! Messages stay within their limits however small the entries are.

use bytes::Bytes;
use hardlog::EntryId;

use super::cluster::TestCluster;
use crate::{
    call::Call,
    codec::{Bincode, Codec},
    repair::{RepairRequest, RepairServer},
};

const BYTES_MAX: u64 = 2000;

#[test]
fn messages_with_empty_commands_fit_the_size_limit() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.config.append_bytes_max = BYTES_MAX;
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    let lagging = 1 + leader % 3;
    cluster.cut = vec![lagging];
    for _ in 0..500 {
        let call = Call::new(&std::sync::Arc::default(), drop);
        cluster.machine(leader).driver.propose(&Bytes::new(), call);
    }
    cluster.rounds(5);
    cluster.cut.clear();
    for _ in 0..20 {
        cluster.round();
        for message in &cluster.wire {
            Bincode::new(BYTES_MAX).encode(message, &mut Vec::new()).unwrap();
        }
    }
    let anchor: EntryId = cluster.machine(leader).core().last_id();
    assert_eq!(cluster.machine(lagging).core().last_id(), anchor);

    let log = cluster.machine(leader).driver.log();
    let mut server = RepairServer::new(log.reader(), log.snapshots(), BYTES_MAX, 64);
    let faulty =
        (3..200).map(|index| hardlog::types::FaultyEntry::new(log.id_at(index).unwrap(), None));
    let faulty = RepairRequest::Entries(faulty.collect());
    for request in [RepairRequest::Between { from: 1, anchor }, faulty] {
        assert!(server.answer(&request, 0).encode(BYTES_MAX).is_some(), "{request:?}");
    }
}
