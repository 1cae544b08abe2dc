//! The strategies by which a log is planned, in the order in which they are tried.
//!
//! The *direct* plan keeps the usable local entries, and copies the others from the replica. If
//! that conflicts with the log, [`LogPlanner::resolve`] may plan instead. If the plan loses data,
//! each strategy of [`LogPlanner::improve`] may replace it with a better one.
//!
//! A strategy edits a copy of a ledger and plans again, so the checks of the direct plan apply.

use super::{LogPlan, LogPlanner, Planned};
use crate::repair::{Refusal, RepairError};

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

impl LogPlanner<'_> {
    /// Returns `planned`, unless it is a conflict that the strategy of exactly this `scope` resolves.
    pub(super) fn resolve(&self, scope: Scope, planned: Planned) -> Planned {
        let Err(RepairError::Refused(Refusal::ReplicaConflicts { index, .. })) = planned else {
            return planned;
        };
        tracing::debug!(?scope, index, "trying to resolve a conflict");
        match scope {
            // Use the replica only up to the divergence.
            Scope::Any if self.diverges_after_damage(index)? => {
                self.plan_before_divergence(index)?.map_or(planned, Ok)
            }
            // Drop the entries of a deposed leader.
            Scope::Selected if self.is_deposed_from(index)? => self.plan_without_replaced(index),
            // Replace the uncommitted entries with the replica's committed ones.
            Scope::Unselected if self.is_replaced_by_committed(index) => {
                self.plan_with_committed_tail()
            }
            _ => planned,
        }
    }

    /// Applies the improvements of `scope` and of [`Scope::Any`] in turn. Each returns the given
    /// plan unless it finds one that loses less.
    pub(super) fn improve(&self, scope: Scope, mut plan: LogPlan) -> Planned {
        // Start where the replica starts.
        plan = self.fall_back(plan)?;
        plan = self.repeat_trim_of_backup(plan)?;
        if scope == Scope::Selected {
            plan = self.offer_lost_trim(plan)?;
            plan = self.offer_local_snapshot(plan)?;
        }
        Ok(plan)
    }
}
