//! Thousands of seeds. Of one that fails the trace, its timeline and each node's directory are
//! written out, where the test says; the command that it prints replays it.

use std::path::Path;

use hardlog_raft::sim::{
    campaign::{Campaign, run_caught},
    play::{Ask, run},
    remains,
};

/// `HARDLOG_CLUSTERS=N` makes it longer.
#[test]
fn clusters_under_faults_keep_every_rule() {
    let clusters = std::env::var("HARDLOG_CLUSTERS");
    let clusters = clusters.map_or(1000, |text| text.parse().expect("a number"));
    assert!(clusters >= 1000, "too few to judge what happened in them");
    let campaign = Campaign::new(0..clusters, 2, Ask::default());
    let sum = campaign.run();
    if let Some(failed) = sum.failed {
        let breach = failed.breach.map_or(String::new(), |breach| breach.to_string());
        let seed = failed.seed;
        let again = run_caught(seed, &Ask { events: true, ..Ask::default() });
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("campaign/seed-{seed}"));
        let left = remains::write(&dir, &again.events, &again.disks);
        panic!(
            "seed {seed} broke {breach}\n{}replay: \
             cargo run -p hardlog-raft --release --bin sim -- --seed {seed}",
            left.unwrap_or_else(|error| format!("{}: {error}\n", dir.display()))
        );
    }
    // A campaign in which nothing happens proves nothing.
    let tally = sum.tally;
    assert!(tally.committed > 50_000 && tally.writes > 50_000 && tally.reads > 20_000, "{tally:?}");
    assert!(tally.torn_tails > 100 && tally.situations > 40, "{tally:?}");
    assert!(tally.starts > 6_600 && tally.faults > 15_000, "{tally:?}");
    assert!(tally.terms > 2_000 && tally.snapshots > 660 && tally.retired > 100, "{tally:?}");
}

#[test]
fn the_same_seed_gives_the_same_run_and_another_seed_another() {
    let ask = Ask::default();
    let mut traces = Vec::new();
    for seed in 100..120 {
        let (first, second) = (run(seed, &ask), run(seed, &ask));
        assert_eq!(first.trace, second.trace, "seed {seed} is not deterministic");
        assert_eq!(first, second, "seed {seed} is not deterministic");
        traces.push(first.trace);
    }
    // The text changes nothing but the text.
    let text = run(100, &Ask { text: true, ..ask });
    assert_eq!(text.trace, traces[0]);
    assert!(text.lines.len() > 100);
    traces.sort_unstable();
    traces.dedup();
    assert_eq!(traces.len(), 20, "two seeds gave the same run");
}

#[test]
fn seeds_that_once_failed_keep_every_rule() {
    // 2222: a disk was put back to a copy that was full, and could not be told from what it was.
    // 11015: peers had met the newer node, and did not have it on disk when they were killed.
    // 47699: what was acknowledged was durable, and no longer in the log when the answer left.
    // 58489: a full disk brought back configurations that were older than the committed one.
    // 77371: the newest snapshot could not be read, so an older one and the log made up for it.
    // 84521: a snapshot was marked ahead of a commit index that a full disk had taken back.
    // 93176: a removed node's terms, ignored by one voter, took the other's vote from it for ever.
    // 19601: a member that came back while it was told to go was believed to get a snapshot.
    // 16503: a voter with a faster clock was in a later term whenever the one candidate asked it.
    // 29508: a learner that the one candidate had made a voter had the log that others could elect.
    // 2003277: a power cut left the slot that says that a mended log was read, and took what was found.
    // 1004004: an acknowledgement that was kept back left while a snapshot took the place of the log.
    // 1019673: a disk was damaged between an order to remove a voter and the next round of the leader.
    // 1023030: a node that was no member any more lacked an entry that the others had replaced.
    // 1033523: a snapshot that ended in a gap came from a node with another history than behind the gap.
    // 1150436: a lost end brought back an entry that it had replaced, and a heartbeat committed it.
    // 1054154: what a lost end had held was committed, and more damage hid that the node knew.
    // 1061053: the State of a log was lost, and with it the id of the entry before the log.
    let seeds = [2222, 11_015, 47_699, 58_489, 77_371, 84_521, 93_176, 19_601, 16_503, 29_508];
    let mended =
        [2_003_277, 1_004_004, 1_019_673, 1_023_030, 1_033_523, 1_150_436, 1_054_154, 1_061_053];
    for seed in seeds.into_iter().chain(mended) {
        assert_eq!(run(seed, &Ask::default()).breach, None, "seed {seed}");
    }
}
