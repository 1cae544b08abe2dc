//! The strategies by which a log is planned, in the order in which they are tried.
//!
//! The *direct* plan keeps the usable local entries, and copies the others from the replica. If
//! that conflicts with the log, the first of the [`RESOLUTIONS`] whose precondition holds plans
//! instead. If the plan loses data, each of the [`IMPROVEMENTS`] may replace it with a better one.
//!
//! A strategy edits a copy of a ledger and plans again, so the checks of the direct plan apply.

use super::{LogPlan, LogPlanner};
use crate::{
    entry::Index,
    error::Result,
    repair::{Refusal, RepairError},
};

type Planned = Result<LogPlan, RepairError>;

/// The plans for which a strategy is tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Every plan, including those that other strategies make.
    Any,
    /// That of the selected log, for which the caller can accept a loss.
    Selected,
    /// That of another group, which must lose nothing.
    Unselected,
}

/// A way to plan although the replica conflicts with the log at an index.
struct Resolution {
    name: &'static str,
    scope: Scope,
    applies: fn(&LogPlanner<'_>, Index) -> Result<bool>,
    /// Returns `None` if this strategy cannot resolve the conflict.
    plan: fn(&LogPlanner<'_>, Index) -> Result<Option<LogPlan>, RepairError>,
}

const RESOLUTIONS: [Resolution; 3] = [
    Resolution {
        name: "use the replica only up to the divergence",
        scope: Scope::Any,
        applies: |it, index| it.diverges_after_damage(index),
        plan: |it, index| it.plan_before_divergence(index),
    },
    Resolution {
        name: "drop the entries of a deposed leader",
        scope: Scope::Selected,
        applies: |it, index| it.is_deposed_from(index),
        plan: |it, index| it.plan_without_replaced(index).map(Some),
    },
    Resolution {
        name: "replace the uncommitted entries with the replica's committed ones",
        scope: Scope::Unselected,
        applies: |it, index| Ok(it.is_replaced_by_committed(index)),
        plan: |it, _| it.plan_with_committed_tail().map(Some),
    },
];

/// A way to lose less than a given plan.
struct Improvement {
    name: &'static str,
    scope: Scope,
    applies: fn(&LogPlanner<'_>, &LogPlan) -> bool,
    /// Returns the given plan unless it finds a better one.
    plan: fn(&LogPlanner<'_>, LogPlan) -> Planned,
}

const IMPROVEMENTS: [Improvement; 4] = [
    Improvement {
        name: "start where the replica starts",
        scope: Scope::Any,
        applies: |_, own| own.lacks_base() || own.loss.is_some(),
        plan: |it, own| it.fall_back(own),
    },
    Improvement {
        name: "repeat the trim or reset that a backup includes",
        scope: Scope::Any,
        applies: |_, own| own.loss.is_some(),
        plan: |it, own| it.repeat_trim_of_backup(own),
    },
    Improvement {
        name: "repeat a lost trim",
        scope: Scope::Selected,
        applies: |_, own| own.loss.is_some(),
        plan: |it, own| it.offer_lost_trim(own),
    },
    Improvement {
        name: "start from a local snapshot whose mark is lost",
        scope: Scope::Selected,
        applies: |it, _| it.is_alone_and_may_lack_mark(),
        plan: |it, own| it.offer_local_snapshot(own),
    },
];

impl LogPlanner<'_> {
    /// Returns `planned`, unless it is a conflict that a strategy of exactly this `scope` resolves.
    pub(super) fn resolve(&self, scope: Scope, planned: Planned) -> Planned {
        let Err(RepairError::Refused(Refusal::ReplicaConflicts { index, .. })) = planned else {
            return planned;
        };
        for strategy in RESOLUTIONS.iter().filter(|it| it.scope == scope) {
            if (strategy.applies)(self, index)? {
                tracing::debug!(strategy.name, index, "trying to resolve a conflict");
                return (strategy.plan)(self, index)?.map_or(planned, Ok);
            }
        }
        planned
    }

    /// Applies the improvements of `scope` and of [`Scope::Any`] in turn.
    pub(super) fn improve(&self, scope: Scope, mut plan: LogPlan) -> Planned {
        for strategy in IMPROVEMENTS.iter().filter(|it| [scope, Scope::Any].contains(&it.scope)) {
            if (strategy.applies)(self, &plan) {
                tracing::debug!(strategy.name, "trying to improve a plan");
                plan = (strategy.plan)(self, plan)?;
            }
        }
        Ok(plan)
    }
}
