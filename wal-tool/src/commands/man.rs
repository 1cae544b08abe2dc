//! `man`: generates the manual page from the argument definitions, so that it matches this binary.

use clap::{Arg, Command};
use clap_mangen::Man;

use crate::base::{
    exit::{self, CLEAN, CommandResult},
    out::Out,
};

/// Print the manual page.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

/// Prints the manual page: an overview, a section for each command, and the exit codes.
pub(crate) fn run(_: &Args, out: &mut Out) -> CommandResult {
    let mut command = super::definition().version(env!("CARGO_PKG_VERSION"));
    command.build();
    let mut page = Vec::new();
    let whole = Man::new(command.clone()).manual("wal-tool");
    whole.render_title(&mut page)?;
    whole.render_name_section(&mut page)?;
    whole.render_synopsis_section(&mut page)?;
    whole.render_description_section(&mut page)?;
    whole.render_options_section(&mut page)?;
    page.extend_from_slice(b".SH COMMANDS\n");
    commands(&command, &mut page)?;
    page.extend_from_slice(b".SH \"EXIT STATUS\"\n");
    for line in exit::CODES.lines() {
        let mut words = line.split_whitespace();
        match words.next().filter(|word| word.bytes().all(|byte| byte.is_ascii_digit())) {
            Some(code) => {
                let message = words.collect::<Vec<_>>().join(" ");
                page.extend_from_slice(format!(".TP\n\\fB{code}\\fR\n{message}\n").as_bytes());
            }
            None if line.ends_with(':') => {}
            None => page.extend_from_slice(format!(".PP\n{line}\n").as_bytes()),
        }
    }
    out.writer().write_all(&page)?;
    Ok(CLEAN)
}

/// Appends a section for each subcommand of `of`, recursively.
fn commands(of: &Command, page: &mut Vec<u8>) -> std::io::Result<()> {
    for one in of.get_subcommands().filter(|one| one.get_name() != "help") {
        let name = one.get_bin_name().unwrap_or(one.get_name());
        page.extend_from_slice(format!(".SS \"{}\"\n", roff(name)).as_bytes());
        let about = one.get_about().map(ToString::to_string).unwrap_or_default();
        page.extend_from_slice(format!("{}\n", roff(&about)).as_bytes());
        if one.has_subcommands() {
            commands(one, page)?;
            continue;
        }
        let usage = one.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage:").trim();
        page.extend_from_slice(format!(".PP\n\\fB{}\\fR\n", roff(usage)).as_bytes());
        for argument in one.get_arguments().filter(|argument| !argument.is_global_set()) {
            if argument.get_long() == Some("help") {
                continue;
            }
            let (name, message) = described(argument);
            let (name, message) = (roff(&name), roff(&message));
            page.extend_from_slice(format!(".TP\n\\fB{name}\\fR\n{message}\n").as_bytes());
        }
    }
    Ok(())
}

/// Returns an argument's syntax and its description.
fn described(argument: &Arg) -> (String, String) {
    let takes = argument.get_action().takes_values();
    let names: Vec<&str> =
        argument.get_value_names().unwrap_or_default().iter().map(|n| &**n).collect();
    let value = match names.is_empty() {
        true => argument.get_id().to_string().to_uppercase(),
        false => names.join(" "),
    };
    let name = match (argument.get_long(), argument.get_short()) {
        (Some(long), Some(short)) => format!("-{short}, --{long}"),
        (Some(long), None) => format!("--{long}"),
        _ => String::new(),
    };
    let name = if takes { format!("{name} {value}").trim().to_owned() } else { name };
    let message = argument.get_long_help().or(argument.get_help());
    let message = message.map(ToString::to_string).unwrap_or_default();
    let values = argument.get_possible_values();
    let values: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
    if !takes || values.is_empty() {
        return (name, message);
    }
    (name, format!("{message} ({})", values.join(", ")))
}

/// Escapes text for roff.
fn roff(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    let lines = text.lines().map(|line| match line.starts_with(['.', '\'']) {
        true => format!("\\&{line}"),
        false => line.to_owned(),
    });
    lines.collect::<Vec<_>>().join("\n")
}
