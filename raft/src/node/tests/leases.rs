//! A follower's promise to the leaseholder, when the follower's Raft thread is late.

use std::{
    net::TcpListener,
    sync::{Arc, mpsc::channel},
    time::{Duration, Instant},
};

use hardlog::{EntryId, LogId};

use super::cluster::{Cluster, WAIT, until};
use crate::{
    Config,
    core::Message,
    message::Body,
    trace::Tracer,
    transport::{Settings, Transport},
};

const TICK: Duration = Duration::from_millis(100);
const PROMISE_TICKS: u32 = 4;

#[test]
fn ticks_that_a_late_follower_missed_do_not_shorten_its_promise() {
    let mut cluster = Cluster::start(0);
    cluster.config = Config {
        tick: TICK,
        heartbeat_ticks: 1,
        election_ticks_min: PROMISE_TICKS,
        lease_drift_percent: Some(10),
        ..Config::production()
    };
    let [own, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    cluster.peers = [(1, own.local_addr().unwrap()), (2, other.local_addr().unwrap())].into();
    cluster.move_to(1, own);
    let settings = Settings {
        id: 2,
        cluster: 7,
        log_id: LogId([2; 16]),
        incarnation: 1,
        peers: cluster.peers.clone(),
        message_bytes_max: 1 << 20,
        outbox_bytes_max: 1 << 20,
        security: None,
        insecure: false,
        tracer: Tracer::off(),
    };
    let (sender, replies) = channel();
    let deliver = Arc::new(move |message: Message| sender.send(message.body).is_ok());
    let peer = Transport::start(&settings, other, deliver).unwrap();
    let send = |term, body| peer.send(Message { from: 2, to: 1, term, body });
    let heartbeat = |round| send(1, Body::Heartbeat { commit: 0, round });
    until("the node follows", || {
        heartbeat(1);
        cluster.status(1).leader == Some(2)
    });

    // The refusal of a proposal runs on the Raft thread.
    let (blocked, is_blocked) = channel();
    let (resume, resumed) = channel::<()>();
    cluster.handle(1).propose("".into(), move |_| {
        blocked.send(()).unwrap();
        resumed.recv().unwrap();
    });
    is_blocked.recv_timeout(WAIT).unwrap();
    std::thread::sleep(TICK * 3);
    let sent = Instant::now();
    heartbeat(2);
    std::thread::sleep(TICK / 4);
    resume.send(()).unwrap();
    until("the node supports a candidate", || {
        send(2, Body::PreVote { last: EntryId::default() });
        replies.try_iter().any(|body| body == Body::PreVoteReply { granted: true })
    });
    // This is the guarantee itself. A slow machine only makes the time longer.
    assert!(sent.elapsed() >= TICK * (PROMISE_TICKS - 1), "{:?}", sent.elapsed());
}
