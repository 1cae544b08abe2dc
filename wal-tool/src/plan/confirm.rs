//! Asks the operator to confirm a plan that has been shown on a terminal.

use std::io::{self, BufRead, IsTerminal, Write};

use hardlog::repair::Plan;

use super::Apply;
use crate::base::{exit::Failure, out::Out};

/// Fails unless a user can review and confirm the plan on a terminal.
pub(crate) fn require_terminal(out: &Out) -> Result<(), Failure> {
    let why = match (out.human(), io::stdin().is_terminal() && io::stderr().is_terminal()) {
        (true, true) => return Ok(()),
        (true, false) => "--apply needs --plan-digest without a terminal; review the plan first",
        (false, _) => "--apply needs --plan-digest with JSON output; review the plan first",
    };
    Err(Failure::Refused(why.to_owned()))
}

/// Fails unless the plan has reached the reader of the output.
pub(crate) fn require_shown(out: &mut Out) -> Result<(), Failure> {
    out.finish()?;
    if out.is_closed() {
        let why = "the plan could not be shown, because the output is closed";
        return Err(Failure::Refused(why.to_owned()));
    }
    Ok(())
}

/// Prompts for confirmation of the plan that was just shown, unless that is needless.
pub(super) fn unless_implied(plan: &Plan, apply_options: &Apply) -> Result<(), Failure> {
    // Whether `--accept-loss` names exactly the entries that the plan drops, if it drops any.
    let accepts = match (plan.to_accept(), &apply_options.accept_loss) {
        (None, None) => true,
        (Some(loss), Some(range)) => loss.is(range),
        _ => false,
    };
    // Skip the prompt with `--yes`, if the plan is empty, or if a safety check will reject the plan
    // anyway.
    if apply_options.yes || plan.is_empty() || plan.hopeless.is_some() || !accepts {
        return Ok(());
    }
    ask()
}

/// Fails unless the user confirms the plan that was just shown.
pub(crate) fn ask() -> Result<(), Failure> {
    io::stderr().write_all(b"Apply this plan? Type yes: ")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::Refused("cancelled; nothing was changed".to_owned()))
}
