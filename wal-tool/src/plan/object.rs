//! Converts a plan to JSON.

use std::path::Path;

use hardlog::repair::{GroupOutcome, GroupPlan, Loss, Plan};
use serde_json::{Value, json};

use crate::report::json;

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

pub(super) fn object(plan: &Plan, dir: &Path) -> Value {
    let window = |window: Option<(u64, u64)>| {
        window.map(|(first, next)| json!({ "first": first, "next": next }))
    };
    let group = |group: &GroupPlan| {
        let range = window(Some(group.window));
        json!({
            "key": group.key,
            "fate": fate(group.fate),
            "window": range,
            "rebuilt": group.rebuilt,
            "obstacle": group.obstacle.map(|obstacle| obstacle.to_string()),
            "trimmed": group.trimmed.as_ref().map(loss),
            "data_loss": group.data_loss.map(json::loss_name),
            "slots_doubtful": group.slots_doubtful,
            "replaced_from": group.replaced_from,
        })
    };
    let mut object = json!({
        "schema": "wal-tool.plan/1",
        "exit": plan.outcome.code(),
        "verdict": plan.outcome.name().to_lowercase(),
        "dir": dir.display().to_string(),
        "digest": plan.digest,
        "steps": plan.steps.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "hopeless": plan.hopeless,
        "before": window(plan.before),
        "after": window(plan.after),
        "commit": plan.commit,
        "loss": plan.loss.as_ref().map(loss),
        "trimmed": plan.trimmed.as_ref().map(loss),
        "accept_loss": plan.to_accept().map(Loss::range),
        "unproven": plan.unproven,
        "maybe_lost": plan.maybe_lost,
        "data_loss": plan.data_loss.map(json::loss_name),
        "vows_doubtful": plan.vows_doubtful,
        "slots_doubtful": plan.slots_doubtful,
        "ways_out": plan.next_steps(),
        "bytes": plan.bytes,
        "findings": plan.findings.iter().map(|f| json::finding(f, dir)).collect::<Vec<_>>(),
    });
    if !plan.groups.is_empty() {
        object["groups"] = plan.groups.iter().map(group).collect();
        object["group"] = json!(plan.group);
    }
    if let Some(from) = plan.replaced_from {
        object["replaced_from"] = json!(from);
    }
    if plan.differing_entries > 0 {
        object["differing_entries"] = json!(plan.differing_entries);
    }
    if !plan.replica_only_groups.is_empty() {
        object["replica_only_groups"] = json!(plan.replica_only_groups);
    }
    object
}
