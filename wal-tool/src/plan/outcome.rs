//! Prints the result of an applied plan, and the advice that follows from it.

use std::{io, path::Path};

use hardlog::{
    inspect::{Advice, VerifyReport},
    repair::{Applied, Plan},
};
use serde::Serialize;

use super::{
    object::PlanObject,
    summary,
    text::{describe_empty, losses, print_options, print_recorded_loss},
};
use crate::{
    base::out::{Format, Out, Style},
    report::{advice, group_text, next},
};

/// The JSON output.
#[derive(Serialize)]
struct Repaired<'a> {
    #[serde(flatten)]
    plan: PlanObject<'a>,
    advice: &'static str,
    backup: Option<String>,
}

pub(super) fn print_applied(
    applied: &Applied,
    dir: &Path,
    backup: &Path,
    out: &mut Out,
) -> io::Result<()> {
    let Applied { plan, report, .. } = applied;
    if out.format != Format::Human {
        return out.object(&Repaired {
            plan: PlanObject::new("wal-tool.repaired/1", plan, report, dir),
            advice: advice::name(report.advice()),
            backup: (!plan.is_empty()).then(|| backup.display().to_string()),
        });
    }
    if plan.is_empty() {
        out.line(&describe_empty(plan))?;
        return print_recorded_loss(report, dir, out);
    }
    summary::steps(plan, out)?;
    losses(plan, out)?;
    out.line(&format!("  backup: {}", backup.display()))?;
    let verdict = out.styled(Style::Strong, advice::verdict(report));
    out.line(&format!("RESULT  {verdict} after full verification"))?;
    print_advice(plan, report, dir, out)
}

/// Prints the advice for the log in `dir`, which `plan` has produced.
pub(crate) fn print_advice(
    plan: &Plan,
    report: &VerifyReport,
    dir: &Path,
    out: &mut Out,
) -> io::Result<()> {
    let advice = report.advice();
    if advice == Advice::Repair && plan.needs_another_replica() {
        advice::print_for_remaining_groups(report, dir, out)?;
    } else {
        advice::print(advice, report, dir, out)?;
    }
    if advice != Advice::Replace {
        print_doubtful_slots(plan, out)?;
    }
    if advice == Advice::Repair {
        print_options(plan, out)?;
        out.next(&[next::verify(dir)])?;
    }
    Ok(())
}

/// Prints what to do about the logs whose metadata may be outdated.
fn print_doubtful_slots(plan: &Plan, out: &mut Out) -> io::Result<()> {
    let doubtful = plan.groups.iter().filter(|group| group.slots_doubtful);
    let keys: Vec<_> = doubtful.map(|group| Some(group.key)).collect();
    if plan.slots_doubtful && plan.group.is_none() && !plan.is_unused_default_log {
        let text = "Replace it instead if it cannot recover the metadata that may be lost. Under \
                    openraft it can.";
        out.paragraph("  ", text)?;
    }
    if let Some(groups) = group_text::describe_affected(&keys) {
        let text = format!(
            "Newer metadata may be lost in {groups}. Replace each such group if the application \
             cannot recover it. Under openraft it can."
        );
        out.paragraph("  ", &text)?;
    }
    Ok(())
}
