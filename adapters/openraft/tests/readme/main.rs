//! Compiles and runs the code that the README shows or links to.
//!
//! `plain.rs` and `groups.rs` are its code blocks, verbatim. They cannot be doc tests, because each
//! application calls its own version `openraft`, and this package must give one of the two another
//! name.

#[expect(clippy::result_large_err, reason = "openraft's error type")]
mod v0_9 {
    use openraft09 as openraft;

    include!("v0_9.rs");
    include!("cluster.rs");

    mod plain {
        use super::{Cluster, Names, Network, StateMachine, Types, openraft};

        include!("plain.rs");

        #[tokio::test]
        async fn a_node_starts_only_after_its_init_step_and_commits_a_write() -> Result<(), BoxError>
        {
            let root = tempfile::tempdir()?;
            let files = LogStore::open(Log::create(root.path().join("state"), Options::new())?)?;
            let dir = root.path().join("log");
            let try_start = async || {
                let machine = StateMachine::open(&files, Names::default())?;
                start(1, &dir, Arc::default(), Network(Cluster::default()), machine).await
            };
            assert!(try_start().await.is_err());
            init(&dir)?;
            let (raft, handle) = try_start().await?;
            raft.initialize(std::collections::BTreeSet::from([1])).await?;
            raft.wait(None).current_leader(1, "elected").await?;
            write(&raft, &handle, "name".to_owned()).await?;
            let stale = AppendEntriesRequest {
                vote: openraft::Vote::new_committed(0, 2),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            assert!(!serve_append(&raft, &handle, stale).await?.is_success());
            stop(&raft, &handle).await?;
            assert_eq!(open_log(&dir, Options::new())?.0.last_log_index(), Some(2));
            Ok(())
        }
    }
}

mod v0_10 {
    include!("v0_10.rs");
    include!("cluster.rs");
}

mod groups {
    use std::io::Cursor;

    include!("groups.rs");

    openraft09::declare_raft_types!(Types);

    #[test]
    fn only_the_groups_that_were_created_open() -> Result<(), hardlog_openraft::BoxError> {
        let dir = tempfile::tempdir()?;
        assert!(open::<Types>(dir.path(), &[]).is_err());
        init(dir.path(), &[7, 8])?;
        assert!(init(dir.path(), &[7, 8]).is_err());
        assert_eq!(open::<Types>(dir.path(), &[7, 8])?.1.len(), 2);
        assert!(open::<Types>(dir.path(), &[9]).is_err());
        Ok(())
    }
}

/// The contents of the README's code blocks in `language`.
fn code_blocks(language: &str) -> Vec<&'static str> {
    let blocks = include_str!("../../README.md").split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)).map(str::trim_start).collect()
}

#[test]
fn the_readme_shows_the_code_that_is_tested() {
    let tested = [include_str!("plain.rs"), include_str!("groups.rs")];
    assert!(code_blocks("rust") == tested, "README.md differs from the files in tests/readme");
}

#[test]
fn the_readme_asks_for_the_versions_that_the_tests_require() {
    let version = |text: &'static str, key: &str| {
        let line = text.lines().rfind(|line| line.starts_with(key))?;
        line.split("version = \"").nth(1)?.trim_start_matches('=').split('"').next()
    };
    let manifest = include_str!("../../Cargo.toml");
    let accepted = ["openraft09 =", "openraft ="].map(|key| version(manifest, key));
    let shown = code_blocks("toml").into_iter().map(|block| version(block, "openraft ="));
    assert_eq!(shown.collect::<Vec<_>>(), accepted);
    assert!(accepted.iter().all(Option::is_some));
}
