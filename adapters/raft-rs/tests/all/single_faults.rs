//! The offline tools on logs whose entries have contexts and membership changes. Their tags are not
//! in the ids of the snapshots.

use std::io::{Read, Write};

use hardlog::{EntryId, Index, fs::sim::SimFs};
use hardlog_raft_rs::{
    LogStorage, Update,
    raft::{Config, RawNode, eraftpb::EntryType},
};

use crate::{
    fixtures::{all_entries, hard_state, logger, open, snapshot, try_open, voters, with_data},
    matrix::{self, Client},
};

const MEMBERS: [u64; 3] = [1, 2, 3];

impl Client for LogStorage {
    fn create(disk: &SimFs) -> Self {
        let mut storage = open(disk);
        storage.bootstrap(voters(&MEMBERS)).unwrap();
        storage
    }

    fn append(&mut self, id: EntryId, command: String, commit: Index) {
        let mut entry = with_data(id.index, id.term, &command);
        match id.index % 5 {
            0 => entry.set_entry_type(EntryType::EntryConfChangeV2),
            1 => {}
            _ => entry.context = id.index.to_le_bytes().to_vec().into(),
        }
        let hs = hard_state(id.term, 1, commit);
        self.write(Update { entries: &[entry], hard_state: Some(&hs), snapshot: None }).unwrap();
        if commit.is_multiple_of(5) {
            self.save_conf_state(commit, &voters(&MEMBERS)).unwrap();
        }
        self.log().sync().unwrap();
    }

    fn take_snapshot(&mut self, id: EntryId) {
        let older = self.log().snapshot_mark().map_or(0, |mark| mark.id.index);
        let mut file = self.begin_snapshot(id.index, &voters(&MEMBERS)).unwrap();
        file.write_all(b"state").unwrap();
        self.mark_snapshot(file.commit().unwrap()).unwrap();
        self.compact(older + 1).unwrap();
    }

    fn install(&mut self, id: EntryId) {
        let sent = snapshot(id.index, id.term, &MEMBERS, "state");
        self.write(Update { snapshot: Some(&sent), ..Update::default() }).unwrap();
    }

    fn trim_applied(&mut self, first: Index) {
        self.compact(first).unwrap();
    }

    fn close(self) {
        Self::close(self).unwrap();
    }

    fn start(disk: &SimFs) -> Result<(), String> {
        let storage = try_open(disk).map_err(|e| e.to_string())?;
        let mut applied = storage.log().first_log_index() - 1;
        if let Some((meta, mut file)) = storage.restore().map_err(|e| e.to_string())? {
            file.read_to_end(&mut Vec::new()).map_err(|e| e.to_string())?;
            applied = applied.max(meta.index);
        }
        all_entries(&storage);
        let config = Config { id: 1, applied, ..Config::default() };
        RawNode::new(&config, storage, &logger()).map(drop).map_err(|e| e.to_string())
    }
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry() {
    matrix::run::<LogStorage>();
}
