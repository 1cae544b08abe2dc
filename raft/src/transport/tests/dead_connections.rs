//! Connections that stop delivering without being closed are replaced.

use std::{sync::atomic::AtomicUsize, thread, time::Instant};

use super::*;

/// Forwards connections. Those accepted before `partitions` was last raised discard all data.
fn proxy(target: SocketAddr, partitions: Arc<AtomicUsize>, connections: usize) -> SocketAddr {
    let front = listener();
    let address = front.local_addr().unwrap();
    thread::spawn(move || {
        for near in front.incoming().take(connections) {
            let (near, far) = (near.unwrap(), TcpStream::connect(target).unwrap());
            let accepted = partitions.load(Ordering::SeqCst);
            let back = (far.try_clone().unwrap(), near.try_clone().unwrap());
            for (mut from, mut to) in [(near, far), back] {
                let partitions = Arc::clone(&partitions);
                thread::spawn(move || {
                    let mut buffer = [0; 4096];
                    while let Ok(len @ 1..) = from.read(&mut buffer) {
                        if partitions.load(Ordering::SeqCst) == accepted {
                            let _closed = to.write_all(&buffer[..len]);
                        }
                    }
                });
            }
        }
    });
    address
}

/// Sends heartbeats and `message` until `message` arrives.
fn deliver(from: &Transport, to: &Receiver<Message>, message: &Message) {
    let deadline = Instant::now() + 3 * WAIT;
    while !to.try_iter().any(|received| received == *message) {
        assert!(Instant::now() < deadline, "{message:?} never arrived");
        from.send(heartbeat(1, 2, 0));
        from.send(message.clone());
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn all_channels_reconnect_if_the_peer_stops_answering_probes() {
    let (a, b, partitions) = (listener(), listener(), Arc::new(AtomicUsize::new(0)));
    let front = proxy(b.local_addr().unwrap(), Arc::clone(&partitions), 4);
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, front)]);
    let (_two, at_two) = start(&settings(2, &peers), b);
    let (one, _at_one) = start(&settings(1, &peers), a);
    (1..5).for_each(|round| deliver(&one, &at_two, &heartbeat(1, 2, round)));
    deliver(&one, &at_two, &append(1, 2, 1));
    partitions.fetch_add(1, Ordering::SeqCst);
    deliver(&one, &at_two, &append(1, 2, 2));
    deliver(&one, &at_two, &heartbeat(1, 2, 5));
}

/// Drops the packets whose TTL is below the maximum. Unlike a filter, this needs no privilege.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "neither socket2 nor rustix has this option")]
fn drop_incoming_packets(stream: &TcpStream) {
    let ttl: libc::c_int = 255;
    let len = size_of_val(&ttl).try_into().unwrap();
    let fd = std::os::fd::AsRawFd::as_raw_fd(stream);
    let value = (&raw const ttl).cast();
    // SAFETY: the socket is open, and `value` points to `len` bytes that outlive the call.
    let result = unsafe { libc::setsockopt(fd, libc::IPPROTO_IP, libc::IP_MINTTL, value, len) };
    assert_eq!(result, 0, "{}", io::Error::last_os_error());
}

#[cfg(target_os = "linux")]
#[test]
fn a_connection_whose_packets_are_dropped_ends_without_probes() {
    let server = listener();
    let stream = TcpStream::connect(server.local_addr().unwrap()).unwrap();
    stream.set_ttl(1).unwrap();
    let mut socket = Socket::new(stream, WAIT).unwrap();
    socket.finish_handshake(WAIT).unwrap();
    let peer = server.accept().unwrap().0;
    drop_incoming_packets(&peer);
    socket.write_all(b"lost").unwrap();
    socket.set_response_timeout(3 * WAIT).unwrap();
    // The read timeout would give `WouldBlock` instead.
    assert_eq!(socket.read_exact(&mut [0]).unwrap_err().kind(), io::ErrorKind::TimedOut);
}
