//! The advice for each kind of damage and application, and that following it works.

use std::sync::Arc;

use crate::{
    Class, Groups, Options,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Advice, VerifyOptions, verify},
    layout::segment_name,
    repair::{ApplyOptions, RepairOptions, apply},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Application {
    HardlogRaft,
    Openraft,
    MultiRaft,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Nothing,
    Payload,
    SealedSegment,
    NewestSegment,
}

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn node(application: Application, fault: Fault) -> SimFs {
    let fs = SimFs::new(1 + fault as u64);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = match application {
        Application::MultiRaft => groups.add(7).unwrap(),
        _ => groups.default_log().unwrap(),
    };
    match application {
        Application::HardlogRaft => log.save_as_raft_node(b"members"),
        Application::Openraft => drop(log.save_meta(1, Class::Promise, b"vote").unwrap()),
        Application::MultiRaft => drop(log.save_vote(1, 1).unwrap()),
    }
    let names = ["first", "second", "third"].map(|payload| {
        log.rotate_now().unwrap();
        log.append_commands(1, [payload]).unwrap();
        log.sync().unwrap();
        segment_name(log.wal().writer().stream.active().id())
    });
    drop(log);
    groups.close().unwrap();
    match fault {
        Fault::Nothing => {}
        Fault::Payload => {
            let bytes = fs.read_file(Dir::Root, &names[2]).unwrap();
            let offset = bytes.windows(5).position(|window| window == b"third").unwrap();
            fs.flip_bit(Dir::Root, &names[2], offset as u64, 0);
        }
        Fault::SealedSegment => fs.remove_file(Dir::Root, &names[1]),
        Fault::NewestSegment => fs.remove_file(Dir::Root, &names[2]),
    }
    fs
}

/// Returns the advice, which must be the same after a quick and after a full verification.
fn advice(fs: &SimFs) -> Advice {
    let [quick, full] = [true, false]
        .map(|quick| verify(fs, VerifyOptions::new().quick(quick), &mut |_| {}).unwrap().advice());
    assert_eq!(quick, full);
    full
}

#[test]
fn the_advice_depends_on_the_vote_and_on_whether_the_node_can_ask_its_peers() {
    for application in [Application::HardlogRaft, Application::Openraft, Application::MultiRaft] {
        let can_fetch = application == Application::HardlogRaft;
        let damaged = if can_fetch { Advice::StartAndFetch } else { Advice::Repair };
        for (fault, wanted) in [
            (Fault::Nothing, Advice::Start),
            (Fault::Payload, damaged),
            (Fault::SealedSegment, damaged),
            (Fault::NewestSegment, Advice::Replace),
        ] {
            let fs = node(application, fault);
            assert_eq!(advice(&fs), wanted, "{application:?} {fault:?}");
            let shared: Arc<dyn Fs> = Arc::new(fs.clone());
            if fault != Fault::Payload {
                // An open records corrupt groups, which must not make them look harmless.
                let _ = Groups::open_on(Arc::clone(&shared), options()).map(|it| it.0.close());
                assert_eq!(advice(&fs), wanted, "{application:?} {fault:?}");
            }
            let replica = node(application, Fault::Nothing);
            let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
            let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
            let report = apply(&shared, &request, &how).unwrap().report;
            let after = if wanted == Advice::Replace { wanted } else { Advice::Start };
            assert_eq!(report.advice(), after, "{application:?} {fault:?}");
        }
    }
}

#[test]
fn a_node_with_too_many_bad_sectors_to_assess_is_replaced() {
    for (count, wanted) in [(20, Advice::Repair), (40, Advice::Replace)] {
        let fs = SimFs::new(1);
        let options = options().segment_size(4 << 20);
        let mut log = crate::Log::create_on(Arc::new(fs.clone()), options).unwrap();
        for _ in 0..1500 {
            log.append_commands(1, [vec![7; 4000]]).unwrap();
        }
        log.close().unwrap();
        let segments = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
        let oldest = segments.min().unwrap();
        fs.evict_clean();
        for at in 0..count {
            fs.make_unreadable(Dir::Root, &oldest, 1000 + at * 160);
        }
        let report = verify(&fs, VerifyOptions::new().threads(1), &mut |_| {}).unwrap();
        assert_eq!(report.advice(), wanted, "{report}");
    }
}
