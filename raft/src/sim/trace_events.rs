//! Emits the simulator's own trace events: faults, lost messages and rule violations.
//!
//! These functions never affect a run, and do nothing if the tracer is off.

use super::{
    cluster::SimCluster,
    plan::Kind,
    watch::{End, Violation},
};
use crate::{
    message::NodeId,
    trace::{EventKind, Role},
};

/// The sender and the receiver.
type Link = (NodeId, NodeId);

impl SimCluster {
    pub(super) fn trace_violation(&self, violation: &Violation) {
        let (rule, text) = (violation.rule.to_string().into(), violation.what.clone().into());
        self.setting.tracer.note(0, || EventKind::Violation { rule, text });
    }

    /// Traces a crash or power cut. Call it before the process is removed.
    pub(super) fn trace_end(&self, id: NodeId, end: End) {
        let what = match end {
            End::Kill => "crash",
            End::PowerCut => "power",
        };
        self.setting.tracer.note(0, || EventKind::fault(what, [id]));
        self.trace_down(id, what);
    }

    /// Traces the permanent shutdown of a node.
    pub(super) fn trace_retired(&self, id: NodeId, why: &str) {
        let detail = Some(why.to_owned().into());
        let what = || EventKind::Fault { what: "retired".into(), nodes: vec![id], detail };
        self.setting.tracer.note(0, what);
        self.trace_down(id, "retired");
    }

    /// Traces a failure to open the log or start the node.
    pub(super) fn trace_refused(&self, id: NodeId, why: &str) {
        let detail = Some(why.to_owned().into());
        let what = || EventKind::Recover { verdict: "refused".into(), first: 0, last: 0, detail };
        self.setting.tracer.note(id, what);
    }

    fn trace_down(&self, id: NodeId, why: &'static str) {
        let Some(host) = self.hosts.get(&id) else { return };
        for (sent, message) in &host.backlog {
            let (m, to) = (sent.number, message.to);
            self.setting.tracer.note(message.from, || EventKind::Lost {
                m,
                to,
                why: "node down".into(),
            });
        }
        let Some(process) = &host.process else { return };
        let (term, why) = (process.core().term(), Some(why.into()));
        let role = Role::Down;
        self.setting.tracer.note(id, || EventKind::Role { term, role, leader: None, why });
    }

    /// Traces a fault of node `id` or of the network. `before` lists the links that were already
    /// cut. Crashes and pauses are traced by the functions that cause them.
    pub(super) fn trace_fault(&self, kind: Kind, id: NodeId, before: &[Link]) {
        let tracer = &self.setting.tracer;
        if !tracer.is_on() {
            return;
        }
        self.trace_links(before);
        let hangs = self.hosts.get(&id).is_some_and(|host| host.hangs_until > self.now());
        let what = match kind {
            Kind::Clog => "clog",
            Kind::Cut => "power-soon",
            Kind::Slow if hangs => "disk-hang",
            Kind::Slow => "disk-slow",
            Kind::Fail => "disk-error",
            Kind::Full => "disk-full",
            Kind::Damage => "rot",
            Kind::Mend => return tracer.note(0, || EventKind::fault("mend", self.ids())),
            _ => return,
        };
        tracer.note(0, || EventKind::fault(what, [id]));
    }

    /// Traces the set of cut links, if it differs from `before`.
    pub(super) fn trace_links(&self, before: &[Link]) {
        let now = self.network.cuts();
        if now == before {
            return;
        }
        let what = if now.is_empty() { "heal" } else { "cut" };
        let link = |(from, to): &Link| format!("{from}>{to}");
        let links: Vec<_> = now.iter().map(link).collect();
        let detail = (!links.is_empty()).then(|| links.join(" ").into());
        let fault = || EventKind::Fault { what: what.into(), nodes: Vec::new(), detail };
        self.setting.tracer.note(0, fault);
    }
}
