//! The directories in which the two programs are compared. Each has a `log`, a `replica` and a `key`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog::fs::sim::SimFs;
use hardlog_effort::files::copy_dir;

use crate::{directories as logs, fixtures, run, text, values};

pub(super) const DAMAGE_KINDS: [&str; 10] =
    ["bit", "block", "head", "payload", "header", "cut", "missing", "index", "snapshot", "torn"];

/// Creates the directories below `root`.
pub(super) fn create(root: &Path) -> Vec<PathBuf> {
    let mut homes = Vec::new();
    let mut add = |name: &str, replica: &SimFs, write_log: &dyn Fn(&Path)| {
        let home = root.join(name);
        logs::write_to(replica, &home.join("replica"));
        write_log(&home.join("log"));
        fs::write(home.join("key"), fixtures::KEY).expect("write the key");
        homes.push(home);
    };
    let healthy = logs::healthy();
    let groups = logs::many();
    for (name, data) in fixtures::all() {
        add(&name, &healthy, &|log| copy_dir(&data, log));
    }
    // These kinds damage only the default log, which the groups leave empty.
    let in_groups = DAMAGE_KINDS.into_iter().filter(|kind| !["payload", "snapshot"].contains(kind));
    let drills =
        [("healthy", &healthy, DAMAGE_KINDS.to_vec()), ("groups", &groups, in_groups.collect())];
    for (name, disk, kinds) in drills {
        add(name, disk, &|log| write_for_drills(disk, log));
        for kind in kinds {
            add(&format!("{name}-{kind}"), disk, &|log| {
                write_for_drills(disk, log);
                let output = run(log, &format!("corrupt . --kind {kind} --seed 1"));
                assert!(output.status.success(), "{kind}: {output:?}");
                // The file names the process that held the lock.
                fs::remove_file(log.join("LOCK")).expect("remove the file");
            });
        }
    }
    add("groups-damaged", &groups, &|log| logs::write_to(&logs::many_damaged(), log));
    let [leader, _, deposed] = logs::cluster();
    add("deposed", &leader, &|log| logs::write_to(&deposed, log));
    add("cluttered", &healthy, &|log| logs::write_to(&logs::cluttered(), log));
    add("newer", &healthy, &|log| logs::write_to(&logs::newer(), log));
    add("regions", &healthy, &|log| {
        drop(values::write(log));
        // The reserve is large, and would be copied for every command.
        fs::remove_dir_all(log.join("tmp")).expect("remove the directory");
    });
    homes
}

fn write_for_drills(disk: &SimFs, log: &Path) {
    logs::write_to(disk, log);
    fs::write(log.join(".lab"), "").expect("write the file");
}

/// Returns the commands that the manual page has.
pub(super) fn command_names() -> Vec<String> {
    let page = text(&run(Path::new("."), "man").stdout).replace('\\', "");
    let names = page.lines().filter_map(|line| line.strip_prefix(".SS \"wal-tool "));
    names.map(|name| name.trim_end_matches('"').to_owned()).collect()
}
