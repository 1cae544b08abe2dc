//! Messages reach peers that have restarted or moved, without relying on Raft's retransmission.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

fn restart(settings: &Settings, address: SocketAddr) -> (Transport, Receiver<Message>) {
    let settings = Settings { incarnation: settings.incarnation + 1, ..settings.clone() };
    start(&settings, TcpListener::bind(address).unwrap())
}

#[test]
fn the_first_message_to_a_restarted_peer_arrives() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let mut of_two = settings(2, &peers);
    let (mut two, mut at_two) = start(&of_two, b);
    for round in 0..5 {
        for message in [heartbeat(1, 2, round), append(1, 2, 10)] {
            one.send(message.clone());
            assert_eq!(at_two.recv_timeout(WAIT).unwrap(), message, "round {round}");
        }
        two.shutdown();
        (two, at_two) = restart(&of_two, address);
        of_two.incarnation += 1;
    }
}

#[test]
fn a_half_open_connection_is_replaced_after_the_peer_restarts() {
    let (a, b) = (listener(), listener());
    let address = b.local_addr().unwrap();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, address)]);
    let (one, at_one) = start(&settings(1, &peers), a);
    // Simulate a power cut: the connection stays open, but is never read.
    let half_open = answer(b.accept().unwrap().0, &settings(2, &peers), Verdict::Welcome);
    drop(b);
    let (two, at_two) = restart(&settings(2, &peers), address);
    two.send(heartbeat(2, 1, 1));
    assert_eq!(at_one.recv_timeout(WAIT).unwrap(), heartbeat(2, 1, 1));
    one.send(heartbeat(1, 2, 7));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 7));
    drop(half_open);
}

#[test]
fn a_peer_receives_the_address_notice_and_later_notices() {
    let (a, b) = (listener(), listener());
    let (at_a, at_b) = (a.local_addr().unwrap(), b.local_addr().unwrap());
    let peers = BTreeMap::from([(1, at_a), (2, at_b)]);
    let (one, _at_one) = start(&settings(1, &peers), a);
    let (sender, observed) = channel();
    let sender = Mutex::new(sender);
    let on_notice = move |from, notice| drop(sender.lock().unwrap().send((from, notice)));
    let own = crate::membership::Member::at(at_b);
    let context = PeerContext {
        on_notice: Box::new(on_notice),
        own_member: Some(own),
        ..PeerContext::default()
    };
    let deliver: Deliver = Arc::new(|_| true);
    let two = Transport::start_with_context(&settings(2, &peers), b, deliver, context).unwrap();
    assert_eq!(observed.recv_timeout(WAIT).unwrap(), (1, Notice::Reached(at_b)));
    one.send_notice(2, Notice::Silent(vec![3]));
    assert_eq!(observed.recv_timeout(WAIT).unwrap(), (1, Notice::Silent(vec![3])));
    drop(two);
}

#[test]
fn an_unrelated_node_at_an_old_address_is_skipped_and_its_rejection_ignored() {
    let (a, b, old) = (listener(), listener(), listener());
    let (own, at_b, at_old) =
        (a.local_addr().unwrap(), b.local_addr().unwrap(), old.local_addr().unwrap());
    let peers = BTreeMap::from([(1, own), (2, at_b)]);
    let (two, at_two) = start(&settings(2, &peers), b);
    // A node of another cluster that happens to use the same cluster id and node id.
    let stranger = Settings { log_id: LogId([99; 16]), ..settings(2, &peers) };
    let answering =
        std::thread::spawn(move || answer(old.accept().unwrap().0, &stranger, Verdict::Log));
    let rejected = Arc::new(AtomicBool::new(false));
    let observed = Arc::clone(&rejected);
    let context = PeerContext {
        seen_peers: BTreeMap::from([(2, (settings(2, &peers).log_id, 1))]),
        on_report: Box::new(move |report| {
            observed.fetch_or(matches!(report, Report::RejectedByPeer { .. }), Ordering::SeqCst);
        }),
        admission: Some(Admission::only([2])),
        ..PeerContext::default()
    };
    let alone = settings(1, &BTreeMap::from([(1, own)]));
    let mut one = Transport::start_with_context(&alone, a, Arc::new(|_| true), context).unwrap();
    let endpoints = vec![Endpoint::At(at_old), Endpoint::At(at_b)];
    one.set_endpoints(&BTreeMap::from([(2, endpoints)]));
    one.send(heartbeat(1, 2, 1));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 1));
    assert_eq!(one.last_address(2), Some(at_b));
    answering.join().unwrap();
    assert!(!rejected.load(Ordering::SeqCst));
    drop(two);
}

#[test]
fn a_dns_change_is_followed_and_a_hung_lookup_does_not_block_other_peers() {
    let (a, b, c) = (listener(), listener(), listener());
    let own = a.local_addr().unwrap();
    let (at_b, at_c) = (b.local_addr().unwrap(), c.local_addr().unwrap());
    let peers = BTreeMap::from([(1, own), (2, at_b), (3, at_c)]);
    let (mut one, _at_one) = start(&settings(1, &BTreeMap::from([(1, own)])), a);
    let resolves_to = Arc::new(Mutex::new(at_b));
    let names = Arc::clone(&resolves_to);
    let two = Host::with_resolver("two:1".into(), move || Ok(vec![*names.lock().unwrap()]));
    let (gate, hangs) = channel::<()>();
    let hangs = Mutex::new(hangs);
    let three = Host::with_resolver("three:1".into(), move || {
        let _opened = hangs.lock().unwrap().recv();
        Ok(vec![at_c])
    });
    let (mut first, at_first) = start(&settings(2, &peers), b);
    let (third, at_third) = start(&settings(3, &peers), c);
    let named = |host: &Host| vec![Endpoint::Named(host.clone())];
    one.set_admission(Admission::only([2, 3]));
    one.set_endpoints(&BTreeMap::from([(2, named(&two)), (3, named(&three))]));
    one.send(heartbeat(1, 2, 1));
    assert_eq!(at_first.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 1));
    first.shutdown();
    let moved = listener();
    *resolves_to.lock().unwrap() = moved.local_addr().unwrap();
    let (second, at_second) = start(&Settings { incarnation: 2, ..settings(2, &peers) }, moved);
    one.send(heartbeat(1, 2, 2));
    assert_eq!(at_second.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 2));
    drop(gate);
    let arrived = (0..100).any(|round| {
        one.send(heartbeat(1, 3, round));
        at_third.recv_timeout(Duration::from_millis(100)).is_ok()
    });
    assert!(arrived, "node 3 must be reached once its lookup completes");
    drop((second, third));
}

#[test]
fn a_message_waits_until_its_sending_thread_can_be_started() {
    let (a, b) = (listener(), listener());
    let (own, at_b) = (a.local_addr().unwrap(), b.local_addr().unwrap());
    let (_two, at_two) = start(&settings(2, &BTreeMap::from([(1, own), (2, at_b)])), b);
    let (mut one, _at_one) = start(&settings(1, &BTreeMap::from([(1, own)])), a);
    one.set_admission(Admission::only([2]));
    // This is the state that a failed start of the threads leaves.
    one.link(2, vec![Endpoint::At(at_b)]);
    one.send(heartbeat(1, 2, 1));
    one.retry_senders();
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 1));
}
