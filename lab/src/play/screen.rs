//! `raft-lab play --tui`: a live, full-screen view of the nodes, their logs and their segment
//! files.
//!
//! ```text
//!   keys ─▶ Screen ─▶ interpreter    draw: Screen state ─▶ terminal cells
//! ```
//!
//! In the simulator, virtual time advances at an adjustable multiple of wall-clock time and can be
//! paused, so the user can watch the effects of a command. Real processes always run in wall-clock
//! time. Drawing and key handling do not depend on a real terminal, so tests can drive them.

mod draw;

use std::{
    collections::VecDeque,
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

use super::{Session, command, editor, world::View};
use crate::{
    Failure,
    format::Reading,
    lines::Line,
    paint::Depth,
    row::{Place, Row},
    visible,
};

/// The interval between frames.
const FRAME: Duration = Duration::from_millis(50);
/// The interval between node state refreshes in the simulator.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// The same interval for real processes. It is longer, because they are queried over the network.
const REAL_REFRESH_INTERVAL: Duration = Duration::from_millis(400);
/// The maximum number of output lines retained.
const OUTPUT_LINES_MAX: usize = 500;
/// The maximum number of events retained.
const EVENTS_MAX: usize = 200;
/// The maximum number of history entries retained.
const HISTORY_MAX: usize = 200;
/// The selectable simulation speeds, in percent of real time.
const SPEEDS: [u64; 7] = [1, 5, 10, 25, 50, 100, 500];
/// Event kinds that are hidden because they are too frequent to read.
const HIDDEN_KINDS: [&str; 9] =
    ["send", "recv", "lost", "write", "sync", "apply", "ask-vote", "heartbeat", "timer"];

/// The state of the user interface.
pub(super) struct Screen {
    input: String,
    history: Vec<String>,
    /// The selected history entry, or `history.len()` if none is selected.
    history_index: usize,
    output: VecDeque<String>,
    /// The index of the selected speed in `SPEEDS`.
    speed: usize,
    /// Whether virtual time is advancing, as opposed to paused.
    time_advances: bool,
    /// Whether the nodes are real processes.
    real_processes: bool,
    views: Vec<View>,
    micros: u64,
    refreshed_at: Option<Instant>,
    /// The most recent events.
    events: VecDeque<EventRow>,
    reading: Reading,
    depth: Depth,
}

/// An event in the events pane.
struct EventRow {
    clock: String,
    place: Place,
    text: String,
    alarm: bool,
}

/// Runs the interface until `stop`, Ctrl-C or Ctrl-D.
pub(super) fn play(session: &mut Session) -> Result<(), Failure> {
    let depth = Depth::of(clap::ColorChoice::Auto, io::stdout().is_terminal());
    let mut screen = Screen::new(session.interpreter.is_real(), depth);
    // This also installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init()?;
    let ended = (|| {
        let mut before = Instant::now();
        loop {
            screen.advance(before.elapsed(), session);
            before = Instant::now();
            terminal.draw(|frame| screen.draw(frame))?;
            if event::poll(FRAME)?
                && let Event::Key(key) = event::read()?
                && key.kind == KeyEventKind::Press
                && !screen.key(key, session)?
            {
                return Ok(());
            }
        }
    })();
    ratatui::restore();
    ended
}

impl Screen {
    pub(super) fn new(real_processes: bool, depth: Depth) -> Self {
        let output = ["create 3 starts a cluster; help lists the commands".to_owned()];
        Self {
            input: String::new(),
            history: Vec::new(),
            history_index: 0,
            output: output.into(),
            speed: 2,
            time_advances: true,
            real_processes,
            views: Vec::new(),
            micros: 0,
            refreshed_at: None,
            events: VecDeque::new(),
            reading: Reading::default(),
            depth,
        }
    }

    /// Advances the simulation for `wall` elapsed time, and refreshes the node state if it is due.
    pub(super) fn advance(&mut self, wall: Duration, session: &mut Session) {
        if self.time_advances && !self.real_processes && session.interpreter.size() > 0 {
            let wall = u64::try_from(wall.min(10 * FRAME).as_micros()).unwrap_or(0);
            if let Err(why) = session.interpreter.run_for(wall * self.speed_percent() / 100) {
                self.time_advances = false;
                self.print(&why);
            }
        }
        let interval = if self.real_processes { REAL_REFRESH_INTERVAL } else { REFRESH_INTERVAL };
        if self.refreshed_at.is_none_or(|refreshed_at| refreshed_at.elapsed() >= interval) {
            self.refresh(session);
        }
    }

    fn speed_percent(&self) -> u64 {
        SPEEDS.get(self.speed).copied().unwrap_or(100)
    }

    /// Fetches the current node state and new events.
    pub(super) fn refresh(&mut self, session: &mut Session) {
        self.views = session.interpreter.views();
        self.micros = session.interpreter.micros();
        for bytes in session.interpreter.new_events().split(|byte| *byte == b'\n') {
            let line = Line { number: 0, bytes: bytes.to_vec(), len: bytes.len() as u64 };
            if let Ok(Some(row)) = self.reading.row(&line) {
                self.push_event(row);
            }
        }
        self.refreshed_at = Some(Instant::now());
    }

    fn push_event(&mut self, row: Row) {
        if HIDDEN_KINDS.iter().any(|kind| row.is(kind)) {
            return;
        }
        let Row { clock, place, text, alarm, .. } = row;
        self.events.push_back(EventRow { clock, place, text, alarm });
        if self.events.len() > EVENTS_MAX {
            self.events.pop_front();
        }
    }

    fn print(&mut self, text: &str) {
        self.output.extend(text.lines().map(visible));
        let extra = self.output.len().saturating_sub(OUTPUT_LINES_MAX);
        self.output.drain(..extra);
    }

    /// Handles a key press. Returns `false` if the program should exit.
    pub(super) fn key(&mut self, key: KeyEvent, session: &mut Session) -> Result<bool, Failure> {
        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c' | 'd') if control => return Ok(false),
            KeyCode::Char('u') if control => self.input.clear(),
            KeyCode::Char(' ') if self.input.is_empty() => self.time_advances = !self.time_advances,
            KeyCode::Char('+') if self.input.is_empty() => {
                self.speed = (self.speed + 1).min(SPEEDS.len() - 1);
            }
            KeyCode::Char('-') if self.input.is_empty() => {
                self.speed = self.speed.saturating_sub(1);
            }
            KeyCode::Char(c) if !control && self.input.len() < command::LINE_MAX => {
                self.input.push(c);
            }
            KeyCode::Tab => self.complete(session),
            KeyCode::Backspace => drop(self.input.pop()),
            KeyCode::Esc => self.input.clear(),
            KeyCode::Up => self.recall(self.history_index.saturating_sub(1)),
            KeyCode::Down => self.recall(self.history_index + 1),
            KeyCode::Enter => return self.enter(session),
            _ => {}
        }
        Ok(true)
    }

    fn recall(&mut self, at: usize) {
        self.history_index = at.min(self.history.len());
        self.input = self.history.get(self.history_index).cloned().unwrap_or_default();
    }

    /// Extends the input to the common prefix of all completions, or lists them if there is nothing
    /// to add.
    fn complete(&mut self, session: &Session) {
        let (start, completions) = editor::complete(&self.input, &editor::nodes(session));
        let Some(first) = completions.first() else { return };
        let same = |word: &String| {
            let pairs = word.chars().zip(first.chars());
            pairs.take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum::<usize>()
        };
        let common = completions.iter().map(same).min().unwrap_or(0);
        let known = self.input.len().saturating_sub(start);
        if common > known {
            self.input.truncate(start);
            self.input.push_str(first.get(..common).unwrap_or_default());
        } else {
            let list: Vec<&str> = completions.iter().map(|word| word.trim()).collect();
            self.print(&list.join(" "));
        }
    }

    fn enter(&mut self, session: &mut Session) -> Result<bool, Failure> {
        let line = std::mem::take(&mut self.input);
        if line.trim().is_empty() {
            return Ok(true);
        }
        self.print(&format!("> {line}"));
        let mut output = Vec::new();
        let keep_running = session.line(Ok(&line), &mut output)?;
        let output = String::from_utf8_lossy(&output).into_owned();
        // Drop the node table, which the nodes pane already shows. Its lines start with four
        // spaces. The only other such lines come from `log` and `help`, and must be kept.
        let keeps_indented = ["log", "help"].contains(&line.trim());
        let lines = output.lines().filter(|line| keeps_indented || !line.starts_with("    "));
        let lines: Vec<&str> = lines.collect();
        self.print(&lines.join("\n"));
        if self.history.last() != Some(&line) {
            self.history.push(line);
        }
        let extra = self.history.len().saturating_sub(HISTORY_MAX);
        self.history.drain(..extra);
        self.history_index = self.history.len();
        self.refresh(session);
        Ok(keep_running)
    }
}

#[cfg(test)]
mod tests;
