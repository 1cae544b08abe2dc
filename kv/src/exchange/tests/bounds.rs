//! Tests of the limits on memory that clients can make the server use.

use super::*;

fn small() -> Bounds {
    Bounds { client_memory: 4 << 20, ..Bounds::default() }
}

/// Encodes a SET as a RESP array, which unlike an inline command can be large.
fn set(key: &str, len: usize) -> String {
    let value = "v".repeat(len);
    format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${len}\r\n{value}\r\n", key.len())
}

#[test]
fn answers_to_many_reads_of_a_large_value_are_made_one_at_a_time() {
    let mut client = TestClient::within(small());
    client.send(&set("k", 1 << 20));
    client.exchange.input.extend_from_slice("GET k\r\n".repeat(IN_FLIGHT_MAX).as_bytes());
    client.exchange.advance();
    let (mut most, mut read) = (0, 0);
    loop {
        while let Ok(event) = client.events.try_recv() {
            client.exchange.take(event);
        }
        client.exchange.advance();
        most = client.used().max(most);
        let taken = client.exchange.output.split().len();
        if taken == 0 {
            break;
        }
        read += taken;
    }
    assert_eq!(read, IN_FLIGHT_MAX * ((1 << 20) + 12));
    assert!(most <= 3 << 20, "{most}");
    assert_eq!(client.used(), 0);
}

#[test]
fn a_waiting_read_does_not_see_a_later_write() {
    let mut client = TestClient::new();
    client.send(&set("k", 700_000));
    // The first two replies fill the output; the third read is permitted and not answered yet.
    client.exchange.input.extend_from_slice(b"GET k\r\nGET k\r\nSTRLEN k\r\nSET k new\r\n");
    client.exchange.advance();
    while let Ok(event) = client.events.try_recv() {
        client.exchange.take(event);
    }
    client.exchange.advance();
    assert_eq!(client.replica.propose_calls(), 1, "the write must not have started");
    assert!(client.exchange.output.len() > 1_400_000);
    client.exchange.output.clear();
    assert_eq!(client.send(""), ":700000\r\n+OK\r\n");
}

#[test]
fn only_the_client_that_exceeds_the_budget_is_disconnected() {
    let mut client = TestClient::within(small());
    let (mut one, mut other) = (client.another(), client.another());
    // Two requests that are never completed.
    let header = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", 8 << 20);
    for hog in [&mut one, &mut other] {
        assert_eq!(hog.send(&header), "");
        assert_eq!(hog.send(&"x".repeat(2_000_000)), "");
    }
    assert_eq!(client.send("SET a 1\r\nGET a\r\n"), "+OK\r\n$1\r\n1\r\n");
    assert!(one.send(&"x".repeat(1_000_000)).starts_with("-OOM "));
    one.exchange.advance();
    assert!(one.exchange.is_finished());
    drop(one);
    assert_eq!(other.send(&"x".repeat(1_000_000)), "", "the memory was released");
    drop(other);
    assert_eq!(client.used(), 0);
    assert_eq!(client.send(&set("k", 2 << 20)), "+OK\r\n");
}

#[test]
fn queued_commands_count_against_the_budget() {
    let mut client = TestClient::within(small());
    client.send("MULTI\r\n");
    let step = set("k", 900_000);
    let output: Vec<String> = (0..6).map(|_| client.send(&step)).collect();
    let queued = output.iter().filter(|output| *output == "+QUEUED\r\n").count();
    assert!(
        (3..=4).contains(&queued) && output.iter().any(|output| output.contains("-OOM ")),
        "{output:?}"
    );
}

#[test]
fn large_write_replies_beyond_the_budget_are_dropped() {
    let mut client = TestClient::within(small());
    client.send(&set("k", 1 << 20));
    client.replica.hold();
    client.send(&"SET k v NX GET\r\n".repeat(100));
    client.replica.release();
    // The connection has not handled any events, so all replies are still reserved.
    assert!((3 << 20..=4 << 20).contains(&client.used()), "{}", client.used());
    let output: String = std::iter::repeat_with(|| client.send(""))
        .take_while(|output| !output.is_empty())
        .collect();
    assert_eq!(output.matches("$1048576\r\n").count(), 3);
    assert_eq!(output.matches("-NOTKEPT the command was executed").count(), 97);
    assert_eq!(client.used(), 0);
}

#[test]
fn replies_queued_after_a_pending_write_are_bounded_in_bytes() {
    let mut client = TestClient::new();
    client.replica.hold();
    client.send("SET a 1\r\n");
    client.send(&format!("ECHO {}\r\n", "x".repeat(60_000)).repeat(100));
    assert!(!client.exchange.wants_input());
    assert!(client.exchange.pipeline.ready() < OUTPUT_MAX + 70_000);
}

#[test]
fn a_full_store_accepts_only_deletes() {
    let mut client = TestClient::within(Bounds { data_max: 1000, ..Bounds::default() });
    client.send("SESSION OPEN\r\n");
    assert_eq!(client.send(&set("k", 1000)), "+OK\r\n");
    for more in ["SET a 1", "APPEND k x", "SESSION 1 1 INCR n", "MULTI\r\nSET a 1\r\nEXEC"] {
        let output = client.send(&format!("{more}\r\n"));
        assert!(output.contains("-OOM the data has reached"), "{more}: {output}");
    }
    assert_eq!(client.send("STRLEN k\r\nDEL k\r\n"), ":1000\r\n:1\r\n");
    // The limit uses the applied size, so this write is sent only after the DEL's reply.
    assert_eq!(client.send("SET a 1\r\n"), "+OK\r\n");
}

#[test]
fn a_full_store_accepts_transactions_that_only_read_and_delete() {
    let mut client = TestClient::within(Bounds { data_max: 1000, ..Bounds::default() });
    client.send(&set("k", 1000));
    assert!(client.send("MULTI\r\nSET a 1\r\nDEL k\r\nEXEC\r\n").contains("-OOM "));
    let output = client.send("MULTI\r\nSTRLEN k\r\nGETDEL a\r\nDEL k\r\nEXEC\r\n");
    assert!(output.ends_with("*3\r\n:1000\r\n$-1\r\n:1\r\n"), "{output}");
}

#[test]
fn an_idle_connection_keeps_no_buffer_of_its_longest_request() {
    let mut client = TestClient::new();
    client.send(&set("k", 4 << 20));
    client.send("PING\r\n");
    client.exchange.reserve_input();
    assert!(client.exchange.input.capacity() < 64 << 10, "{}", client.exchange.input.capacity());
}

#[test]
fn a_partly_installed_snapshot_serves_no_reads() {
    let mut client = TestClient::new();
    client.send("SET a 1\r\nREADONLY\r\n");
    client.replica.reinstall(0).unwrap();
    assert_eq!(client.send("GET a\r\n"), "$1\r\n1\r\n");
    client.replica.reinstall(1).unwrap_err();
    for read in ["GET a\r\n", "DBSIZE\r\n", "WATCH a\r\n"] {
        assert!(client.send(read).starts_with("-TRYAGAIN this node is loading"), "{read}");
    }
}

#[test]
fn a_full_store_answers_the_retry_of_an_applied_write_with_its_first_reply() {
    let mut client = TestClient::within(Bounds { data_max: 5, ..Bounds::default() });
    client.send("SESSION OPEN\r\n");
    for _ in 0..2 {
        assert_eq!(client.send("SESSION 1 2 APPEND k 123456\r\n"), ":6\r\n");
    }
    for serial in [1, 3] {
        assert!(client.send(&format!("SESSION 1 {serial} INCR n\r\n")).starts_with("-OOM "));
    }
    assert_eq!(client.send("GETDEL k\r\n"), "$6\r\n123456\r\n");
    assert_eq!(client.send("SESSION 1 3 INCR n\r\n"), ":1\r\n", "a refusal uses up no serial");
}

#[test]
fn a_full_follower_redirects_writes() {
    let mut client = TestClient::within(Bounds { data_max: 5, ..Bounds::default() });
    client.send("SET k 123456\r\nMULTI\r\nSET foo 1\r\n");
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    for write in ["EXEC", "SET foo 1", "SESSION 1 1 SET foo 1"] {
        assert_eq!(client.send(&format!("{write}\r\n")), "-MOVED 12182 127.0.0.1:7002\r\n");
    }
}

#[test]
fn a_refusal_of_a_retry_speaks_only_of_that_attempt() {
    let mut client = TestClient::new();
    client.send("SESSION OPEN\r\nSESSION 1 1 INCR n\r\n");
    for refusal in [Refusal::Busy, Refusal::Stopped, Refusal::NotLeader { leader: None }] {
        client.replica.refuse(refusal);
        let output = client.send("SESSION 1 1 INCR n\r\n");
        assert!(output.ends_with("; this attempt was not applied\r\n"), "{output}");
    }
}

#[test]
fn a_reply_that_the_store_dropped_is_reported_as_not_kept() {
    let dropped = Bytes::from_static(&crate::store::DROPPED_REPLY);
    let answer = hardlog_raft::sessions::SessionReply::Reply(dropped).encode();
    assert_eq!(outcome_reply(&answer), crate::replica::not_kept());
}

#[test]
fn a_write_beyond_the_limit_on_a_transactions_results_is_not_answered_with_err() {
    let mut client = TestClient::new();
    // Two encoded results of this length use up the limit exactly.
    let value = "v".repeat(crate::limits::TRANSACTION_REPLY_MAX / 2 - 5);
    client.send(&format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{value}\r\n", value.len()));
    client.send("MSET b 1 c 1 text x\r\nMULTI\r\nGET a\r\nGET a\r\n");
    client.send("GETDEL b\r\nGETSET c 2\r\nSET d 1\r\nINCR e\r\nINCR text\r\nGET c\r\n");
    let output = client.send("EXEC\r\n");
    let codes: Vec<_> = output.lines().skip(5).filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(codes, ["-NOTKEPT", "-NOTKEPT", "+OK", ":1", "-ERR", "-ERR"]);
    assert_eq!(client.send("EXISTS b d e\r\nGET c\r\n"), ":2\r\n$1\r\n2\r\n");
}
