mod access;
mod bounds;
mod cluster;
mod watch;

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use crate::{replica::fake::FakeReplica, server::Bounds};

struct TestClient {
    replica: Arc<FakeReplica>,
    exchange: Exchange,
    events: UnboundedReceiver<Event>,
}

impl TestClient {
    fn new() -> Self {
        Self::within(Bounds::default())
    }

    fn within(bounds: Bounds) -> Self {
        let replica = Arc::new(FakeReplica::default());
        let server = replica.server();
        Self::with(replica, server.with_bounds(bounds).shared())
    }

    fn with(replica: Arc<FakeReplica>, shared: Arc<Shared>) -> Self {
        let (sender, events) = unbounded_channel();
        Self { replica, exchange: Exchange::new(shared, 5, sender), events }
    }

    /// Creates another client of the same server.
    fn another(&self) -> Self {
        Self::with(Arc::clone(&self.replica), Arc::clone(&self.exchange.shared))
    }

    /// Returns the bytes reserved from the client memory budget.
    fn used(&self) -> usize {
        self.exchange.shared.budget.used()
    }

    fn permits(&self) -> usize {
        self.exchange.write_permits().available_permits()
    }

    /// Feeds `input` to the exchange, delivers all available events and returns the output.
    fn send(&mut self, input: &str) -> String {
        self.exchange.input.extend_from_slice(input.as_bytes());
        self.exchange.advance();
        while let Ok(event) = self.events.try_recv() {
            self.exchange.take(event);
            self.exchange.advance();
        }
        String::from_utf8(self.exchange.output.split().to_vec()).unwrap()
    }
}

#[test]
fn a_client_whose_input_has_ended_is_abandoned_only_for_a_write_with_no_unsent_reply() {
    for (input, expected) in
        [("SET k v\r\n", true), ("GET k\r\n", false), ("PING\r\nSET k v\r\n", false)]
    {
        let mut client = TestClient::new();
        client.replica.hold();
        client.exchange.input.extend_from_slice(input.as_bytes());
        client.exchange.advance();
        assert!(client.exchange.awaits_event() && !client.exchange.only_awaits_write());
        client.exchange.ended = true;
        assert_eq!(client.exchange.only_awaits_write(), expected, "{input:?}");
    }
}

#[test]
fn commands_are_answered_in_order_and_a_client_reads_its_own_writes() {
    let mut client = TestClient::new();
    let output =
        client.send("SET a 1\r\nGET a\r\nPING\r\nINCR a\r\nGET a\r\nMGET a b\r\nDBSIZE\r\n");
    assert_eq!(
        output,
        "+OK\r\n$1\r\n1\r\n+PONG\r\n:2\r\n$1\r\n2\r\n*2\r\n$1\r\n2\r\n$-1\r\n:1\r\n"
    );
}

#[test]
fn writes_of_a_pipeline_are_proposed_together_and_a_read_waits_for_them() {
    let mut client = TestClient::new();
    client.replica.hold();
    assert_eq!(client.send("SET a 1\r\nSET a 2\r\nPING\r\nGET a\r\nGET b\r\nSET a 3\r\n"), "");
    assert_eq!((client.replica.held(), client.exchange.wants_input()), (2, false));
    client.replica.release();
    assert_eq!(client.send(""), "+OK\r\n+OK\r\n+PONG\r\n");
    // Both reads share one read check, and the following write has not started.
    assert_eq!((client.replica.held(), client.replica.read_calls()), (1, 1));
    client.replica.release();
    assert_eq!(client.send(""), "$1\r\n2\r\n$-1\r\n");
    client.replica.release();
    assert_eq!(client.send(""), "+OK\r\n");
    assert!(client.exchange.wants_input());
}

#[test]
fn a_pipeline_of_writes_is_one_proposal() {
    let mut client = TestClient::new();
    client.replica.hold();
    client.send(&"INCR n\r\n".repeat(1000));
    assert_eq!((client.replica.held(), client.replica.propose_calls()), (1000, 1));
    client.replica.release();
    assert!(client.send("").ends_with(":1000\r\n"));
}

#[test]
fn a_transaction_is_one_entry_and_is_answered_as_a_whole() {
    let mut client = TestClient::new();
    client.replica.hold();
    let begun = client.send("MULTI\r\nSET a 1\r\nINCR a\r\nGET a\r\nTYPE a\r\nMGET a b\r\n");
    assert_eq!(begun, format!("+OK\r\n{}", "+QUEUED\r\n".repeat(5)));
    assert_eq!(client.replica.held(), 0);
    assert_eq!(client.send("EXEC\r\nGET a\r\n"), "");
    assert_eq!(client.replica.held(), 1);
    client.replica.release();
    let done = "*5\r\n+OK\r\n:2\r\n$1\r\n2\r\n+string\r\n*2\r\n$1\r\n2\r\n$-1\r\n";
    assert_eq!(client.send(""), done);
    client.replica.release();
    assert_eq!(client.send(""), "$1\r\n2\r\n");
    assert_eq!(client.send("MULTI\r\nEXEC\r\n"), "+OK\r\n*0\r\n");
    assert_eq!(client.send("MULTI\r\nSET a 9\r\nDISCARD\r\n"), "+OK\r\n+QUEUED\r\n+OK\r\n");
    assert!(client.send("EXEC\r\n").starts_with("-ERR EXEC without MULTI"));
    assert!(client.send("DISCARD\r\n").starts_with("-ERR DISCARD without MULTI"));
    assert_eq!(client.replica.held(), 0);
}

#[test]
fn an_aborted_transaction_has_no_effect() {
    for spoil in ["NONSENSE", "SET a", "MULTI x", "SCAN 0", "HELLO 3", "SET a 1 EX 1"] {
        let mut client = TestClient::new();
        let output = client.send(&format!("MULTI\r\nSET a 1\r\n{spoil}\r\nSET b 1\r\nEXEC\r\n"));
        assert!(output.starts_with("+OK\r\n+QUEUED\r\n-"), "{spoil}: {output}");
        assert!(output.contains("-EXECABORT "), "{spoil}: {output}");
        assert_eq!(client.send("DBSIZE\r\n"), ":0\r\n", "{spoil}");
    }
    let mut client = TestClient::new();
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    let output = client.send("MULTI\r\nSET foo 1\r\nEXEC\r\n");
    let moved = "+OK\r\n-MOVED 12182 127.0.0.1:7002\r\n-EXECABORT ";
    assert!(output.starts_with(moved), "{output}");
}

#[test]
fn multi_or_watch_in_a_transaction_is_rejected_without_aborting_it() {
    for refused in ["MULTI", "WATCH a"] {
        let mut client = TestClient::new();
        let output = client.send(&format!("MULTI\r\nSET a 1\r\n{refused}\r\nSET b 1\r\nEXEC\r\n"));
        assert!(output.starts_with("+OK\r\n+QUEUED\r\n-ERR "), "{refused}: {output}");
        assert!(output.ends_with("+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n"), "{refused}: {output}");
    }
}

#[test]
fn local_commands_in_a_transaction_are_answered_in_order() {
    let mut client = TestClient::new();
    let commands = "PING\r\nSET a 1\r\nECHO x\r\nSELECT 0\r\nINCR a\r\nUNWATCH\r\nSELECT 7\r\n";
    let queued = client.send(&format!("MULTI\r\n{commands}"));
    assert_eq!(queued, format!("+OK\r\n{}", "+QUEUED\r\n".repeat(7)));
    let done = "*7\r\n+PONG\r\n+OK\r\n$1\r\nx\r\n+OK\r\n:2\r\n+OK\r\n-ERR ";
    assert!(client.send("EXEC\r\n").starts_with(done));
    assert_eq!(client.send("MULTI\r\nPING\r\nEXEC\r\n"), "+OK\r\n+QUEUED\r\n*1\r\n+PONG\r\n");
    // Queued replies count against the client's memory until EXEC.
    let text = "x".repeat(60_000);
    client.send("MULTI\r\n");
    client.send(&format!("ECHO {text}\r\n").repeat(3));
    assert!(client.used() > 100_000, "{}", client.used());
    let output = (0..300).map(|_| client.send(&format!("ECHO {text}\r\n")));
    let refused = output.into_iter().find(|output| output != "+QUEUED\r\n");
    assert_eq!(refused, Some("-ERR transaction longer than 16 MiB\r\n".to_owned()));
    assert!(client.send("EXEC\r\n").starts_with("-EXECABORT"));
    client.send("PING\r\n");
    assert_eq!(client.used(), 0);
}

#[test]
fn a_transaction_is_bounded_in_bytes() {
    let mut client = TestClient::new();
    client.send("MULTI\r\n");
    let set = format!("SET k {}\r\n", "v".repeat(60_000));
    let output = (0..300).map(|_| client.send(&set)).find(|output| output != "+QUEUED\r\n");
    assert_eq!(output, Some("-ERR transaction longer than 16 MiB\r\n".to_owned()));
    assert!(client.send("EXEC\r\n").starts_with("-EXECABORT"));
}

#[test]
fn a_follower_sends_clients_to_the_leader() {
    let mut client = TestClient::new();
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    let moved = "-MOVED 12182 127.0.0.1:7002\r\n";
    assert_eq!(client.send("SET foo 1\r\n"), moved);
    assert_eq!(client.send("GET foo\r\n"), moved);
}

#[test]
fn without_a_leader_or_with_one_that_is_unknown_the_cluster_is_down() {
    for leader in [None, Some(1), Some(9)] {
        let mut client = TestClient::new();
        client.replica.refuse(Refusal::NotLeader { leader });
        assert!(client.send("SET foo 1\r\n").starts_with("-CLUSTERDOWN "), "{leader:?}");
        assert!(client.send("GET foo\r\n").starts_with("-CLUSTERDOWN "), "{leader:?}");
    }
}

#[test]
fn a_dropped_write_is_unknown_and_a_dropped_read_can_be_retried() {
    let mut client = TestClient::new();
    client.replica.hold();
    assert_eq!(client.send("SET a 1\r\nSET b 1\r\n"), "");
    client.replica.forget();
    let unknown = client.send("");
    assert_eq!(unknown.matches("-UNKNOWN outcome").count(), 2, "{unknown}");
    assert_eq!(client.send("GET a\r\n"), "");
    client.replica.forget();
    assert!(client.send("").starts_with("-TRYAGAIN "));
    client.replica.refuse(Refusal::Busy);
    client.send("SET a 1\r\n");
    client.replica.release();
    assert!(client.send("").starts_with("-TRYAGAIN "));
}

#[test]
fn a_read_only_connection_reads_a_follower_and_still_cannot_write_there() {
    let mut client = TestClient::new();
    client.send("SET foo 1\r\n");
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert_eq!(client.send("READONLY\r\nGET foo\r\n"), "+OK\r\n$1\r\n1\r\n");
    assert!(client.send("SET foo 2\r\n").starts_with("-MOVED"));
    assert!(client.send("READWRITE\r\nGET foo\r\n").starts_with("+OK\r\n-MOVED"));
}

#[test]
fn no_stale_read_is_served_during_the_replay_that_follows_a_repair() {
    use hardlog_raft::status::RecoveryState;

    use crate::replica::Damage;

    let replica = Arc::new(FakeReplica::default());
    replica.set_damage(Damage { standing: RecoveryState::Patient, ..Damage::default() });
    replica.refuse(Refusal::NotLeader { leader: Some(2) });
    let server = replica.server();
    let mut client = TestClient::with(replica, server.shared());
    client.send("READONLY\r\n");
    assert!(client.send("GET foo\r\n").starts_with('-'));
    client.replica.set_commit(1);
    client.replica.set_damage(Damage::default());
    assert!(client.send("GET foo\r\n").starts_with("-TRYAGAIN this node is replaying"));
}

#[test]
fn no_stale_read_is_served_until_the_log_is_replayed() {
    let replica = Arc::new(FakeReplica::default());
    replica.set_commit(1);
    let server = replica.server();
    let mut client = TestClient::with(replica, server.shared());
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert!(client.send("GET foo\r\n").starts_with("-MOVED"));
    client.send("READONLY\r\n");
    for read in ["SCAN 0\r\n", "DBSIZE\r\n", "GET foo\r\n"] {
        assert!(client.send(read).starts_with("-TRYAGAIN this node is replaying"), "{read}");
    }
    client.replica.lead();
    client.send("SET foo 1\r\n");
    client.replica.set_commit(9);
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert_eq!(client.send("DBSIZE\r\n"), ":1\r\n", "a later lag is no obstacle");
}

#[test]
fn hello_changes_the_protocol_for_what_follows_only() {
    let mut client = TestClient::new();
    client.replica.hold();
    assert_eq!(client.send("GET a\r\nHELLO 3\r\nGET a\r\n"), "");
    client.replica.release();
    let output = client.send("");
    assert!(output.starts_with("$-1\r\n%7\r\n$6\r\nserver\r\n$10\r\nhardlog-kv\r\n"), "{output}");
    assert!(output.contains("$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:5\r\n"), "{output}");
    client.replica.release();
    assert_eq!(client.send(""), "_\r\n");
    assert!(client.send("HELLO 4\r\n").starts_with("-NOPROTO"));
    assert!(client.send("HELLO 2 SETNAME me\r\n").starts_with("*14\r\n"));
    assert_eq!(client.send("CLIENT GETNAME\r\n"), "$2\r\nme\r\n");
}

#[test]
fn malformed_bytes_are_answered_after_what_came_before_and_end_the_connection() {
    let mut client = TestClient::new();
    client.replica.hold();
    assert_eq!(client.send("SET a 1\r\n*x\r\nSET b 2\r\n"), "");
    assert!(!client.exchange.is_finished() && !client.exchange.wants_input());
    client.replica.release();
    let output = client.send("");
    assert_eq!(output, "+OK\r\n-ERR Protocol error: invalid multibulk length\r\n");
    client.exchange.advance();
    assert!(client.exchange.is_finished());
    assert_eq!(client.replica.held(), 0);
}

#[test]
fn quit_is_answered_last_and_what_follows_is_not_read() {
    let mut client = TestClient::new();
    assert_eq!(client.send("SET a 1\r\nQUIT\r\nSET a 2\r\n"), "+OK\r\n+OK\r\n");
    client.exchange.advance();
    assert!(client.exchange.is_finished());
    assert_eq!(client.replica.view().read().get(b"a"), Some("1".into()));
}

#[test]
fn a_client_that_closes_its_side_is_answered_to_the_end() {
    let mut client = TestClient::new();
    client.replica.hold();
    client.send("SET a 1\r\nGET a\r\n");
    client.exchange.ended = true;
    client.exchange.advance();
    assert!(!client.exchange.is_finished());
    client.replica.release();
    assert_eq!(client.send(""), "+OK\r\n");
    client.replica.release();
    assert_eq!(client.send(""), "$1\r\n1\r\n");
    client.exchange.advance();
    assert!(client.exchange.is_finished());
}

#[test]
fn reading_pauses_at_the_connection_limits() {
    let mut client = TestClient::new();
    client.replica.hold();
    let pipeline = "INCR n\r\n".repeat(IN_FLIGHT_MAX + 10);
    assert_eq!(client.send(&pipeline), "");
    assert_eq!((client.replica.held(), client.exchange.wants_input()), (IN_FLIGHT_MAX, false));
    client.replica.release();
    client.send("");
    client.replica.release();
    assert!(client.send("").ends_with(&format!(":{}\r\n", IN_FLIGHT_MAX + 10)));
    // Ready replies that are queued after a pending one also count against the limit.
    client.send("SET a 1\r\n");
    client.send(&"PING\r\n".repeat(PIPELINE_MAX));
    assert_eq!((client.exchange.awaits_event(), client.exchange.wants_input()), (true, false));
    client.replica.release();
    let output: usize =
        std::iter::repeat_with(|| client.send("").len()).take_while(|n| *n > 0).sum();
    assert_eq!(output, 5 + 7 * PIPELINE_MAX);
    // Unsent output also pauses reading.
    let value = "v".repeat(60_000);
    client.exchange.input.extend_from_slice(format!("ECHO {value}\r\n").repeat(40).as_bytes());
    client.exchange.advance();
    assert!(client.exchange.output.len() < OUTPUT_MAX + 100_000);
    assert!(!client.exchange.wants_input());
    let mut echoed = 0;
    while !client.exchange.output.is_empty() {
        echoed += client.exchange.output.split().len();
        client.exchange.advance();
    }
    assert_eq!(echoed, 40 * (60_000 + 10));
    assert!(client.exchange.wants_input());
}

#[test]
fn connection_setup_commands_are_answered() {
    let mut client = TestClient::new();
    for (request, answer) in [
        ("COMMAND DOCS", "*0\r\n"),
        ("COMMAND COUNT", ":41\r\n"),
        ("COMMAND INFO nothing", "*1\r\n$-1\r\n"),
        ("CONFIG GET save", "*2\r\n$4\r\nsave\r\n$0\r\n\r\n"),
        ("CONFIG GET appendonly", "*2\r\n$10\r\nappendonly\r\n$3\r\nyes\r\n"),
        ("CONFIG GET maxmemory", "*0\r\n"),
        ("CLIENT SETINFO LIB-NAME x", "+OK\r\n"),
        ("CLIENT ID", ":5\r\n"),
        ("SELECT 0", "+OK\r\n"),
        ("ECHO hi", "$2\r\nhi\r\n"),
        ("CLUSTER KEYSLOT foo", ":12182\r\n"),
        ("READONLY", "+OK\r\n"),
    ] {
        assert_eq!(client.send(&format!("{request}\r\n")), answer, "{request}");
    }
    for refused in ["SELECT 1", "CONFIG SET a b", "CLIENT KILL x", "CLUSTER FAILOVER", "HELLO 3 x"]
    {
        assert!(client.send(&format!("{refused}\r\n")).starts_with('-'), "{refused}");
    }
    let slots = client.send("CLUSTER SLOTS\r\n");
    assert!(slots.starts_with("*1\r\n*4\r\n:0\r\n:16383\r\n*4\r\n$9\r\n127.0.0.1\r\n:7001\r\n"));
    let all = client.send("COMMAND\r\n");
    assert!(all.starts_with("*41\r\n*10\r\n$6\r\nappend\r\n:3\r\n*2\r\n+write\r\n"), "{all}");
    let shards = client.send("CLUSTER SHARDS\r\n");
    assert!(
        shards
            .starts_with("*1\r\n*4\r\n$5\r\nslots\r\n*2\r\n:0\r\n:16383\r\n$5\r\nnodes\r\n*2\r\n")
    );
    assert!(shards.contains("$6\r\nmaster") && shards.contains("$7\r\nreplica"), "{shards}");
    let nodes = client.send("CLUSTER NODES\r\n");
    assert!(
        nodes.contains("127.0.0.1:7001@1 myself,master - 0 0 7 connected 0-16383\n"),
        "{nodes}"
    );
    assert!(nodes.contains("127.0.0.1:7002@2 slave 00"), "{nodes}");
}

#[test]
fn info_has_its_sections_all_or_one() {
    let mut client = TestClient::new();
    client.send("SET a 12\r\n");
    let all = client.send("INFO\r\n");
    for line in [
        "# Server",
        "redis_version:",
        "node_id:1\r\n",
        "tcp_port:7001\r\n",
        "raft_role:leader\r\nterm:7\r\nleader:1\r\nleader_address:127.0.0.1:7001\r\n",
        "commit:1\r\napplied:1\r\n",
        "# Log\r\nfirst:1\r\nlast:1\r\nincarnation:3\r\n",
        "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\nbytes:3\r\n",
    ] {
        assert!(all.contains(line), "{line:?} is not in {all}");
    }
    let one = client.send("INFO log\r\n");
    assert!(one.contains("# Log") && !one.contains("# Server"), "{one}");
}

#[test]
fn a_write_waits_for_permits_held_by_other_connections() {
    let mut client = TestClient::new();
    client.replica.hold();
    let all = client.permits();
    client.send(&format!("SET a {}\r\n", "v".repeat(2000)));
    assert_eq!(client.permits(), all - 2);
    let others =
        client.exchange.write_permits().try_acquire_many_owned(u32::try_from(all - 2).unwrap());
    client.send("SET b 1\r\nPING\r\n");
    assert_eq!((client.replica.held(), client.exchange.awaits_permit()), (1, true));
    assert!(!client.exchange.wants_input());
    // The second write gets its permit while the first is still in flight.
    drop(others);
    let permit = client.exchange.write_permits().try_acquire_many_owned(1).ok();
    client.exchange.take_permit(permit);
    client.send("");
    assert_eq!((client.replica.held(), client.exchange.awaits_permit()), (2, false));
    client.replica.release();
    assert_eq!((client.send(""), client.permits()), ("+OK\r\n+OK\r\n+PONG\r\n".into(), all));
}

#[test]
fn a_blocked_write_uses_permits_released_by_its_own_connection() {
    let mut client = TestClient::new();
    client.replica.hold();
    let all = client.permits();
    client.send("SET a 1\r\n");
    let others =
        client.exchange.write_permits().try_acquire_many_owned(u32::try_from(all - 1).unwrap());
    client.send("SET b 1\r\n");
    assert!(client.exchange.awaits_permit());
    client.replica.release();
    assert_eq!(client.send(""), "+OK\r\n");
    assert_eq!((client.exchange.awaits_permit(), client.permits()), (false, 0));
    client.replica.release();
    assert_eq!((client.send(""), client.permits()), ("+OK\r\n".into(), 1));
    drop(others);
    assert_eq!(client.permits(), all);
}

#[test]
fn a_write_in_a_session_is_done_once_however_often_it_is_sent() {
    let mut client = TestClient::new();
    assert_eq!(client.send("SESSION OPEN\r\n"), ":1\r\n");
    assert_eq!(client.send("SESSION 1 1 APPEND k x\r\nSESSION 1 1 APPEND k x\r\n"), ":1\r\n:1\r\n");
    assert_eq!(
        client.send("SESSION 1 2 INCR n\r\nSESSION 1 2 INCR n\r\nGET k\r\n"),
        ":1\r\n:1\r\n$1\r\nx\r\n"
    );
    // The same serial in another session is a different write.
    let other = client.send("SESSION OPEN\r\n");
    let other = other.trim().trim_start_matches(':');
    assert_eq!(client.send(&format!("SESSION {other} 1 APPEND k y\r\n")), ":2\r\n");
    let long = "v".repeat(5000);
    let swap = format!("SESSION 1 3 SET k {long}\r\nSESSION 1 4 SET k 1 GET\r\n");
    assert!(client.send(&swap).starts_with("+OK\r\n$5000\r\n"));
    assert!(client.send("SESSION 1 4 SET k 1 GET\r\n").starts_with("-NOTKEPT "));
    assert_eq!(client.send("SESSION CLOSE 1\r\n"), "+OK\r\n");
    assert!(client.send("SESSION 1 5 INCR n\r\n").starts_with("-NOSESSION "));
    assert!(client.send("SESSION 99 1 INCR n\r\n").starts_with("-NOSESSION "));
    assert_eq!(client.send("GET n\r\n"), "$1\r\n1\r\n");
    for refused in ["1 1 GET n", "1 x INCR n", "-1 1 INCR n", "1 1 MULTI", "1 1 NONSENSE", "1 1"] {
        assert!(client.send(&format!("SESSION {refused}\r\n")).starts_with("-ERR "), "{refused}");
    }
}

#[test]
fn a_serial_older_than_the_reply_cache_is_rejected() {
    let mut client = TestClient::new();
    client.send("SESSION OPEN\r\n");
    for serial in 1..=100 {
        assert_eq!(
            client.send(&format!("SESSION 1 {serial} INCR n\r\n")),
            format!(":{serial}\r\n")
        );
    }
    assert!(client.send("SESSION 1 1 INCR n\r\n").starts_with("-STALE "));
    assert_eq!(client.send("SESSION 1 100 INCR n\r\n"), ":100\r\n");
}

#[test]
fn raft_subcommands_reach_the_replica() {
    use crate::{members::Member, replica::Order};
    let mut client = TestClient::new();
    assert_eq!(client.send("RAFT LEADER\r\n"), "*2\r\n:1\r\n$14\r\n127.0.0.1:7001\r\n");
    let info = client.send("RAFT INFO\r\n");
    assert!(info.contains("role:leader") && info.contains("# Log") && !info.contains("# Server"));
    let peers = client.send("RAFT PEERS\r\n");
    for part in ["*2\r\n*12\r\n", "127.0.0.1:7002", "127.0.0.1:2", "follower", "matched\r\n:7"] {
        assert!(peers.contains(part), "{part:?} is not in {peers}");
    }
    assert_eq!(client.send("RAFT SNAPSHOT\r\n"), "+OK\r\n");
    assert_eq!(client.replica.snapshots(), 1);
    assert_eq!(
        client.send("RAFT ADD 4 127.0.0.1:7004@17004\r\nRAFT ADD 5 127.0.0.1:5@6 LEARNER\r\n"),
        ":9\r\n:9\r\n"
    );
    assert_eq!(
        client.send("RAFT REMOVE 2\r\nRAFT REMOVE 3 force\r\nRAFT TRANSFER\r\nRAFT TRANSFER 2\r\n"),
        ":9\r\n".repeat(4)
    );
    let member = |text| Member::parse(text).unwrap();
    let orders = [
        Order::Add { id: 4, member: member("127.0.0.1:7004@17004"), votes: true },
        Order::Add { id: 5, member: member("127.0.0.1:5@6"), votes: false },
        Order::Remove { id: 2 },
        Order::Transfer { to: None },
        Order::Transfer { to: Some(2) },
    ];
    assert_eq!(client.replica.orders(), orders);
    assert_eq!(client.replica.forced(), [3]);
    let remove = ["REMOVE", "REMOVE x", "REMOVE 2 NOW"];
    for refused in
        ["NONSENSE", "ADD", "ADD 4 here", "ADD x 127.0.0.1:1@2"].into_iter().chain(remove)
    {
        assert!(client.send(&format!("RAFT {refused}\r\n")).starts_with("-ERR "), "{refused}");
    }
    client.replica.refuse(Refusal::NotLeader { leader: Some(2) });
    assert_eq!(client.send("RAFT REMOVE 1\r\n"), "-MOVED 0 127.0.0.1:7002\r\n");
}
