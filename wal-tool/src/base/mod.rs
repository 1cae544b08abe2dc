//! What every command needs, whatever it does with a log: exit codes, the output stream, text
//! formatting, and new files that appear only when they are complete.

pub(crate) mod exit;
pub(crate) mod interrupt;
pub(crate) mod json_value;
pub(crate) mod number;
pub(crate) mod out;
pub(crate) mod staging;
pub(crate) mod table;
