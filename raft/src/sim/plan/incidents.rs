//! The part of a plan that concerns operational incidents: policy, torn tails and scripts.

use std::time::Duration;

use hardlog::fs::sim::Rng;

use super::{Bug, Churn, Kind, Plan};
use crate::{
    config::{Config, Mutation},
    sim::{
        client::Workload,
        cluster::{PatientBug, Setting},
        network::chance,
    },
};

/// An incident that `play::incidents` scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Incident {
    Blackout,
    AbsentVoter,
    SlowLeader,
    SlowDisks,
    StalledLeader,
    OneWayPartition,
    WrongRemoval,
    CatchUp,
    LateApplier,
    LateFollower,
    StuckFollower,
    Figure8,
    TwoChanges,
    GapBesideDeposedLeader,
    LossBeforeLeaderFails,
    Rescue,
    Restore,
    EditedPeers,
    SecondCluster,
    WrongPeers,
    OldCopy,
    WipedDirectory,
    LeaderCannotSend,
    SlowUplink,
    FullLeaderWithFaultyEntry,
    FullMajority,
    CutOffBesideFullFollower,
    Overload,
    OnlyFollowerOnSlowLink,
    LargeCommand,
}

impl Incident {
    const ALL: [Self; 30] = [
        Self::Blackout,
        Self::AbsentVoter,
        Self::SlowLeader,
        Self::SlowDisks,
        Self::StalledLeader,
        Self::OneWayPartition,
        Self::WrongRemoval,
        Self::CatchUp,
        Self::LateApplier,
        Self::LateFollower,
        Self::StuckFollower,
        Self::Figure8,
        Self::TwoChanges,
        Self::GapBesideDeposedLeader,
        Self::LossBeforeLeaderFails,
        Self::Rescue,
        Self::Restore,
        Self::EditedPeers,
        Self::SecondCluster,
        Self::WrongPeers,
        Self::OldCopy,
        Self::WipedDirectory,
        Self::LeaderCannotSend,
        Self::SlowUplink,
        Self::FullLeaderWithFaultyEntry,
        Self::FullMajority,
        Self::CutOffBesideFullFollower,
        Self::Overload,
        Self::OnlyFollowerOnSlowLink,
        Self::LargeCommand,
    ];
}

impl Plan {
    /// Draws the policy, and turns some plans into runs with torn tails or an incident.
    pub(in crate::sim) fn add_incidents(&mut self, rng: &mut Rng, bug: Option<Bug>) {
        match (bug, rng.below(100)) {
            (Some(Bug::MaybeLostIgnored), _) => {
                self.torn_tails(rng);
                self.setting.policy.maybe_lost_grace = Some(Duration::ZERO);
            }
            (None, 0..12) => self.torn_tails(rng),
            (Some(Bug::Core(mutation @ Mutation::LossClearedAtCommit)), _) => {
                self.script(Incident::LossBeforeLeaderFails, rng);
                self.setting.config.mutation = Some(mutation);
            }
            (
                Some(Bug::Patient(bug @ (PatientBug::AnyStretch | PatientBug::UncommittedCut))),
                _,
            ) => {
                self.script(Incident::GapBesideDeposedLeader, rng);
                self.setting.patient_bug = Some(bug);
            }
            (Some(Bug::Core(mutation @ Mutation::OldTermCounted)), _) => {
                self.script(Incident::Figure8, rng);
                self.setting.config.mutation = Some(mutation);
            }
            (Some(Bug::Core(mutation @ Mutation::ChangeBeforeOwnCommit)), _) => {
                self.script(Incident::TwoChanges, rng);
                self.setting.config.mutation = Some(mutation);
            }
            (Some(Bug::Core(mutation @ Mutation::NoAdmissionControl)), _) => {
                self.script(Incident::Overload, rng);
                self.setting.config.mutation = Some(mutation);
            }
            (Some(Bug::NoRetention), _) => {
                self.script(Incident::CatchUp, rng);
                self.setting.policy.catch_up_bytes_max = Some(0);
            }
            // Waiting for all voters would mask bugs in the other election rules.
            (Some(_), _) => self.setting.policy.maybe_lost_grace = Some(Duration::ZERO),
            (None, 12..24) => self.script(Incident::ALL[rng.below(Incident::ALL.len())], rng),
            (None, _) => {
                let policy = &mut self.setting.policy;
                let grace = [Some(0), Some(1), Some(30), None][rng.below(4)];
                policy.maybe_lost_grace = grace.map(Duration::from_secs);
                policy.catch_up_bytes_max = [None, Some(0), Some(3000)][rng.below(3)];
                policy.snapshot_size_factor = [0, 2, 8][rng.below(3)];
            }
        }
    }

    /// Repeated power cuts that destroy synced entries, under the conditions of the guarantee.
    fn torn_tails(&mut self, rng: &mut Rng) {
        self.setting.size = [3, 3, 3, 5, 5, 4, 2][rng.below(7)];
        self.setting.policy.maybe_lost_grace = None;
        self.setting.restart_after = (10_000, 500_000);
        self.kinds = vec![Kind::TornTail; 3];
        self.kinds.extend([Kind::Power, Kind::Leader, Kind::Partition, Kind::Link, Kind::Clog]);
        self.kinds.extend([Kind::Heal, Kind::Heal, Kind::Heal, Kind::Snapshots, Kind::Transfer]);
        self.kinds.extend(std::iter::repeat_n(Kind::Members, rng.below(3) * 3));
        (self.churn, self.core_only) = (Churn::Any, false);
        (self.gap, self.length) = ((20_000, 700_000), 12_000_000);
    }

    /// Sets up the conditions that a script for threads or operator steps needs.
    fn adapt_to(&mut self, incident: Incident, rng: &mut Rng) {
        let setting = &mut self.setting;
        match incident {
            Incident::LateApplier => {
                setting.snapshots_kept = Some(1);
                setting.policy.catch_up_bytes_max = Some(0);
            }
            Incident::LateFollower => {
                setting.config.lease_drift_percent = Some(10);
                // Without a pre-vote, an isolated follower keeps asking for real votes.
                setting.config.pre_vote = false;
                self.habits.reads = 50;
            }
            Incident::StuckFollower => {
                self.habits.reads = 95;
                self.habits.pause = (1_000, 4_000);
            }
            Incident::Rescue | Incident::Restore => {
                setting.snapshot_every_bytes = [300, 1 << 30][rng.below(2)];
            }
            Incident::Figure8 | Incident::TwoChanges => {
                setting.size = if incident == Incident::Figure8 { 3 } else { 4 };
                setting.config = Config::classic();
            }
            Incident::FullLeaderWithFaultyEntry => {
                setting.size = 3;
                setting.heals = true;
                // The cache would hide the corruption.
                setting.options = setting.options.clone().recent_max(0);
                self.habits.padding = 200;
            }
            Incident::GapBesideDeposedLeader => {
                setting.size = 3;
                setting.heals = true;
            }
            Incident::LossBeforeLeaderFails => setting.size = 3,
            Incident::OnlyFollowerOnSlowLink => {
                setting.size = 3;
                // The segment size limits that of a command.
                setting.options = setting.options.clone().segment_size(1 << 20);
            }
            // The default is for nodes that are far faster than these will be.
            Incident::Overload => setting.config.append_bytes_max = 4 << 10,
            Incident::LargeCommand => {
                setting.options = setting.options.clone().segment_size(8 << 20)
            }
            Incident::EditedPeers => setting.size = 1,
            Incident::CutOffBesideFullFollower => setting.size = 5,
            _ => {}
        }
    }

    pub(in crate::sim) fn script(&mut self, incident: Incident, rng: &mut Rng) {
        let size = if chance(rng, 700) { 3 } else { 5 };
        let setting = &mut self.setting;
        *setting = Setting { heals: setting.heals, ..Setting::fault_free(size) };
        setting.restart_after = (10_000, 300_000);
        let expires = incident == Incident::AbsentVoter && chance(rng, 500);
        setting.policy.maybe_lost_grace = expires.then_some(Duration::from_secs(4));
        if incident == Incident::CatchUp {
            // The transfer, and the entries after it, each take several snapshot intervals.
            (setting.snapshot_every_bytes, setting.weather.delay) = (150, (9_000, 11_000));
            // Once it has caught up, the follower may still be two such intervals behind.
            setting.keep_behind = 15;
            let config = &mut setting.config;
            (config.snapshot_chunk_bytes, config.append_bytes_max, config.inflight_max) =
                (1, 140, 1);
        }
        self.habits = Workload {
            clients: 2,
            pause: (30_000, 40_000),
            reads: 0,
            padding: 0,
            patience: 10_000_000,
            sessions: false,
            ..self.habits.clone()
        };
        self.adapt_to(incident, rng);
        self.kinds.clear();
        (self.incident, self.sessions, self.core_only) = (Some(incident), None, false);
    }
}
