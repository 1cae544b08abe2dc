//! Checks the layering of the engine, hardlog-raft and wal-tool. Each top-level module is a layer,
//! and may use only itself and lower layers. Neither there nor in hardlog-kv or the adapters may
//! siblings import each other.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, assert_none, sources};

const ENGINE: &str = "storage/src/";
const RAFT: &str = "raft/src/";
const TOOL: &str = "wal-tool/src/";
const KV: &str = "kv/src/";
const ADAPTERS: [&str; 5] = [
    "adapters/core/src/",
    "adapters/import/src/",
    "adapters/openraft/src/",
    "adapters/raft-engine/src/",
    "adapters/raft-rs/src/",
];

/// All layers, lowest first.
const LAYERS: [&str; 31] = [
    "rng",
    "cpu",
    "fs",
    "entry",
    "hard_state",
    "error",
    "envelope",
    "options",
    "layout",
    "metrics",
    "failures",
    "directory",
    "batch",
    "clients",
    "segment",
    "space",
    "stream",
    "group",
    "snapshot",
    "assess",
    "read",
    "core",
    "maintenance",
    "write",
    "open",
    "log",
    "inspect",
    "backup",
    "repair",
    "fuzzing",
    "internal",
];
/// These two layers are independent: neither may use the other.
const INDEPENDENT: [&str; 2] = ["stream", "group"];

/// The layers of hardlog-raft, lowest first.
const RAFT_LAYERS: &[&str] = &[
    "config",
    "json_ids",
    "log_view",
    "member",
    "message",
    "restriction",
    "role",
    "state_machine",
    "codec",
    "durable",
    "incoming_snapshot",
    "metrics",
    "outgoing_snapshots",
    "view",
    "membership",
    "payload",
    "ready",
    "trace",
    "core",
    "call",
    "error",
    "origin",
    "safeguards",
    "apply_queue",
    "identity",
    "rollback",
    "resume",
    "repair",
    "boot",
    "tasks",
    "rescue",
    "transport",
    "inbox",
    "status",
    "space_watch",
    "snapshot_transfer",
    "driver",
    "applier",
    "node",
    "sessions",
    "sim",
    "internal",
];

/// The layers of wal-tool, lowest first.
const TOOL_LAYERS: &[&str] = &["base", "input", "report", "formats", "plan", "commands", "cli"];

#[test]
fn modules_use_only_lower_layers() {
    let all = sources();
    for (root, layers) in [(ENGINE, &LAYERS[..]), (RAFT, RAFT_LAYERS), (TOOL, TOOL_LAYERS)] {
        let found = Imports::of(&all, root).upward(layers);
        let violation = |(file, layer)| format!("{root}{file}: may not use the layer `{layer}`");
        assert_none(found.into_iter().map(violation).collect());
    }
}

#[test]
fn sibling_modules_have_no_import_cycles() {
    let all = sources();
    for root in [ENGINE, RAFT, TOOL, KV].into_iter().chain(ADAPTERS) {
        let imports = Imports::of(&all, root);
        assert!(!imports.files.is_empty(), "{root} has no modules");
        let violation = |file| format!("{root}{file}: is in an import cycle");
        assert_none(imports.cycles().into_iter().map(violation).collect());
    }
}

#[test]
fn the_commands_of_wal_tool_share_code_only_through_lower_layers() {
    fn command(module: &str) -> Option<&str> {
        module.strip_prefix("commands::").map(layer)
    }
    let imports = Imports::of(&sources(), TOOL);
    let pairs = imports.named.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
    let pairs = pairs.filter_map(|(from, to)| command(from).zip(command(to)));
    // These two print the output of other commands.
    let is_allowed = |pair| matches!(pair, ("bundle", _) | ("snapshot", "ls"));
    let forbidden = pairs.filter(|&(from, to)| from != to && !is_allowed((from, to)));
    assert_none(forbidden.map(|(from, to)| format!("{from}: may not use `{to}`")).collect());
}

/// The modules of `write/`, lowest first. Only the last two may see `Wal`, and with it every job.
const WRITE_MODULES: [&str; 9] = [
    "encode",
    "batch",
    "rotation",
    "preallocate",
    "admission",
    "reclaim",
    "requests",
    "append",
    "worker",
];

#[test]
fn each_job_of_the_write_path_uses_only_the_core_and_earlier_jobs() {
    let place = |module: &str| {
        let name =
            if module == "write" { "append" } else { layer(module.strip_prefix("write::")?) };
        let at = WRITE_MODULES.iter().position(|known| *known == name);
        Some(at.unwrap_or_else(|| panic!("`{name}` is missing from WRITE_MODULES")))
    };
    let imports = Imports::of(&sources(), ENGINE);
    let pairs = imports.named.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
    let upward = pairs.filter(|(from, to)| place(from).is_some() && place(to) > place(from));
    assert_none(upward.map(|(from, to)| format!("{from}: may not use `{to}`")).collect());
}

#[test]
fn the_methods_of_wal_and_the_changes_of_the_disk_state_stay_in_their_files() {
    let all = sources();
    let files_with = |text| {
        let found = all.iter().filter(|file| !file.is_test() && file.text.contains(text));
        found.filter_map(|file| file.path.strip_prefix(ENGINE)).collect::<BTreeSet<_>>()
    };
    assert_eq!(files_with("impl Wal {"), ["write/append.rs", "write/mod.rs"].into());
    assert_eq!(files_with(".disk = "), ["core/reserve/transitions.rs"].into());
    assert_eq!(files_with("stream.append("), ["core/append.rs"].into());
}

/// The import graph of a crate's modules.
struct Imports {
    /// The file of each module.
    files: BTreeMap<String, String>,
    named: BTreeMap<String, BTreeSet<String>>,
}

impl Imports {
    /// `root` is the crate's source directory.
    fn of(all: &[Source], root: &str) -> Self {
        let modules =
            || all.iter().filter(|file| !file.is_test()).filter_map(|file| module(file, root));
        let files = modules().map(|(path, file)| (path, file.path[root.len()..].into()));
        let files: BTreeMap<String, String> = files.collect();
        let find = |name| all.iter().find(|file| file.path == format!("{root}{name}.rs"));
        let roots: Vec<&Source> = ["lib", "main"].into_iter().filter_map(find).collect();
        let exports: Vec<String> = roots.iter().flat_map(|lib| paths(lib, "pub use ")).collect();
        let named = modules().map(|(path, file)| {
            // In a top-level file, only an inline module uses `super`.
            let parent = path.rsplit_once("::").map_or(&*path, |(parent, _)| parent);
            let relative =
                paths(file, "super::").into_iter().map(|name| format!("{parent}::{name}"));
            let named = paths(file, "crate::").into_iter().chain(relative).filter_map(|name| {
                // Resolve re-exports: `crate::Entry` is `crate::entry::Entry`.
                let export = exports.iter().find(|export| {
                    let (_, last) = export.rsplit_once("::").unwrap_or_default();
                    name.split("::").next() == Some(last)
                });
                let module = export.unwrap_or(&name).trim_start_matches("self::");
                let mut module = module.trim_start_matches("crate::");
                let is_defined = |lib: &Source| {
                    let defines = |kind| lib.text.contains(&format!("{kind} {}", layer(module)));
                    ["const", "enum", "fn", "mod", "struct", "type"].into_iter().any(defines)
                };
                if !files.contains_key(layer(module))
                    && (export.is_some() || roots.iter().copied().any(is_defined))
                {
                    // It is an item of another crate, or of the parent of all modules.
                    return None;
                }
                while !files.contains_key(module) {
                    module = module.rsplit_once("::").unwrap_or_default().0;
                    assert!(!module.is_empty(), "{}: cannot resolve crate::{name}", file.path);
                }
                Some(module.to_owned())
            });
            let named = named.collect();
            (path, named)
        });
        Self { named: named.collect(), files }
    }

    /// Returns each file that uses a layer that it may not use, with that layer.
    fn upward(&self, layers: &[&str]) -> BTreeSet<(String, String)> {
        let place = |layer: &str| {
            let at = layers.iter().position(|known| *known == layer);
            at.unwrap_or_else(|| panic!("`{layer}` is missing from the list of layers"))
        };
        let pairs = self.named.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
        let upward = pairs.filter(|(from, to)| {
            let (from, to) = (layer(from), layer(to));
            let independent =
                from != to && INDEPENDENT.contains(&from) && INDEPENDENT.contains(&to);
            place(to) > place(from) || independent
        });
        upward.map(|(from, to)| (self.files[from].clone(), layer(to).to_owned())).collect()
    }

    /// Returns the files in import cycles, ignoring parent and child imports.
    fn cycles(&self) -> BTreeSet<String> {
        let within = |inner: &str, outer: &str| {
            let rest = inner.strip_prefix(outer);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
        };
        let next = |from: &String| {
            let named = self.named.get(from).into_iter().flatten();
            let is_related = |to: &str| within(to, from) || within(from, to);
            let next = named.filter(|to| !is_related(to));
            next.cloned().collect::<Vec<_>>()
        };
        let in_cycle = |start: &&String| {
            let (mut seen, mut due) = (BTreeSet::new(), next(start));
            while let Some(at) = due.pop() {
                if seen.insert(at.clone()) {
                    due.extend(next(&at));
                }
            }
            seen.contains(*start)
        };
        self.named.keys().filter(in_cycle).map(|module| self.files[module].clone()).collect()
    }
}

/// Returns a file's module path, or `None` for the crate root and the format examples.
fn module<'a>(file: &'a Source, root: &str) -> Option<(String, &'a Source)> {
    let path = file.path.strip_prefix(root)?.strip_suffix(".rs")?;
    let path = path.strip_suffix("/mod").unwrap_or(path);
    let is_part = !["lib", "main", "format_examples"].contains(&path);
    is_part.then(|| (path.replace('/', "::"), file))
}

fn layer(module: &str) -> &str {
    module.split("::").next().unwrap_or_default()
}

/// Returns each path that follows `start`. `a::{b, c::d}` expands to `a::b` and `a::c::d`.
fn paths(file: &Source, start: &str) -> Vec<String> {
    let code = file.code().into_iter().map(|(_, line)| line);
    // A visibility imports nothing.
    let code = code.collect::<Vec<_>>().join("\n").replace("pub(in crate::", "pub(in ");
    let mut found = Vec::new();
    for tree in code.split(start).skip(1) {
        let (mut path, mut braces) = (String::new(), Vec::new());
        for next in tree.chars() {
            match next {
                '{' => braces.push(path.clone()),
                '}' | ',' if !braces.is_empty() => {
                    found.push(std::mem::take(&mut path));
                    if next == '}' {
                        braces.pop();
                    } else {
                        path = braces.last().cloned().unwrap_or_default();
                    }
                }
                ':' | '_' => path.push(next),
                _ if next.is_alphanumeric() => path.push(next),
                _ if braces.is_empty() => break,
                _ => {}
            }
        }
        found.push(path);
    }
    // A path that ends with a colon is the prefix of a list with a trailing comma.
    found.retain(|path| !path.is_empty() && !path.ends_with(':'));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uses(files: &[(&str, &str)]) -> Imports {
        let file = |(path, text): &(&str, &str)| Source {
            path: format!("storage/src/{path}"),
            text: (*text).to_owned(),
        };
        Imports::of(&files.iter().map(file).collect::<Vec<_>>(), ENGINE)
    }

    #[test]
    fn an_upward_import_is_noticed_in_any_form() {
        let found = |text| {
            let root = ("lib.rs", "pub use log::{Durable, Log};\npub use batch::Batch;");
            let others = [root, ("log/mod.rs", ""), ("batch/mod.rs", ""), ("group/mod.rs", "")];
            let all = [&others[..], &[("stream/mod.rs", text)]].concat();
            let upward = uses(&all).upward(&LAYERS).into_iter();
            upward.map(|(file, layer)| format!("{file} {layer}")).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(found("use crate::log::Ticket;"), "stream/mod.rs log");
        assert_eq!(
            found("use crate::{\n    batch::{Op, seal},\n    log::{A, b::C},\n};"),
            "stream/mod.rs log"
        );
        assert_eq!(found("fn f() -> crate::Log {"), "stream/mod.rs log");
        assert_eq!(found("use crate::{batch::Op, group};"), "stream/mod.rs group");
        assert_eq!(found("use crate::{Batch, batch::Op as Other};\n/// [`crate::Log`]"), "");
    }

    #[test]
    fn a_sibling_cycle_is_noticed_but_one_through_a_parent_is_not() {
        let a = ("write/a.rs", "use crate::write::b::B;");
        let b = |text| ("write/b.rs", text);
        let parent = ("write/mod.rs", "use crate::write::a::A;");
        assert_eq!(uses(&[parent, a, b("use crate::write::{Wal, a::A};")]).cycles().len(), 2);
        assert_eq!(uses(&[parent, a, b("use crate::write::Wal;")]).cycles().len(), 0);
        let lib = ("lib.rs", "pub use a::A;\npub use other_crate::C;");
        let top_level = [lib, ("a.rs", "use crate::{C, b::B};"), ("b.rs", "use crate::A;")];
        assert_eq!(uses(&top_level).cycles().len(), 2);
    }
}
