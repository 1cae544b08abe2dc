//! Converts a plan to JSON.

use std::path::Path;

use hardlog::{
    inspect::VerifyReport,
    repair::{GroupOutcome, GroupPlan, Loss, Plan},
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::report::json::{self, Rows};

/// A plan, before or after it is applied.
#[derive(Serialize)]
pub(super) struct PlanObject<'a> {
    schema: &'static str,
    exit: u8,
    verdict: String,
    dir: String,
    digest: &'a str,
    steps: Vec<String>,
    hopeless: Option<&'a str>,
    before: Option<Value>,
    after: Option<Value>,
    commit: u64,
    loss: Option<Value>,
    trimmed: Option<Value>,
    accept_loss: Option<String>,
    unproven: Option<u64>,
    maybe_lost: Option<u64>,
    data_loss: Option<&'static str>,
    vows_doubtful: bool,
    slots_doubtful: bool,
    ways_out: Vec<&'a str>,
    bytes: u64,
    findings: Rows,
    #[serde(flatten)]
    groups: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replaced_from: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    differing_entries: Option<u64>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    replica_only_groups: &'a [u64],
}

impl<'a> PlanObject<'a> {
    /// `report` describes the log as it is now.
    pub(super) fn new(
        schema: &'static str,
        plan: &'a Plan,
        report: &VerifyReport,
        dir: &Path,
    ) -> Self {
        let groups: Vec<Value> = plan.groups.iter().map(group).collect();
        Self {
            schema,
            exit: report.outcome().code(),
            verdict: json::verdict_of(report),
            dir: dir.display().to_string(),
            digest: &plan.digest,
            steps: plan.steps.iter().map(ToString::to_string).collect(),
            hopeless: plan.hopeless.as_deref(),
            before: plan.before.map(window),
            after: plan.after.map(window),
            commit: plan.commit,
            loss: plan.loss.as_ref().map(loss),
            trimmed: plan.trimmed.as_ref().map(loss),
            accept_loss: plan.to_accept().map(Loss::range),
            unproven: plan.unproven,
            maybe_lost: plan.maybe_lost,
            data_loss: plan.data_loss.map(json::loss_name),
            vows_doubtful: plan.vows_doubtful,
            slots_doubtful: plan.slots_doubtful,
            ways_out: plan.next_steps(),
            bytes: plan.bytes,
            findings: plan.findings.iter().map(|it| json::Finding::new(it, dir)).collect(),
            groups: (!groups.is_empty()).then(|| json!({ "groups": groups, "group": plan.group })),
            replaced_from: plan.replaced_from,
            differing_entries: Some(plan.differing_entries).filter(|count| *count > 0),
            replica_only_groups: &plan.replica_only_groups,
        }
    }
}

const fn fate(fate: GroupOutcome) -> &'static str {
    match fate {
        GroupOutcome::Kept => "kept",
        GroupOutcome::Doubtful => "maybe lost",
        _ => "corrupt",
    }
}

fn loss(loss: &Loss) -> Value {
    json!({
        "first": loss.first,
        "last": loss.last,
        "range": loss.range(),
        "complete": loss.complete,
        "committed": loss.committed,
    })
}

fn window((first, next): (u64, u64)) -> Value {
    json!({ "first": first, "next": next })
}

fn group(group: &GroupPlan) -> Value {
    json!({
        "key": group.key,
        "fate": fate(group.fate),
        "window": window(group.window),
        "rebuilt": group.rebuilt,
        "obstacle": group.obstacle.map(|obstacle| obstacle.to_string()),
        "loss": group.loss.as_ref().map(loss),
        "trimmed": group.trimmed.as_ref().map(loss),
        "data_loss": group.data_loss.map(json::loss_name),
        "slots_doubtful": group.slots_doubtful,
        "replaced_from": group.replaced_from,
    })
}
