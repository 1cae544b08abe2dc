//! Tests of WATCH, which aborts a transaction if a watched key was written.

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
fn the_first_watch_applies_until_unwatch_or_discard() {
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
fn watched_keys_count_against_the_memory_budget() {
    let mut client = TestClient::new();
    for number in 0..20 {
        assert_eq!(client.send(&format!("WATCH {number}{}\r\n", "k".repeat(60_000))), "+OK\r\n");
    }
    client.send("PING\r\n");
    assert!(client.used() > 1 << 20, "{}", client.used());
    assert_eq!(client.send(SET_B), DONE);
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

/// Commands, and whether they write `a`, whose value is 1, or `missing`.
const WRITES: [(&str, bool); 17] = [
    ("SET a 1", true),
    ("SET missing 1\r\nDEL missing", true),
    ("GETDEL a\r\nSETNX a 1", true),
    ("DEL c a\r\nSET a 1", true),
    ("MSET c 1 a 1", true),
    ("INCR a\r\nDECR a", true),
    ("INCRBY a 0", true),
    ("APPEND a ''", true),
    ("CAS a 1 1", true),
    ("MULTI\r\nGET a\r\nSET a 1\r\nEXEC", true),
    ("SESSION 1 1 SET a 1", true),
    ("SET c 1", false),
    ("SETNX a 2", false),
    ("CAS a 2 3", false),
    ("SET missing 1 XX", false),
    ("DEL missing\r\nGETDEL missing", false),
    ("MULTI\r\nGET a\r\nSET c 1\r\nEXEC", false),
];

/// Returns a client and another one of the same server, which has the session 1 and the key `a`.
fn two_clients() -> (TestClient, TestClient) {
    let mut client = TestClient::new();
    assert_eq!(client.send("SESSION OPEN\r\nSET a 1\r\n"), ":1\r\n+OK\r\n");
    let other = client.another();
    (client, other)
}

#[test]
fn any_write_aborts_exec_even_if_the_value_is_the_same_afterwards() {
    for (commands, is_write) in WRITES {
        let (mut client, mut other) = two_clients();
        client.send("WATCH a missing\r\n");
        other.send(&format!("{commands}\r\n"));
        assert_eq!(client.send(SET_B), if is_write { NOT_DONE } else { DONE }, "{commands}");
        assert_eq!(client.send("EXISTS b\r\n") == ":0\r\n", is_write, "{commands}");
    }
}

#[test]
fn a_write_that_precedes_exec_in_the_log_aborts_it_although_it_is_not_applied_yet() {
    for (commands, is_write) in WRITES {
        let (mut client, mut other) = two_clients();
        client.send("WATCH a missing\r\n");
        client.replica.hold();
        other.send(&format!("{commands}\r\n"));
        let mut output = client.send(SET_B);
        client.replica.release();
        output.push_str(&client.send(""));
        assert_eq!(output, if is_write { NOT_DONE } else { DONE }, "{commands}");
    }
}

#[test]
fn a_write_with_an_unknown_outcome_aborts_exec_until_a_later_write_is_applied() {
    for (refusal, first) in [(Refusal::Unknown, NOT_DONE), (Refusal::Busy, DONE)] {
        let (mut client, mut other) = two_clients();
        client.replica.refuse(refusal);
        other.send("SET a 1\r\n");
        client.replica.lead();
        for expected in [first, DONE] {
            client.send("WATCH a\r\n");
            assert_eq!(client.send(SET_B), expected, "{refusal:?}");
        }
    }
}

#[test]
fn a_watch_outlives_other_watches_of_its_key_and_ignores_earlier_writes() {
    let (mut client, mut other) = two_clients();
    client.send("WATCH a\r\n");
    other.send("WATCH a\r\nUNWATCH\r\nSET a 1\r\nWATCH a\r\n");
    assert_eq!(client.send(SET_B), NOT_DONE);
    assert_eq!(other.send(SET_B), DONE);
}

#[test]
fn loading_a_snapshot_aborts_exec() {
    let (mut client, _) = two_clients();
    client.send("WATCH a\r\n");
    client.replica.reinstall(0).unwrap();
    assert_eq!(client.send(SET_B), NOT_DONE);
}

#[test]
fn a_follower_redirects_watch_even_after_readonly() {
    let (mut client, _) = two_clients();
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert!(client.send("READONLY\r\nWATCH a\r\n").starts_with("+OK\r\n-MOVED "));
}

#[test]
fn a_new_term_aborts_exec_because_another_leader_may_have_appended_a_write() {
    let (mut client, _) = two_clients();
    client.replica.hold();
    client.send("WATCH a\r\n");
    client.replica.release();
    client.replica.next_term();
    assert_eq!(client.send("WATCH c\r\n"), "+OK\r\n");
    client.replica.release();
    let mut output = client.send(SET_B);
    client.replica.release();
    output.push_str(&client.send(""));
    assert_eq!(output, format!("+OK\r\n{NOT_DONE}"));
}

/// Every refusal, with the start of its reply to an EXEC that has watched keys.
fn refusals() -> impl Iterator<Item = (Refusal, &'static str)> {
    // Each arm names the next refusal, so that a new variant does not compile until it has a place.
    let step = |refusal| match refusal {
        Refusal::NotLeader { leader: Some(_) } => {
            ("*-1\r\n", Some(Refusal::NotLeader { leader: None }))
        }
        Refusal::NotLeader { leader: None } => ("*-1\r\n", Some(Refusal::Stopped)),
        Refusal::Stopped => ("*-1\r\n", Some(Refusal::Busy)),
        Refusal::Busy => ("-EXECABORT repeat", Some(Refusal::Unknown)),
        Refusal::Unknown => ("-UNKNOWN ", Some(Refusal::TooLarge)),
        Refusal::TooLarge => ("-ERR ", Some(Refusal::NotKept)),
        Refusal::NotKept => ("-NOTKEPT ", None),
    };
    let first = Refusal::NotLeader { leader: Some(2) };
    std::iter::successors(Some(first), move |it| step(*it).1).map(move |it| (it, step(it).0))
}

fn watching_client() -> TestClient {
    let (mut client, _) = two_clients();
    assert_eq!(client.send("WATCH a\r\n"), "+OK\r\n");
    client
}

#[test]
fn no_refusal_makes_a_client_repeat_a_transaction_without_its_watch() {
    for (refusal, expected) in refusals() {
        for refused_from in 0..3 {
            let (mut client, mut output) = (watching_client(), String::new());
            for (step, command) in SET_B.split_inclusive('\n').enumerate() {
                if step == refused_from {
                    client.replica.refuse(refusal);
                }
                output.push_str(&client.send(command));
            }
            assert!(output.starts_with(&format!("+OK\r\n+QUEUED\r\n{expected}")), "{output}");
            // The client can start again, and finds the leader.
            client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
            assert!(client.send("WATCH a\r\n").starts_with("-MOVED "), "{refusal:?}");
        }
    }
}

#[test]
fn no_refusal_leads_a_client_away_from_its_watch_without_an_error() {
    let commands = ["GET a", "SET c 1", "WATCH c", "SESSION 1 1 SET c 1", "RAFT TRANSFER"];
    for ((refusal, _), command) in refusals().flat_map(|it| commands.map(|command| (it, command))) {
        let mut client = watching_client();
        client.replica.refuse(refusal);
        let reply = client.send(&format!("{command}\r\n"));
        let leaves = reply.starts_with("-MOVED") || reply.starts_with("-CLUSTERDOWN");
        assert!(!leaves, "{command}: {reply}");
        // A client that ignores the error does not get its transaction through.
        client.replica.lead();
        client.another().send("SET a 2\r\n");
        assert_eq!(client.send(SET_B), NOT_DONE, "{refusal:?}, {command}");
    }
}

#[test]
fn a_client_finds_the_leader_after_one_error_for_each_watch() {
    let mut client = watching_client();
    for _ in 0..2 {
        client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
        assert!(client.send("GET a\r\n").starts_with("-ERR leadership has ended since WATCH"));
        assert!(client.send("GET a\r\n").starts_with("-MOVED "));
        client.replica.lead();
        assert_eq!(client.send("WATCH a\r\n"), "+OK\r\n");
    }
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert!(client.send("WATCH a\r\n").starts_with("-ERR "));
    assert!(client.send("WATCH a\r\n").starts_with("-MOVED "));
    // The repetition has ended the watch of the earlier term.
    client.replica.next_term();
    client.replica.lead();
    assert_eq!(client.send("WATCH a\r\n"), "+OK\r\n");
    assert_eq!(client.send(SET_B), DONE);
}

#[test]
fn readonly_outlasts_leadership_but_lets_no_watched_transaction_through() {
    let mut client = watching_client();
    assert_eq!(client.send("READONLY\r\n"), "+OK\r\n");
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert_eq!(client.send("GET a\r\n"), "$1\r\n1\r\n");
    assert_eq!(client.send(SET_B), NOT_DONE);
    assert!(client.send("SET a 2\r\n").starts_with("-MOVED "));
}

#[test]
fn a_transaction_that_follows_a_refused_watch_does_not_run() {
    for (refusal, _) in refusals() {
        for (next, expected) in [
            ("", "+OK\r\n+QUEUED\r\n-EXECABORT "),
            ("WATCH c\r\n", NOT_DONE),
            ("WATCH a\r\n", NOT_DONE),
            ("WATCH c a\r\n", DONE),
            ("UNWATCH\r\n", DONE),
        ] {
            let (mut client, _) = two_clients();
            client.replica.refuse(refusal);
            assert!(client.send("WATCH a c\r\n").starts_with('-'));
            client.replica.lead();
            client.send(next);
            let output = client.send(SET_B);
            assert!(output.starts_with(expected), "{refusal:?}, {next}: {output}");
            assert_eq!(client.send(SET_B), DONE, "EXEC has ended the refused watch");
        }
    }
}

#[test]
fn refused_watches_take_bounded_memory() {
    let (mut client, _) = two_clients();
    client.replica.refuse(Refusal::Busy);
    for number in 0..20 {
        client.send(&format!("WATCH {number}{}\r\n", "k".repeat(60_000)));
    }
    client.replica.lead();
    client.send("WATCH a\r\n");
    assert_eq!(client.used(), 0);
    assert_eq!(client.send(SET_B), NOT_DONE);
}
