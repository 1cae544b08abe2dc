//! What several commands print about a log: findings, advice, suggested commands and JSON.

pub(crate) mod advice;
pub(crate) mod copy;
pub(crate) mod findings;
pub(crate) mod group_text;
pub(crate) mod hard_state;
pub(crate) mod json;
pub(crate) mod mode;
pub(crate) mod next;
pub(crate) mod payload;
pub(crate) mod snapshot_file;
