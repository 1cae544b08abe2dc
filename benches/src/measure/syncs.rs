//! Raw syncs under the conditions of a growing log and of a cluster on one disk, which bound the
//! results of those workloads.

use std::{
    io,
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use hardlog::fs::{Dir, File, Fs, disk::DiskFs};

use super::Plan;
use crate::{
    raw::RawFile,
    store::Result,
    table::{Figure, Quantity, time},
    trial::Trial,
};

/// The default segment size.
const FILE_LEN: usize = 64 << 20;
/// The bytes that are zero-filled in one step.
const FILL_STEP: usize = 32 << 10;
/// The file is zero-filled this many times as fast as it is written.
const FILL_RATE: usize = 2;
/// How much is zero-filled before the first write.
const FILL_LEAD: usize = 1 << 20;
/// The nodes of a cluster.
const NODES: usize = 3;

const CONTENDERS: [&str; 3] = ["allocated file", "file being zero-filled", "three files at once"];
const QUANTITIES: [Quantity<Trial>; 2] = [
    Quantity::new("p50", |trial| trial.samples.percentile(0.5), time),
    Quantity::new("p99", |trial| trial.samples.percentile(0.99), time),
];

/// Measures the latency of raw synced writes for each of the plan's shapes.
///
/// # Errors
/// Returns any I/O error.
pub fn figures(plan: &Plan) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let raw_dir = plan.scratch()?;
    let mut raw = plan.raw_file(raw_dir.path())?;
    for shape in &plan.shapes {
        let payload = shape.payloads().concat();
        let rounds = plan.schedule().run(1 + CONTENDERS.len(), |contender| {
            let scratch = plan.scratch()?;
            let dir = scratch.path();
            Ok(match contender {
                0 => Trial::run(dir, plan.span(), || raw.commit(&payload)),
                1 => write_new_file(dir, plan.span(), &payload, false),
                2 => write_new_file(dir, plan.span(), &payload, true),
                _ => write_concurrently(dir, plan.span(), &payload),
            }?)
        })?;
        for (contender, name) in (1..).zip(CONTENDERS) {
            let name = format!("{name}, {shape} + sync");
            figures.extend(QUANTITIES.map(|of| of.figure(&name, &rounds, contender)));
        }
        figures.push(Figure::disturbance(&format!("syncs, {shape}"), rounds.disturbance));
    }
    Ok(figures)
}

/// Appends to a newly allocated file. If `fills`, another thread zero-fills ahead of the writes.
/// The trial ends once all zeros are due.
fn write_new_file(dir: &Path, span: Duration, payload: &[u8], fills: bool) -> io::Result<Trial> {
    let file: Arc<dyn File> = DiskFs::new(dir).create(Dir::Root, "raw")?;
    let file = &*file;
    file.allocate(FILE_LEN as u64)?;
    let zeros = vec![0; FILL_STEP];
    let fill = |offset: usize| -> io::Result<()> {
        write_all(file, &zeros, offset)?;
        file.write_back(offset as u64, FILL_STEP as u64);
        Ok(())
    };
    let mut steps = (0..if fills { FILE_LEN } else { 0 }).step_by(FILL_STEP).peekable();
    steps.by_ref().take(FILL_LEAD / FILL_STEP).try_for_each(fill)?;
    file.sync()?;
    thread::scope(|scope| {
        let (due, requests) = mpsc::channel();
        let filler = scope.spawn(move || requests.into_iter().try_for_each(fill));
        let mut end = 0;
        let trial = Trial::run_at_most(
            dir,
            span,
            (FILE_LEN - FILL_LEAD) / FILL_RATE / payload.len(),
            || {
                write_all(file, payload, end)?;
                end += payload.len();
                while let Some(step) = steps.next_if(|step| *step < FILL_LEAD + FILL_RATE * end) {
                    due.send(step).map_err(io::Error::other)?;
                }
                file.sync()
            },
        );
        drop(due);
        filler.join().expect("zero-filling does not panic").and(trial)
    })
}

fn write_all(file: &dyn File, bytes: &[u8], offset: usize) -> io::Result<()> {
    let is_whole = file.write_at(bytes, offset as u64)? == bytes.len();
    if is_whole { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Overwrites one file per node, each on its own thread. Returns the trial of one of them.
fn write_concurrently(dir: &Path, span: Duration, payload: &[u8]) -> io::Result<Trial> {
    let create = |node: usize| RawFile::create(&dir.join(node.to_string()), FILE_LEN as u64);
    let files = (0..NODES).map(create).collect::<io::Result<Vec<_>>>()?;
    thread::scope(|scope| {
        let start =
            |mut file: RawFile| scope.spawn(move || Trial::run(dir, span, || file.commit(payload)));
        let writers: Vec<_> = files.into_iter().map(start).collect();
        let trials = writers.into_iter().map(|it| it.join().expect("a writer does not panic"));
        Ok(trials.collect::<io::Result<Vec<_>>>()?.swap_remove(0))
    })
}
