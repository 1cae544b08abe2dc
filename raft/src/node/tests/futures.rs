//! The API for async applications: defaults, futures, leader changes, sessions and panics.

use std::{
    net::TcpListener,
    path::Path,
    pin::pin,
    sync::{
        Arc,
        mpsc::{Sender, channel},
    },
    task::{Context, Poll, Wake, Waker},
};

use super::cluster::{Cluster, Journal, WAIT, temp_dir};
use crate::{
    Node, NodeConfig, ProposeError,
    membership::{Change, Member},
    sessions::{Limits, Session, SessionError, SessionReply, Sessions},
};

/// A minimal executor, to show that no runtime is needed. A lost wake-up fails the test.
pub(super) fn block_on<T>(future: impl Future<Output = T> + Send) -> T {
    struct Signal(Sender<()>);
    impl Wake for Signal {
        fn wake(self: Arc<Self>) {
            let _finished = self.0.send(());
        }
    }
    let (sender, woken) = channel();
    let waker = Waker::from(Arc::new(Signal(sender)));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => woken.recv_timeout(WAIT).expect("the future should be woken"),
        }
    }
}

pub(super) fn single(dir: &Path) -> NodeConfig {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = NodeConfig::new(1, 7, [(1, listener.local_addr().unwrap())], dir);
    NodeConfig { listener: Some(listener), ..config }
}

#[test]
fn the_default_configuration_never_creates_a_log() {
    let dir = temp_dir();
    let refused = Node::start(single(dir.path()), Journal::default());
    assert!(matches!(refused, Err(crate::Error::Log(hardlog::Error::NotALog { .. }))));
}

#[test]
fn futures_keep_their_order_and_fail_after_shutdown() {
    let (dir, journal) = (temp_dir(), Journal::default());
    let node = Node::start(single(dir.path()).first_start(true), journal.clone()).unwrap();
    let handle = node.handle();
    block_on(async {
        assert_eq!(handle.wait_for_leader().await, Ok(1));
        let first = handle.propose_async("first");
        drop(handle.propose_async("dropped"));
        assert!(handle.propose_async("last").await.unwrap().ends_with(b"last"));
        assert!(first.await.unwrap().ends_with(b"first"));
        handle.read_async().await.unwrap();
        node.shutdown_async().await.unwrap();
        assert_eq!(handle.propose_async("late").await, Err(ProposeError::Stopped));
        assert_eq!(handle.wait_for_leader().await, Err(ProposeError::Stopped));
    });
    assert_eq!(*journal.0.lock().unwrap(), ["first", "dropped", "last"]);
}

#[test]
fn a_membership_change_is_visible_when_it_is_acknowledged() {
    let cluster = Cluster::start(1);
    cluster.write("x");
    for id in 2..10 {
        let (handle, (sender, seen)) = (cluster.handle(1), channel());
        let add = Change::AddLearner { id, member: Member::default(), promote: false };
        cluster.handle(1).change_membership(add, move |result| {
            sender.send(result.map(|_| handle.cluster().membership.contains(id))).unwrap();
        });
        assert_eq!(seen.recv_timeout(WAIT), Ok(Ok(true)));
        let index = block_on(cluster.handle(1).change_membership_async(Change::Remove { id }));
        assert_eq!(index, Ok(cluster.handle(1).cluster().index));
    }
}

#[test]
fn a_subscriber_sees_the_next_leader_and_the_shutdown_of_its_node() {
    let mut cluster = Cluster::start(3);
    let old = cluster.leader();
    let follower = 1 + old % 3;
    let mut changes = cluster.handle(follower).leader_changes();
    let mut seen = block_on(changes.next()).unwrap();
    cluster.kill(old);
    while seen.leader.is_none_or(|leader| leader == old) {
        let next = block_on(changes.next()).unwrap();
        assert!(next != seen && next.term >= seen.term, "{next:?} after {seen:?}");
        seen = next;
    }
    let subscriber = std::thread::spawn(move || while block_on(changes.next()).is_some() {});
    cluster.kill(follower);
    subscriber.join().unwrap();
}

#[test]
fn a_panic_in_any_callback_leaves_the_node_running() {
    /// Skips the panic hook, whose backtrace can take so long that the node counts as stalled.
    fn unwind() {
        std::panic::resume_unwind(Box::new("the callback failed"));
    }
    let mut cluster = Cluster::start(1);
    cluster.write("before");
    let handle = cluster.handle(1);
    handle.submit("panicked".into(), |_| unwind(), |_| unwind());
    handle.read(|_| unwind());
    handle.change_membership(Change::Remove { id: 9 }, |_| unwind());
    handle.transfer_leadership(None, |_| unwind());
    cluster.write("after");
    assert_eq!(cluster.commands(1), ["before", "panicked", "after"]);
    cluster.shutdown(1);
}

#[test]
fn a_session_applies_a_retry_once_and_reports_refusals_as_errors() {
    let (dir, journal) = (temp_dir(), Journal::default());
    let limits = Limits { replies_max: 1, reply_bytes_max: 12, ..Limits::default() };
    let machine = Sessions::new(journal.clone(), limits);
    let node = Node::start(single(dir.path()).first_start(true), machine).unwrap();
    let handle = node.handle();
    block_on(async {
        handle.wait_for_leader().await.unwrap();
        let mut session = Session::open(&handle).await.unwrap();
        let (short, long) = (session.command("a"), session.command("long"));
        let reply = short.propose(&handle).await.unwrap();
        assert_eq!(short.propose(&handle).await, Ok(reply));
        long.propose(&handle).await.unwrap();
        assert_eq!(long.propose(&handle).await, Err(SessionError::ReplyNotKept));
        assert_eq!(short.propose(&handle).await, Err(SessionError::Stale));
        session.close(&handle).await.unwrap();
        assert_eq!(session.command("b").propose(&handle).await, Err(SessionError::Expired));
        let raw = handle.propose_async("not encoded").await.unwrap();
        assert_eq!(SessionReply::decode_reply(&raw), Err(SessionError::Malformed));
    });
    assert_eq!(*journal.0.lock().unwrap(), ["a", "long"]);
}
