//! Tests of authentication and permissions.

use super::*;
use crate::{
    access::{
        Access, Password,
        throttle::{DELAY, FAILURES_FREE},
    },
    command::table::{COMMANDS, Entry},
    resp::Protocol,
};

const NOAUTH: &str = "-NOAUTH Authentication required.\r\n";
const WRONGPASS: &str = "-WRONGPASS invalid username-password pair\r\n";

fn with_passwords(data: Option<&str>, admin: Option<&str>) -> TestClient {
    let password = |text| Password::new(text).unwrap();
    let (password, admin_password) = (data.map(password), admin.map(password));
    let replica = Arc::new(FakeReplica::default());
    let server =
        replica.server().with_access(Access { password, admin_password, ..Access::default() });
    TestClient::with(replica, server.shared())
}

fn protected() -> TestClient {
    with_passwords(Some("data"), Some("root"))
}

/// Returns a command with up to four arguments, in both cases, inline and as an array.
fn requests(entry: &Entry) -> Vec<String> {
    let mut requests = Vec::new();
    for name in [entry.name.to_owned(), entry.name.to_lowercase()] {
        for count in 0..5 {
            requests.push(format!("{name}{}\r\n", " 1".repeat(count)));
            let arguments = "$1\r\n1\r\n".repeat(count);
            requests.push(format!("*{}\r\n${}\r\n{name}\r\n{arguments}", count + 1, name.len()));
        }
    }
    requests
}

#[test]
fn no_command_of_the_table_skips_the_check() {
    for entry in &COMMANDS {
        let open = ["AUTH", "HELLO", "QUIT", "RESET"].contains(&entry.name);
        for request in requests(entry) {
            for before in ["", "AUTH wrong\r\n", "AUTH admin root\r\nMULTI\r\nRESET\r\n"] {
                let mut client = protected();
                client.send(before);
                let output = client.send(&request);
                assert_eq!(output == NOAUTH, !open, "{before:?} {request:?}: {output}");
                assert!(client.exchange.is_anonymous(), "{before:?} {request:?}");
                assert_eq!((client.replica.propose_calls(), client.replica.read_calls()), (0, 0));
            }
            let mut client = protected();
            let output = client.send(&format!("AUTH data\r\n{request}"));
            assert!(output.starts_with("+OK\r\n") && !output.contains("NOAUTH"), "{output}");
            assert_eq!(output.contains("-NOPERM"), entry.name == "RAFT", "{request:?}: {output}");
        }
    }
}

#[test]
fn only_the_admin_changes_the_cluster() {
    let changes = ["ADD 3 127.0.0.1:3@4", "REMOVE 2", "remove 2 FORCE", "TRANSFER", "SNAPSHOT"];
    for change in changes.into_iter().chain(["ENDGRACE"]) {
        let (mut client, request) = (protected(), format!("RAFT {change}\r\n"));
        assert_eq!(client.send(&request), NOAUTH);
        client.send("AUTH data\r\n");
        assert!(client.send(&request).starts_with("-NOPERM "), "{change}");
        assert!(client.send(&format!("SESSION 1 1 {request}")).starts_with("-ERR "), "{change}");
        let output = client.send(&format!("MULTI\r\nSET a 1\r\n{request}EXEC\r\n"));
        assert!(output.contains("-NOPERM ") && output.contains("-EXECABORT "), "{output}");
        let output = client.send(&format!("AUTH admin root\r\n{request}"));
        assert_eq!(output, format!("+OK\r\n{}", TestClient::new().send(&request)));
    }
    let mut client = protected();
    client.send("AUTH data\r\n");
    for query in ["RAFT INFO\r\n", "RAFT leader\r\n", "RAFT PEERS\r\n"] {
        assert!(!client.send(query).starts_with('-'), "{query}");
    }
}

#[test]
fn each_combination_of_passwords_grants_the_documented_levels() {
    use Level::{Admin, Anonymous, Data};
    let (data, admin) = (Some("data"), Some("root"));
    for (passwords, request, reply, level) in [
        ((None, None), "AUTH data", "-ERR AUTH", Admin),
        ((None, None), "HELLO 3 AUTH default data", "-ERR AUTH", Admin),
        ((data, None), "AUTH data", "+OK", Admin),
        ((data, None), "AUTH admin data", WRONGPASS, Anonymous),
        ((None, admin), "PING", "+PONG", Data),
        ((None, admin), "AUTH root", "-ERR AUTH", Data),
        ((None, admin), "AUTH default anything", "+OK", Data),
        ((None, admin), "AUTH admin root", "+OK", Admin),
        ((data, admin), "AUTH default data", "+OK", Data),
        ((data, admin), "AUTH root", WRONGPASS, Anonymous),
        ((data, admin), "AUTH admin data", WRONGPASS, Anonymous),
        ((data, admin), "AUTH other data", WRONGPASS, Anonymous),
        ((data, admin), "AUTH \"\"", WRONGPASS, Anonymous),
        ((data, admin), "AUTH", "-ERR wrong number of arguments", Anonymous),
        ((data, admin), "AUTH default data x", "-ERR syntax error", Anonymous),
        ((data, admin), "HELLO 3", "-NOAUTH ", Anonymous),
        ((data, admin), "HELLO 3 AUTH admin data", WRONGPASS, Anonymous),
        ((data, admin), "HELLO 4 AUTH admin root", "-NOPROTO", Anonymous),
        ((data, admin), "HELLO 3 SETNAME n AUTH admin root", "%7\r\n", Admin),
        ((data, admin), "HELLO 2 auth default data", "*14\r\n", Data),
    ] {
        let mut client = with_passwords(passwords.0, passwords.1);
        let output = client.send(&format!("{request}\r\n"));
        assert!(output.starts_with(reply), "{passwords:?} {request}: {output}");
        assert_eq!(client.exchange.session.level, level, "{passwords:?} {request}");
        assert_eq!(client.exchange.session.protocol == Protocol::Resp3, reply.starts_with('%'));
    }
}

#[test]
fn each_request_of_a_pipeline_runs_as_the_user_before_it() {
    let mut client = protected();
    client.replica.hold();
    let pipeline = "INCR n\r\nAUTH data\r\nINCR n\r\nRESET\r\nINCR n\r\n";
    assert_eq!(client.send(pipeline), format!("{NOAUTH}+OK\r\n"));
    client.replica.release();
    assert_eq!(client.send(""), format!(":1\r\n+RESET\r\n{NOAUTH}"));
    let output = client.send("AUTH data\r\nAUTH admin wrong\r\nPING\r\n");
    assert_eq!(output, format!("+OK\r\n{WRONGPASS}+PONG\r\n"));
}

#[test]
fn a_transaction_cannot_change_the_user() {
    for login in ["AUTH admin root", "HELLO 3 AUTH admin root"] {
        let mut client = protected();
        let output = client.send(&format!("AUTH data\r\nMULTI\r\n{login}\r\nEXEC\r\n"));
        assert!(output.contains("-EXECABORT "), "{output}");
        assert_eq!(client.exchange.session.level, Level::Data);
    }
}

#[test]
fn reset_restores_a_new_connection() {
    let mut client = protected();
    let deadline = client.exchange.session.deadline;
    client.send("RESET\r\n");
    assert!(deadline.is_some() && client.exchange.session.deadline == deadline);
    client.send("HELLO 3 AUTH default data SETNAME n\r\nWATCH a\r\nSET a 1\r\nMULTI\r\nDEL a\r\n");
    assert_eq!(client.exchange.session.deadline, None);
    assert_eq!(client.send("RESET\r\n"), "+RESET\r\n");
    assert!(client.exchange.session.deadline.is_some());
    let output = client.send("AUTH data\r\nCLIENT GETNAME\r\nMULTI\r\nGET a\r\nEXEC\r\n");
    assert_eq!(output, "+OK\r\n$-1\r\n+OK\r\n+QUEUED\r\n*1\r\n$1\r\n1\r\n");
}

#[test]
fn large_requests_need_authentication() {
    let value = "v".repeat(UNAUTHENTICATED_MAX);
    let whole = format!("ECHO {value}\r\n");
    for request in ["*2\r\n$4\r\nAUTH\r\n$5000\r\n", "*1000\r\n", &format!("x{value}"), &whole] {
        let mut client = protected();
        assert!(client.send(request).starts_with("-ERR Protocol error: unauthenticated "));
        assert!(client.exchange.is_finished());
    }
    assert!(protected().send(&format!("AUTH data\r\n{whole}")).contains(&value));
}

#[test]
fn an_unauthenticated_client_that_reads_nothing_uses_no_shared_memory() {
    let mut client = protected();
    let mut sent = 0;
    while client.exchange.wants_input() {
        client.exchange.input.extend_from_slice("x\n".repeat(8 << 10).as_bytes());
        client.exchange.advance();
        sent += 8 << 10;
    }
    assert_eq!(client.used(), 0);
    let replies = std::iter::repeat_with(|| client.send("")).take_while(|text| !text.is_empty());
    assert_eq!(replies.collect::<String>(), NOAUTH.repeat(sent));
}

#[test]
fn failures_delay_later_attempts_from_the_address_but_a_correct_one_succeeds() {
    let mut client = protected();
    let output = client.send(&"AUTH wrong\r\nHELLO 3 AUTH admin wrong\r\n".repeat(50));
    assert_eq!(output, WRONGPASS.repeat(FAILURES_FREE as usize + 1));
    assert_eq!(client.exchange.session.delay.take(), Some(DELAY));
    assert_eq!(client.send(""), WRONGPASS, "one attempt per delay");
    let mut other = client.another();
    assert_eq!(other.send("AUTH data\r\nPING\r\n"), "+OK\r\n");
    assert_eq!(other.exchange.session.delay.take(), Some(DELAY));
    assert_eq!(other.send(""), "+PONG\r\n");
}
