//! The logs that each release has written with `tests/fixtures/releases/writer.rs`.

#[path = "../../../../tests/fixtures/releases/openraft_data.rs"]
mod data;

use hardlog_openraft::{Bincode, MessagePack, hardlog::Options, open_log};

/// In openraft 0.10, the vote comes from the store's `$reader`.
macro_rules! stored {
    ($test:ident, $version:ident, $codec:ident, $count:literal $(, $reader:ident)?) => {
        #[tokio::test]
        async fn $test() {
            use data::{Applied, $version::*};
            use hardlog_openraft::$version::{LogStore, StateMachine};

            let name = concat!("openraft-", stringify!($version), "-", stringify!($codec));
            let root = tempfile::tempdir().unwrap();
            for home in hardlog_effort::unpack_releases(name, $count, root.path()) {
                let mut entries: Vec<_> =
                    (5..=9).map(|index| entry(1 + index / 8, index)).collect();
                // Before 0.1.3, MessagePack stored `Some(None)` as `None`.
                if let EntryPayload::Normal(command) = &mut entries[4].payload
                    && name.ends_with("MessagePack")
                    && ["0.1.1-71d555a0", "0.1.2-9c09513b"].iter().any(|old| home.ends_with(old))
                {
                    command.nested = None;
                }
                for last in [9, 10] {
                    let (log, _) = open_log(home.join(name), Options::new()).unwrap();
                    let mut store = LogStore::<Types, $codec>::open(log).unwrap();
                    let state = store.get_log_state().await.unwrap();
                    assert_eq!(state.last_purged_log_id, Some(id(1, 4)));
                    assert_eq!(state.last_log_id, Some(id(2, last)));
                    let vote = store$(.$reader().await)?.read_vote().await.unwrap();
                    assert_eq!(vote, Some(Vote::new_committed(3, 2)));
                    assert_eq!(store.read_committed().await.unwrap(), Some(id(1, 7)));
                    let read = store.get_log_reader().await.try_get_log_entries(5..).await;
                    assert_eq!(read.unwrap(), entries);

                    let mut machine = StateMachine::open(&store, Applied::default()).unwrap();
                    let (applied, membership) = machine.applied_state().await.unwrap();
                    assert_eq!((applied, membership.membership()), (Some(id(1, 5)), &members(0)));
                    assert_eq!(machine.app().read().unwrap().0, "xxxxxx");

                    store.blocking_append([entry(2, last + 1)]).await.unwrap();
                    entries.push(entry(2, last + 1));
                    let handle = store.handle();
                    drop((store, machine));
                    handle.close().await.unwrap();
                }
            }
        }
    };
}

stored!(logs_of_0_9_with_bincode_open_and_grow, v0_9, Bincode, 9);
stored!(logs_of_0_10_with_bincode_open_and_grow, v0_10, Bincode, 9, get_log_reader);
stored!(logs_of_0_9_with_message_pack_open_and_grow, v0_9, MessagePack, 7);
stored!(logs_of_0_10_with_message_pack_open_and_grow, v0_10, MessagePack, 7, get_log_reader);
