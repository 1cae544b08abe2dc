//! Client tests against scripted servers.

use std::{io::Write, net::TcpListener, thread::JoinHandle};

use super::*;

/// Starts a server that, for each connection, answers PING, sends the next scripted reply and
/// closes. Its thread returns the requests received.
fn server(answers: Vec<String>) -> (SocketAddr, JoinHandle<Vec<Reply>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let answering = std::thread::spawn(move || {
        let mut asked = Vec::new();
        for answer in answers {
            let mut socket = BufReader::new(listener.accept().unwrap().0);
            assert_eq!(Reply::read(&mut socket).unwrap(), words(&["PING"]));
            socket.get_mut().write_all(b"+PONG\r\n").unwrap();
            asked.push(Reply::read(&mut socket).unwrap());
            socket.get_mut().write_all(answer.as_bytes()).unwrap();
        }
        asked
    });
    (address, answering)
}

fn client(address: SocketAddr) -> Client {
    Client::new(vec![address], Duration::from_secs(10))
}

fn words(words: &[&str]) -> Reply {
    Reply::Array(words.iter().map(|word| Reply::text(*word)).collect())
}

#[test]
fn a_redirection_is_followed_and_the_same_request_sent_there() {
    let (leader, leading) = server(vec!["+OK\r\n".into()]);
    let (follower, following) = server(vec![format!("-MOVED 12182 {leader}\r\n")]);
    let mut client = client(follower);
    assert_eq!(client.call(&["SET", "foo", "1"]).unwrap(), Reply::OK);
    assert_eq!(client.address(), Some(leader));
    assert_eq!(following.join().unwrap(), [words(&["SET", "foo", "1"])]);
    assert_eq!(leading.join().unwrap(), [words(&["SET", "foo", "1"])]);
}

#[test]
fn a_cluster_without_a_leader_is_asked_again() {
    let answers = ["-CLUSTERDOWN x\r\n", "-TRYAGAIN x\r\n", ":1\r\n"].map(Into::into).to_vec();
    let (address, answering) = server(answers);
    assert_eq!(client(address).call(&["INCR", "n"]).unwrap(), Reply::Integer(1));
    assert_eq!(answering.join().unwrap().len(), 3);
}

#[test]
fn a_write_whose_reply_is_lost_is_not_sent_again() {
    let (address, answering) = server(vec![String::new()]);
    let error = client(address).call(&["INCR", "n"]).unwrap_err();
    assert!(matches!(error, ClientError::Lost { address: at, .. } if at == address), "{error}");
    assert_eq!(answering.join().unwrap().len(), 1);
}

#[test]
fn a_read_whose_reply_is_lost_is_sent_again() {
    let (address, answering) = server(vec![String::new(), "$1\r\nv\r\n".into()]);
    assert_eq!(client(address).call(&["GET", "k"]).unwrap(), Reply::text("v"));
    assert_eq!(answering.join().unwrap().len(), 2);
}

#[test]
fn an_unknown_outcome_is_handed_to_the_caller() {
    let (address, _) = server(vec!["-UNKNOWN outcome: x\r\n".into()]);
    let reply = client(address).call(&["INCR", "n"]).unwrap();
    assert_eq!(reply, Reply::error("UNKNOWN outcome: x"));
}

/// An unrelated program has taken over a node's port, and accepts connections but never replies.
#[test]
fn a_write_is_not_sent_to_a_server_that_ignores_ping() {
    let mute = TcpListener::bind("127.0.0.1:0").unwrap();
    let (leader, leading) = server(vec!["+OK\r\n".into()]);
    let nodes = vec![mute.local_addr().unwrap(), leader];
    let mut client = Client::new(nodes, Duration::from_secs(10));
    assert_eq!(client.call(&["SET", "k", "v"]).unwrap(), Reply::OK);
    assert_eq!(leading.join().unwrap(), [words(&["SET", "k", "v"])]);
    let mut sent = Vec::new();
    std::io::Read::read_to_end(&mut mute.accept().unwrap().0, &mut sent).unwrap();
    assert_eq!(sent, b"*1\r\n$4\r\nPING\r\n");
}

#[test]
fn a_call_times_out_if_no_node_is_listening() {
    // The socket does not listen, but keeps the port from being given to another test's server.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = reserved.local_addr().unwrap();
    let mut client = Client::new(vec![address], Duration::from_millis(120));
    let error = client.call(&["SET", "a", "1"]).unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
}

#[test]
fn a_malformed_redirect_is_returned_to_the_caller() {
    let (address, _) = server(vec!["-MOVED 1 nowhere\r\n".into()]);
    let reply = client(address).call(&["GET", "n"]).unwrap();
    assert_eq!(reply, Reply::error("MOVED 1 nowhere"));
}

/// A node that answers PING and nothing else, until the client disconnects.
fn stalled_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut socket = listener.accept().unwrap().0;
        socket.write_all(b"+PONG\r\n").unwrap();
        io::copy(&mut socket, &mut io::sink())
    });
    address
}

#[test]
fn a_read_moves_on_from_a_stalled_node_before_the_deadline() {
    let (healthy, _) = server(vec!["$1\r\nv\r\n".into()]);
    let nodes = vec![stalled_server(), healthy, healthy];
    let mut client = Client::new(nodes, Duration::from_secs(6)).with_deadline();
    assert_eq!(client.call(&["GET", "k"]).unwrap(), Reply::text("v"));
}

#[test]
fn a_write_to_a_stalled_node_ends_at_the_deadline_and_is_not_repeated() {
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let nodes = vec![stalled_server(), other.local_addr().unwrap()];
    let client = Client::new(nodes, Duration::from_secs(3));
    let mut client = client.with_reply_timeout(Duration::from_secs(3600)).with_deadline();
    assert!(matches!(client.call(&["INCR", "n"]), Err(ClientError::Lost { .. })));
    other.set_nonblocking(true).unwrap();
    assert!(other.accept().is_err());
}

#[test]
fn a_refused_retry_of_a_session_write_mentions_the_earlier_attempt() {
    let write = ["SESSION", "1", "1", "INCR", "n"];
    let (address, _) = server(vec![String::new(), "-OOM x\r\n".into()]);
    let expected = Reply::error("OOM x; an earlier attempt may have been applied");
    assert_eq!(client(address).call(&write).unwrap(), expected);
    let (address, _) = server(vec!["-OOM x\r\n".into()]);
    assert_eq!(client(address).call(&write).unwrap(), Reply::error("OOM x"));
    let (address, _) = server(vec![String::new()]);
    let error = Client::new(vec![address], Duration::ZERO).call(&write).unwrap_err();
    assert!(error.to_string().ends_with("may have been applied"), "{error}");
}
