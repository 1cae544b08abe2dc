//! Runs the offline tools on the logs of a real client, whose tags, marks and slots differ from
//! those of the engine's own tests.

use std::sync::Arc;

use hardlog::{
    Groups, Options,
    backup::backup,
    fs::{Fs, sim::SimFs},
    inspect::{self, Code, Outcome, Severity, VerifyOptions, VerifyReport},
    internal,
    repair::{self, RepairOptions, Step},
};

pub(crate) fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false)
}

pub(crate) fn verify(disk: &SimFs) -> VerifyReport {
    inspect::verify(disk, VerifyOptions::new(), &mut |_| {}).unwrap()
}

/// Asserts that every tool accepts the logs of these members of one cluster. They may be running.
pub(crate) fn assert_sound<'a>(disks: impl IntoIterator<Item = &'a SimFs>) {
    let disks: Vec<_> = disks.into_iter().map(SimFs::kill_image).collect();
    for disk in &disks {
        disk.set_capacity(None);
        let copy = backup(disk, &SimFs::new(0), &mut |_| {}).unwrap().report;
        assert!(matches!(copy.outcome_as_copy(), Outcome::Clean | Outcome::Heals), "{copy}");
        // Only an open deals with what a kill leaves.
        Groups::open_on(Arc::new(disk.clone()), options()).unwrap().0.close().unwrap();
        let report = verify(disk);
        // That open may leave an obsolete segment for the next one to delete.
        let mut warnings = report.findings.iter().filter(|it| it.severity > Severity::Note);
        assert!(report.troubles.is_empty() && warnings.all(|it| it.code == Code::W103), "{report}");
        let plan = repair::plan(disk, &RepairOptions::default()).unwrap();
        let only_opens = report.outcome() == Outcome::Heals && plan.steps == [Step::Open];
        assert!(plan.is_empty() || only_opens, "{:?} after {report}", plan.steps);
    }
    if disks.len() > 1 {
        let all: Vec<_> = disks.iter().map(|disk| disk as &dyn Fs).collect();
        let report = internal::diff(&all, None, &[]).unwrap();
        assert!(report.is_consistent(), "{:?}", report.findings);
    }
}
