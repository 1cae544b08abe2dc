//! Pins the released names of `hardlog-raft` that its documentation hides, as `names` does for
//! `hardlog`.

#![deny(deprecated)]

use std::collections::BTreeMap;

use hardlog::Log;
use hardlog_raft::{
    Core, Error, Healing, Membership, NodeBuilder, NodeId,
    core::progress::Peer,
    durable::SaveNumber,
    rescue::Rescue,
    trace::{Recording, What},
    view::View,
};

#[expect(unused_imports, reason = "the imports are the test")]
mod root {
    use hardlog_raft::{
        Change, ChangeError, ChangeRequest, Cluster, Configuration, Contacts, Core, ElectionWait,
        Follower, Healing, Health, Identity, Index, LeaderChanges, Leadership, LogView, Member,
        Membership, Message, OrderError, Policy, Ready, RecoveryReport, Refused, Response,
        RoleName, Slot, Standing, Status, Term, Tracer, VotingRestriction,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod core {
    use hardlog_raft::core::{
        Change, ChangeError, Configuration, Membership, RoleName, Slot, membership,
        progress::{CatchUp, Leaving, Peer, Progress},
        quorum,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod modules {
    use hardlog_raft::{
        config::{Config, ConfigError, Policy},
        durable::{Durable, Ledger, Promise, SaveNumber},
        error::Error,
        identity::NODE_SLOT,
        member::{ABOUT_MAX, Member},
        membership::quorum::{Tally, Voters, joint_agreed, joint_tally},
        message::{AppendReply, Body, Message, NodeId, SnapshotChunk},
        node::{
            ChangeRequest, Contacts, Handle, Healing, LeaderChanges, Leadership, Node, NodeBuilder,
            NodeConfig, Response,
        },
        payload::{Payload, UnknownKind},
        ready::{ReadReady, ReadToken, Ready, Save, Snapshots},
        sessions::Answer,
        state_machine::{Command, FrozenSnapshot, StateMachine},
        status::Standing::Patient,
        trace::{Part::Leader, Voice, What},
        transport::Lane,
        view::View,
    };
}

type Followers = BTreeMap<NodeId, Peer>;

const _: fn(&mut Core<View>) = Core::time_was_lost;
const _: fn(&mut Core<View>) -> SaveNumber = Core::found_undurable;
const _: fn(&mut Core<View>) = Core::keep_notes;
const _: fn(&mut Core<View>) -> Vec<What> = Core::take_notes;
const _: fn(&Core<View>) -> Option<&Followers> = Core::followers;
const _: fn(&Membership) -> bool = Membership::is_sound;
const _: fn(NodeBuilder, Healing) -> NodeBuilder = NodeBuilder::healing;
const _: fn(&Recording, usize) -> Vec<u8> = Recording::bytes_behind;
const _: fn(&Log) -> Result<Rescue, Error> = Rescue::of;
const _: fn(Rescue, &mut Log) -> Result<(), Error> = Rescue::carry_out;
