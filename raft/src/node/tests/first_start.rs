//! A node starts without a log only on request, and the request cannot stay in its settings.

use std::{path::Path, sync::Arc};

use hardlog::{
    Log, Options,
    fs::sim::{Model, Rng, SimFs},
};

use super::cluster::{Cluster, Journal, SEGMENT, read, until};
use crate::{
    Config, Error, Node, NodeConfig,
    membership::{Member, Membership},
    node::startup::{OpenedLog, Startup},
    types::{Contacts, RepairConfig},
};

type Start = fn(NodeConfig) -> Result<Node, Error>;

/// The public functions that start a node.
const STARTS: [(&str, Start); 3] = [
    ("start", |config| Node::start(config, Journal::default())),
    ("start_with", |config| {
        Node::start_with(config, Contacts::default(), RepairConfig::default(), Journal::default())
    }),
    ("start", |config| Node::builder(config).start(Journal::default())),
];

/// The settings that allow an empty start.
const CREATES: [fn(NodeConfig) -> NodeConfig; 3] = [
    |config| config.first_start(true),
    |config| config.first_start(true).joining(),
    |config| NodeConfig { log: config.log.create_if_missing(true), ..config },
];

#[test]
fn all_functions_that_start_a_node_are_listed() {
    let sources = [include_str!("../../node.rs"), include_str!("../builder.rs")].concat();
    let functions = sources.split("pub fn ").skip(1).filter_map(|text| text.split_once('{'));
    let starts = functions.filter(|(signature, _)| signature.contains("StateMachine"));
    let names: Vec<_> = starts.map(|(signature, _)| signature.split('<').next().unwrap()).collect();
    assert_eq!(names, STARTS.map(|(name, _)| name));
}

#[test]
fn a_used_log_refuses_every_setting_that_allows_an_empty_start() {
    let mut cluster = Cluster::start(2);
    (0..3).for_each(|number| drop(cluster.write(&format!("command {number}"))));
    cluster.agree();
    (1..=2).for_each(|id| cluster.shutdown(id));
    for (name, start) in STARTS {
        for creates in CREATES {
            let refused = start(creates(cluster.config(1)));
            assert!(matches!(refused, Err(Error::UsedLog)), "{name}: {refused:?}");
        }
    }
    (1..=2).for_each(|id| cluster.restart(id));
    cluster.write("later");
    cluster.agree();
    assert_eq!(cluster.commands(1).len(), 4);
}

#[test]
fn no_other_setting_allows_an_empty_start() {
    let mut cluster = Cluster::start(2);
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.dir(1)).unwrap();
    for (name, start) in STARTS {
        let mut config = cluster.config(1).joining();
        config.raft.abstain = true;
        let refused = start(config);
        assert!(matches!(refused, Err(Error::Log(hardlog::Error::NotALog { .. }))), "{name}");
    }
}

#[test]
fn a_first_start_can_be_repeated_until_the_node_has_a_term() {
    let mut cluster = Cluster::start(0);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.peers = [(1, listener.local_addr().unwrap())].into();
    let config = || cluster.config(1).first_start(true).joining();
    let start = STARTS[0].1;
    assert!(matches!(start(config()), Err(Error::Network(_))), "the address is in use");
    for _killed in 0..2 {
        start(NodeConfig { listener: listener.try_clone().ok(), ..config() }).unwrap();
    }
}

#[test]
fn a_repeated_first_start_takes_the_corrected_founders() {
    let mistakes: [fn(NodeConfig) -> NodeConfig; 2] = [NodeConfig::joining, |mut config| {
        config.peers.insert(2, config.peers[&1]);
        config
    }];
    for mistake in mistakes {
        let mut cluster = Cluster::start(0);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        cluster.peers = [(1, listener.local_addr().unwrap())].into();
        let config = || NodeConfig { listener: listener.try_clone().ok(), ..cluster.config(1) };
        let start = STARTS[0].1;
        drop(start(mistake(config()).first_start(true)).unwrap());
        for is_first in [true, false] {
            let node = start(config().first_start(is_first)).unwrap();
            until("the node leads alone", || read(&node.handle()).is_ok());
        }
    }
}

/// The steps of a first start that write to the disk.
fn first_start_on(disk: &SimFs) -> Result<(), Error> {
    let options = Options::new().segment_size(SEGMENT).background(false).create_if_missing(true);
    let startup = Startup::new(1, 7, &Config::production().within_batch(SEGMENT / 2), &options);
    let examined = Log::examine_on(Arc::new(disk.clone()), Arc::new(SimFs::new(0)), options);
    let (OpenedLog::Log(mut log), _) = startup.accept(examined.map_err(Error::Log)?, |_| {})?
    else {
        panic!("a first start accepts no damaged log");
    };
    let founders = Membership::of([(1, Member::default())]);
    startup.boot(&mut Journal::default(), &mut log, &founders, Path::new("log"))?;
    log.sync().map_err(Error::Log)
}

#[test]
fn a_first_start_can_be_repeated_after_a_power_cut_at_any_step() {
    let (complete, mut rng) = (SimFs::new(1), Rng::new(1));
    first_start_on(&complete).unwrap();
    for cut in 0..=complete.ops() {
        let disk = SimFs::new(1);
        disk.cut_at(cut);
        let _interrupted = first_start_on(&disk);
        let images = disk.crash_images(Model::Strict, hardlog_effort::budget(4, 16), &mut rng);
        for image in images.filter(|image| image.harmed.is_none()) {
            first_start_on(&image.fs).unwrap_or_else(|error| panic!("cut at {cut}: {error}"));
        }
    }
}
