//! A program written for 0.1.0 at `8a02f55`, which must keep compiling. It implements `Replica`,
//! constructs the public structs and matches enums exhaustively.

use std::sync::{Arc, Mutex};

use hardlog_kv::{
    command::Command,
    members::Members,
    replica::{
        Health, Order, OrderDone, OrderRefusal, Peer, Proposal, ReadDone, Refusal, Replica, Role,
        Status,
    },
};

#[derive(Default)]
struct CustomReplica(Mutex<Vec<String>>);

impl Replica for CustomReplica {
    fn propose(&self, proposals: Vec<Proposal>) {
        proposals.into_iter().for_each(|proposal| (proposal.done)(Err(Refusal::Busy)));
    }

    fn read(&self, done: ReadDone) {
        done(Ok(()));
    }

    fn status(&self) -> Status {
        Status {
            id: 1,
            role: Role::Leader,
            term: 1,
            leader: Some(1),
            commit: 1,
            applied: 1,
            first: 1,
            last: 1,
            incarnation: 1,
            snapshot: 0,
        }
    }

    fn health(&self) -> Health {
        Health { disk_hangs: false, silent: std::time::Duration::ZERO }
    }

    fn members(&self, known: &Members) -> Members {
        known.clone()
    }

    fn peers(&self) -> Vec<Peer> {
        vec![Peer { id: 1, votes: true, matched: None, active: true }]
    }

    fn order(&self, order: Order, done: OrderDone) {
        let text = match order {
            Order::Add { id, member, votes } => format!("add {id} {member:?} {votes}"),
            Order::Remove { id } => format!("remove {id}"),
            Order::Transfer { to } => format!("transfer {to:?}"),
        };
        self.0.lock().unwrap().push(text);
        done(Err(OrderRefusal::Senseless("never".to_owned())));
    }

    fn take_snapshot(&self) {}
}

#[test]
fn a_replica_written_for_0_1_0_compiles_and_receives_every_command() {
    let own = Arc::new(CustomReplica::default());
    for words in ["RAFT REMOVE 2", "RAFT REMOVE 3 FORCE", "RAFT TRANSFER"] {
        let words = words.split(' ').map(|word| word.as_bytes().to_vec().into()).collect();
        let Ok(Command::Order(order)) = Command::parse(words) else { panic!("an order") };
        own.order(order, Box::new(|_| ()));
    }
    own.remove_by_force(4, Box::new(|_| ()));
    let orders = own.0.lock().unwrap().clone();
    assert_eq!(orders, ["remove 2", "remove 3", "transfer None", "remove 4"]);
}
