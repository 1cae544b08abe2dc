//! `schema`: prints the JSON Schema of the machine-readable output.

use crate::{
    base::{
        exit::{self, CommandResult, Failure},
        out::Out,
    },
    report::json::schema,
};

/// Print the JSON Schema of the machine-readable output.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print only the schema of this object, such as `verify`, `finding` or `dump.entry`.
    pub(crate) name: Option<String>,
}

/// Prints the schema as JSON, regardless of `--format`.
pub(crate) fn run(args: &Args, out: &mut Out) -> CommandResult {
    let name = args.name.as_deref().map(find).transpose()?;
    let schema = schema::document(name);
    out.raw(&format!("{schema:#}\n"))?;
    Ok(exit::CLEAN)
}

/// Returns the object that `name` means, which may be given as in a `schema` field.
fn find(name: &str) -> Result<&'static str, Failure> {
    let short = name.strip_prefix("wal-tool.").unwrap_or(name);
    let short = short.strip_suffix("/1").unwrap_or(short);
    let all = schema::names();
    all.iter().copied().find(|known| *known == short).ok_or_else(|| {
        Failure::Usage(format!("unknown object {name}; the objects are {}", all.join(", ")))
    })
}
