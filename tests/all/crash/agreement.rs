//! Runs the same histories on the engine and on the format model, and compares their recoveries.

use std::{
    collections::BTreeMap,
    io::Write,
    process::{Command, Stdio},
    sync::Arc,
};

use hardlog::{
    Log,
    fs::sim::{Model, Rng, SimFs},
    internal::Row,
};
use hardlog_effort::budget;
use hardlog_tests::{
    crash::world::{StepResult, World, options},
    view::{ORDERED_SLOT, PROMISE_SLOT, View},
};

use super::histories::{LETTERS, REGRESSIONS, random_histories, short_histories};

/// The model's segment size.
const SEGMENT_SIZE: u64 = 48 << 10;
/// The only operations that the model applies to a poisoned log.
const AFTER_POISON: &str = "kx";

/// The recovered states of one history, by step and kind of crash, such as `2 kill`.
type Recoveries = BTreeMap<String, String>;

/// After each operation, the engine and the model must recover the same verdict row, index range,
/// terms, commit index, snapshot mark, hard state, slots and `maybe_lost`.
///
/// They are compared after SIGKILL and after a power cut that loses all unsynced data. Partial
/// losses are not compared, because the two layouts have different sector boundaries; the oracle
/// checks those states and the payloads. `x` is excluded because its outcome is random. The model
/// skips `W` if its segment is nearly full.
#[test]
fn the_engine_and_the_model_agree_on_what_a_kill_and_a_full_loss_leave() {
    let mut histories = short_histories(&LETTERS.replace('x', ""));
    histories.extend(random_histories(budget(10, 200), 8, 3));
    histories.extend(REGRESSIONS.map(str::to_owned));
    histories.retain(|history| !history.contains('x'));
    let Some(modelled) = model_recoveries(&histories) else { return };

    let no_steps = Recoveries::new();
    let mut compared = 0;
    let mut differences = Vec::new();
    for history in &histories {
        let engine = engine_recoveries(history);
        let model = modelled.get(history).unwrap_or(&no_steps);
        if engine.len() < model.len() || engine.len() > model.len() && !history.contains('W') {
            differences.push(format!("{history}: {} outcomes, and {}", engine.len(), model.len()));
        }
        for (step, engine) in &engine {
            let Some(model) = model.get(step) else { continue };
            compared += 1;
            if engine != model {
                differences.push(format!("{history} {step}\n  engine {engine}\n  model  {model}"));
            }
        }
    }
    let first_few = differences[..differences.len().min(20)].join("\n");
    assert!(differences.is_empty(), "{} of {compared} differ:\n{first_few}", differences.len());
    println!("{compared} outcomes are the same");
    assert!(compared > budget(150, 1_000), "only {compared} outcomes compared");
}

fn engine_recoveries(history: &str) -> Recoveries {
    let mut world = World::new(1, Model::Strict, Arc::default(), Arc::new(|_| {}));
    world.set_segment_size(SEGMENT_SIZE);
    world.create().unwrap();
    let mut recoveries = Recoveries::new();
    for (step, letter) in history.chars().enumerate() {
        if world.is_halted() && !AFTER_POISON.contains(letter) {
            break;
        }
        match world.run(letter) {
            Ok(StepResult::Done) => {}
            Ok(StepResult::Unused) => break,
            Err(violation) => panic!("{history} {step}: {violation}"),
        }
        // The first crash image is the one that loses everything.
        let loss = world.fs.crash_images(Model::Strict, 1, &mut Rng::new(1)).next().unwrap();
        recoveries.insert(format!("{step} kill"), recover(world.fs.kill_image()));
        recoveries.insert(format!("{step} loss"), recover(loss.fs));
    }
    recoveries
}

/// Opens the log, and describes it as `model.py --emit` does.
fn recover(fs: SimFs) -> String {
    let options = options().segment_size(SEGMENT_SIZE).carry(false);
    let Ok((log, report)) = Log::open_on(Arc::new(fs), options) else {
        return "refused".to_owned();
    };
    let view = View::of(&log).unwrap();
    assert_eq!(view.refused(), 0, "unreadable entries in {}", view.brief());
    if let Some(mark) = view.mark {
        log.snapshots().verify(mark.id).unwrap();
    }
    let prev = view.prev.unwrap_or_default();
    let hard = view.hard_state();
    let terms: Vec<u64> = view.entries.iter().map(|(id, _)| id.term).collect();
    let slots: Vec<u64> = view.slot.iter().map(|_| ORDERED_SLOT).collect();
    let promises: Vec<u64> = view.hard_state.slot.iter().map(|_| PROMISE_SLOT).collect();
    let fields = [
        format!("row={}", report.row.unwrap_or(Row::Zeros) as u8),
        format!("first={} prev={}/{}", view.first, prev.index, prev.term),
        format!("terms={terms:?} commit={}", view.commit),
        format!("mark={}", view.mark.map_or(0, |mark| mark.id.index)),
        format!("hard={}/{}", hard.term, hard.vote.unwrap_or(0)),
        format!("slots={slots:?} vows={promises:?}"),
        format!("lost={}", view.lost.map_or("-".to_owned(), |index| index.to_string())),
    ];
    fields.join(" ")
}

/// Returns the output of `model.py --emit` by history, or `None` if python3 is missing.
fn model_recoveries(histories: &[String]) -> Option<BTreeMap<String, Recoveries>> {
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
            hardlog_effort::report_skipped(&format!("model --emit: python3 cannot be run: {e}"));
            return None;
        }
    };
    let mut input = child.stdin.take().unwrap();
    let lines = histories.join("\n");
    let writer = std::thread::spawn(move || input.write_all(lines.as_bytes()));
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap().unwrap();
    assert!(output.status.success(), "model.py --emit failed");
    let mut modelled = BTreeMap::<String, Recoveries>::new();
    for line in String::from_utf8(output.stdout).unwrap().lines() {
        let [history, step, crash, state] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            panic!("model.py --emit printed an unexpected line: {line}");
        };
        let recoveries = modelled.entry(history.to_owned()).or_default();
        recoveries.insert(format!("{step} {crash}"), state.to_owned());
    }
    Some(modelled)
}
