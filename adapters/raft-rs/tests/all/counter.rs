//! Runs the loop of `examples/counter.rs`, also on a full disk.

#[path = "../../examples/counter.rs"]
pub(crate) mod program;

use std::io::{Read, Write};

use hardlog::fs::sim::SimFs;
use hardlog_raft_rs::{
    Node, Update,
    raft::{
        Config,
        eraftpb::{Entry, Message, MessageType},
    },
};

use self::program::{Result, Service, process};
use crate::fixtures::{logger, open, snapshot, voters, with_data};

struct Follower {
    disk: SimFs,
    applied: Vec<u64>,
    wait_count: usize,
}

impl Service for Follower {
    fn send(&mut self, _: Vec<Message>) {}

    fn apply(&mut self, entry: &Entry) {
        self.applied.push(entry.index);
    }

    fn save(&self, _: &mut dyn Write) -> Result {
        panic!("no snapshot is due")
    }

    fn load(&mut self, _: &mut dyn Read) -> Result {
        panic!("the leader sends no snapshot")
    }

    fn wait_for_space(&mut self) {
        self.wait_count += 1;
        if self.wait_count == 3 {
            self.disk.set_capacity(None);
        }
    }
}

#[test]
fn the_program_replicates_a_command() {
    program::main().unwrap();
}

#[test]
fn the_loop_skips_no_committed_entry_on_a_full_disk() {
    let disk = SimFs::new(1);
    open(&disk).bootstrap(voters(&[1, 2])).unwrap();
    let mut node = Node::new(&Config::new(2), open(&disk), &logger()).unwrap();
    disk.set_capacity(Some(disk.used()));
    let mut service = Follower { disk, applied: Vec::new(), wait_count: 0 };
    for index in 1..=100 {
        let mut append = Message {
            from: 1,
            to: 2,
            term: 1,
            log_term: 1,
            index,
            commit: index,
            ..Message::default()
        };
        append.set_msg_type(MessageType::MsgAppend);
        append.entries.push(with_data(index + 1, 1, &"x".repeat(2000)));
        node.step(append).unwrap();
        process(&mut node, &mut service).unwrap();
    }
    assert!(service.wait_count >= 3);
    assert_eq!(service.applied, Vec::from_iter(2..=100));
}

#[test]
fn a_snapshot_that_does_not_fit_the_disk_can_be_saved_later() {
    let disk = SimFs::new(1);
    let mut storage = open(&disk);
    let sent = snapshot(9, 1, &[1, 2], &"x".repeat(3 << 20));
    let update = Update { snapshot: Some(&sent), ..Update::default() };
    disk.set_capacity(Some(disk.used() + (1 << 20)));
    assert!(storage.write(update).unwrap_err().is_full());
    disk.set_capacity(None);
    storage.write(update).unwrap();
}
