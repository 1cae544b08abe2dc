//! Runs the model's histories on the engine, checks their crash states, and compares the two.

use std::{
    collections::BTreeMap,
    io::Write,
    process::{Command, Stdio},
};

use hardlog::fs::{
    SyncPoint,
    sim::{Model, Rng},
};
use hardlog_tests::replay::{AFTER_POISON, Check, LETTERS, StepResult, World, explore, recover};

/// Histories that found bugs in the model or in the format's rules.
const REGRESSIONS: [&str; 27] = [
    "ek", "esk", "esefk", "esrv", "wes", "eswv", "ebgs", "abs", "ves", "avs", "vvs", "gigs", "eik",
    "esiiek", "ersT", "ereT", "eGk", "ebus", "esipses", "eele", "zzs", "esfek", "eMsrMGk",
    "eseWsk", "eesTRekx", "eseFk", "bseqvG",
];

/// All histories of up to `depth` letters.
fn all(depth: usize, letters: &str) -> Vec<String> {
    let mut longest = vec![String::new()];
    let mut histories = longest.clone();
    for _ in 0..depth {
        longest = longest
            .iter()
            .flat_map(|start| letters.chars().map(move |letter| format!("{start}{letter}")))
            .collect();
        histories.extend(longest.iter().cloned());
    }
    histories
}

fn random(count: usize, len: usize, seed: u64) -> Vec<String> {
    let letters: Vec<char> = LETTERS.chars().collect();
    let mut rng = Rng::new(seed);
    let mut one = || (0..len).map(|_| letters[rng.below(letters.len())]).collect();
    (0..count).map(|_| one()).collect()
}

/// Checks all histories on two threads, and requires at least `states_min` checked states.
fn hold(histories: &[String], check: Check, states_min: u64) {
    let half = histories.len() / 2;
    let run =
        |part: &[String]| part.iter().map(|history| count_checked(history, check)).sum::<u64>();
    let states = std::thread::scope(|scope| {
        let (one, two) = histories.split_at(half);
        let other = scope.spawn(move || run(one));
        run(two) + other.join().unwrap()
    });
    println!("{} histories, {states} states", histories.len());
    assert!(states >= states_min, "only {states} states");
}

fn count_checked(history: &str, check: Check) -> u64 {
    let stats = explore(history, check);
    if let Some(found) = stats.found {
        panic!(
            "history {history}, {check:?}\n  violation: {}\n  state: {}",
            found.broken, found.state
        );
    }
    stats.states
}

#[test]
fn every_crash_state_of_histories_of_two_operations_holds() {
    hold(&all(2, LETTERS), Check::default(), 5_000);
}

#[test]
fn regression_histories_survive_corruption_and_interrupted_recoveries() {
    let known: Vec<String> = REGRESSIONS.map(str::to_owned).to_vec();
    hold(&known, Check { nested: true, rot: true, every: true, ..Check::default() }, 5_000);
}

#[test]
fn long_histories_recover_correctly_at_every_step() {
    let seed = 7;
    hold(&random(300, 9, seed), Check { every: true, seed, ..Check::default() }, 10_000);
}

#[test]
fn long_histories_recover_correctly_on_a_journaling_file_system() {
    let (seed, model) = (8, Model::Journal);
    hold(&random(100, 9, seed), Check { every: true, seed, model, ..Check::default() }, 3_000);
}

/// Negative controls: with any one sync omitted, a short history must lose data. The same history
/// must pass with the sync.
#[test]
fn omitting_any_sync_loses_data() {
    // `LostName` matters only when segments are recycled, which `crash` covers.
    for point in SyncPoint::ALL.into_iter().filter(|point| *point != SyncPoint::LostName) {
        let history = match point {
            SyncPoint::Batches => "es",
            SyncPoint::Seal => "er",
            SyncPoint::Successor | SyncPoint::SuccessorName => "re",
            SyncPoint::FoundNames => "eGk",
            SyncPoint::Snapshot | SyncPoint::SnapshotName => "eesT",
            SyncPoint::Trim | SyncPoint::TrimMarker | SyncPoint::LostName => "eereT",
        };
        // Without the marker's sync, a trim is lost only if its batch is corrupted.
        let rot = point == SyncPoint::TrimMarker;
        let check = Check { every: true, rot, ..Check::default() };
        let stats = explore(history, Check { omitted: Some(point), ..check });
        let found = stats.found.unwrap_or_else(|| panic!("{point:?}: {} states", stats.states));
        println!("{point:?}, {history}, {} states: {}", stats.states, found.broken);
        assert!(count_checked(history, check) > 0);
    }
}

/// After each operation, the engine and the model must recover the same verdict row, index range,
/// terms, commit index, snapshot mark, hard state, slots and `maybe_lost`.
///
/// They are compared after SIGKILL and after a power cut that loses all unsynced data. Partial
/// losses are not compared, because the two layouts have different sector boundaries; the oracle
/// checks those states and the payloads. `x` is excluded because its outcome is random. Either side
/// skips `W` if its segment is nearly full, which depends on the layout.
#[test]
fn the_engine_and_the_model_agree_on_what_a_kill_and_a_full_loss_leave() {
    let letters: String = LETTERS.chars().filter(|letter| *letter != 'x').collect();
    let mut histories = all(2, &letters);
    histories.extend(random(200, 8, 3).into_iter().filter(|h| !h.contains('x')));
    histories.extend(REGRESSIONS.iter().map(|h| (*h).to_owned()).filter(|h| !h.contains('x')));
    let Some(modelled) = emitted(&histories) else { return };
    assert!(modelled.len() > 1_000, "the model emitted only {} outcomes", modelled.len());

    let (mut compared, mut differences) = (0, Vec::new());
    for history in &histories {
        let ours: BTreeMap<String, String> = outcomes(history).into_iter().collect();
        let from = format!("{history} ");
        let from_model =
            modelled.range(from.clone()..).take_while(|(key, _)| key.starts_with(&from));
        let from_model: BTreeMap<&String, &String> = from_model.collect();
        if ours.len() != from_model.len() && !history.contains('W') {
            differences.push(format!(
                "{history}: {} outcomes, and {}",
                ours.len(),
                from_model.len()
            ));
        }
        for (key, ours) in &ours {
            let Some(from_model) = from_model.get(key) else { continue };
            compared += 1;
            if ours != *from_model {
                differences.push(format!("{key}\n    engine {ours}\n    model  {from_model}"));
            }
        }
    }
    let first_few: Vec<&String> = differences.iter().take(20).collect();
    assert!(differences.is_empty(), "{} of {compared} differ: {first_few:#?}", differences.len());
    println!("{compared} outcomes are the same");
    assert!(compared > 1_000, "only {compared} outcomes compared");
}

/// The engine's recovered state after each step, keyed by `history step image`.
fn outcomes(history: &str) -> Vec<(String, String)> {
    let mut world = World::new(1, None);
    world.create().unwrap();
    let mut rows = Vec::new();
    for (i, letter) in history.chars().enumerate() {
        if world.is_poisoned() && !AFTER_POISON.contains(letter) {
            break;
        }
        if world.step(letter).unwrap() == StepResult::Nothing {
            break;
        }
        let kill = recover(&world.fs.kill_image(), None);
        let loss = world.fs.crash_images(Model::Strict, 1, &mut Rng::new(1)).next().unwrap();
        rows.push((format!("{history} {i} kill"), kill.to_string()));
        rows.push((format!("{history} {i} loss"), recover(&loss.fs, None).to_string()));
    }
    rows
}

/// The output of `model.py --emit` for the histories, or `None` if python3 is missing.
fn emitted(histories: &[String]) -> Option<BTreeMap<String, String>> {
    let script = hardlog_tests::repository().join("tests/model/model.py");
    let child = Command::new("python3")
        .arg(script)
        .arg("--emit")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let mut child = match child {
        Ok(child) => child,
        Err(e) => {
            hardlog_tests::skipped("model --emit", &format!("python3 cannot be run: {e}"));
            return None;
        }
    };
    let mut input = child.stdin.take().unwrap();
    let lines = histories.join("\n");
    let writer = std::thread::spawn(move || input.write_all(lines.as_bytes()));
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap().unwrap();
    assert!(output.status.success(), "model.py --emit failed");
    let text = String::from_utf8(output.stdout).unwrap();
    let parsed = text.lines().map(|line| {
        let cut = line.match_indices(' ').nth(2).unwrap().0;
        (line[..cut].to_owned(), line[cut + 1..].to_owned())
    });
    Some(parsed.collect())
}
