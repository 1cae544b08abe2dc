//! Tests of WATCH, which aborts a transaction if a watched key has changed.

use super::*;

const DONE: &str = "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n";
/// RESP2 uses a null array here, not a null bulk string.
const NOT_DONE: &str = "+OK\r\n+QUEUED\r\n*-1\r\n";
const SET_B: &str = "MULTI\r\nSET b 1\r\nEXEC\r\n";

#[test]
fn a_transaction_runs_if_the_watched_keys_are_unchanged() {
    let mut client = TestClient::new();
    let mut other = client.another();
    client.send("SET a 1\r\n");
    assert_eq!(client.send("WATCH a missing\r\n"), "+OK\r\n");
    other.send("SET c 1\r\n");
    assert_eq!(client.send(SET_B), DONE);
    // EXEC clears the watch.
    other.send("SET a 2\r\n");
    assert_eq!(client.send(SET_B), DONE);
}

#[test]
fn changing_deleting_or_creating_a_watched_key_aborts_exec() {
    for change in ["SET a 2", "DEL a", "APPEND a x", "SET missing 1"] {
        let mut client = TestClient::new();
        let mut other = client.another();
        client.send("SET a 1\r\n");
        assert_eq!(client.send("WATCH a missing\r\n"), "+OK\r\n");
        other.send(&format!("{change}\r\n"));
        assert_eq!(client.send(SET_B), NOT_DONE, "{change}");
        assert_eq!(client.send("EXISTS b\r\n"), ":0\r\n", "{change}");
        assert_eq!(client.send(SET_B), DONE, "an aborted EXEC clears the watch");
    }
}

#[test]
fn the_first_watched_value_applies_until_unwatch_or_discard() {
    let mut client = TestClient::new();
    let mut other = client.another();
    client.send("SET a 1\r\nWATCH a\r\n");
    other.send("SET a 2\r\n");
    assert_eq!(client.send("WATCH a\r\n"), "+OK\r\n");
    assert_eq!(client.send(SET_B), NOT_DONE);
    for end in ["UNWATCH", "MULTI\r\nDISCARD"] {
        client.send("WATCH a\r\n");
        other.send("INCR a\r\n");
        assert!(client.send(&format!("{end}\r\n")).ends_with("+OK\r\n"));
        assert_eq!(client.send(SET_B), DONE, "{end}");
    }
    client.send("MULTI\r\n");
    assert!(client.send("WATCH a\r\n").starts_with("-ERR "), "WATCH is not allowed inside MULTI");
    client.send("DISCARD\r\nHELLO 3\r\nWATCH a\r\n");
    other.send("INCR a\r\n");
    assert_eq!(client.send(SET_B), NOT_DONE.replace("*-1", "_"));
}

#[test]
fn pipelined_watch_and_exec_run_in_order() {
    let mut client = TestClient::new();
    client.replica.hold();
    assert_eq!(client.send(&format!("WATCH a\r\n{SET_B}WATCH a\r\nUNWATCH\r\nGET b\r\n")), "");
    // Only the WATCH's read is in flight.
    assert_eq!((client.replica.held(), client.replica.propose_calls()), (1, 0));
    client.replica.view();
    let mut output = String::new();
    for _ in 0..4 {
        client.replica.release();
        output.push_str(&client.send(""));
    }
    assert_eq!(output, format!("+OK\r\n{DONE}+OK\r\n+OK\r\n$1\r\n1\r\n"));
}

#[test]
fn watched_values_count_toward_the_transaction_limit() {
    let mut client = TestClient::new();
    let value = "v".repeat(6 << 20);
    for key in ["a", "b", "c"] {
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\n{key}\r\n${}\r\n{value}\r\n", value.len());
        assert_eq!(client.send(&set), "+OK\r\n");
    }
    client.send("WATCH a b c\r\n");
    assert!(client.used() > 16 << 20, "watched values count against the budget: {}", client.used());
    let output = client.send(SET_B);
    assert!(output.contains("-ERR transaction and watched values longer"), "{output}");
    client.send("PING\r\n");
    assert_eq!(client.used(), 0);
}

#[test]
fn watch_applies_to_a_transaction_without_data_commands() {
    for (commands, queued, done) in
        [("", "", "*0\r\n"), ("PING\r\n", "+QUEUED\r\n", "*1\r\n+PONG\r\n")]
    {
        let mut client = TestClient::new();
        let mut other = client.another();
        let transaction = format!("MULTI\r\n{commands}EXEC\r\n");
        client.send("WATCH a\r\n");
        assert_eq!(client.send(&transaction), format!("+OK\r\n{queued}{done}"));
        client.send("WATCH a\r\n");
        other.send("SET a 1\r\n");
        assert_eq!(client.send(&transaction), format!("+OK\r\n{queued}*-1\r\n"));
    }
}
