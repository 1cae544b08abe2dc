//! `raft-lab play --tui`: a live, full-screen view of the nodes, their logs and their segment
//! files.
//!
//! ```text
//!   keys ─▶ Screen ─▶ game           draw: Screen state ─▶ terminal cells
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

use super::{Table, command, editor, world::View};
use crate::{
    Failure,
    format::Reading,
    lines::Line,
    paint::{Depth, When},
    row::{Place, Row},
};

/// The interval between frames.
const FRAME: Duration = Duration::from_millis(50);
/// The interval between node state refreshes in the simulator, and below it for real processes,
/// which must be queried over the network.
const LOOK: Duration = Duration::from_millis(100);
const REAL_LOOK: Duration = Duration::from_millis(400);
/// The maximum number of output lines retained.
const SAID_MAX: usize = 500;
/// The maximum number of events retained.
const EVENTS_MAX: usize = 200;
/// The maximum number of history entries retained.
const TYPED_MAX: usize = 200;
/// The selectable simulation speeds, in percent of real time.
const SPEEDS: [u64; 7] = [1, 5, 10, 25, 50, 100, 500];
/// Event kinds that are hidden because they are too frequent to read.
const NOISE: [&str; 9] =
    ["send", "recv", "lost", "write", "sync", "apply", "ask-vote", "heartbeat", "timer"];

/// The state of the user interface.
pub(super) struct Screen {
    input: String,
    typed: Vec<String>,
    /// The selected history entry, or `history.len()` if none is selected.
    at: usize,
    said: VecDeque<String>,
    speed: usize,
    runs: bool,
    real: bool,
    views: Vec<View>,
    micros: u64,
    looked: Option<Instant>,
    /// The most recent events.
    events: VecDeque<Happened>,
    reading: Reading,
    depth: Depth,
}

/// An event in the events pane.
struct Happened {
    clock: String,
    place: Place,
    text: String,
    alarm: bool,
}

/// Runs the interface until `stop`, Ctrl-C or Ctrl-D.
pub(super) fn play(table: &mut Table) -> Result<(), Failure> {
    let depth = Depth::of(When::Auto, io::stdout().is_terminal());
    let mut screen = Screen::new(table.game.is_real(), depth);
    // This also installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init()?;
    let ended = (|| {
        let mut before = Instant::now();
        loop {
            screen.pass(before.elapsed(), table);
            before = Instant::now();
            terminal.draw(|frame| screen.draw(frame))?;
            if event::poll(FRAME)?
                && let Event::Key(key) = event::read()?
                && key.kind == KeyEventKind::Press
                && !screen.key(key, table)?
            {
                return Ok(());
            }
        }
    })();
    ratatui::restore();
    ended
}

impl Screen {
    pub(super) fn new(real: bool, depth: Depth) -> Self {
        let said = ["create 3 starts a cluster; help lists the commands".to_owned()];
        Self {
            input: String::new(),
            typed: Vec::new(),
            at: 0,
            said: said.into(),
            speed: 2,
            runs: true,
            real,
            views: Vec::new(),
            micros: 0,
            looked: None,
            events: VecDeque::new(),
            reading: Reading::default(),
            depth,
        }
    }

    /// Advances the simulation for `wall` elapsed time, and refreshes the node state if it is due.
    pub(super) fn pass(&mut self, wall: Duration, table: &mut Table) {
        if self.runs && !self.real && table.game.size() > 0 {
            let wall = u64::try_from(wall.min(10 * FRAME).as_micros()).unwrap_or(0);
            if let Err(why) = table.game.pass(wall * self.percent() / 100) {
                self.runs = false;
                self.say(&why);
            }
        }
        let often = if self.real { REAL_LOOK } else { LOOK };
        if self.looked.is_none_or(|looked| looked.elapsed() >= often) {
            self.look(table);
        }
    }

    fn percent(&self) -> u64 {
        SPEEDS.get(self.speed).copied().unwrap_or(100)
    }

    /// Fetches the current node state and new events.
    pub(super) fn look(&mut self, table: &mut Table) {
        self.views = table.game.views();
        self.micros = table.game.micros();
        for bytes in table.game.news().split(|byte| *byte == b'\n') {
            let line = Line { number: 0, bytes: bytes.to_vec(), len: bytes.len() as u64 };
            if let Ok(Some(row)) = self.reading.row(&line) {
                self.take(row);
            }
        }
        self.looked = Some(Instant::now());
    }

    fn take(&mut self, row: Row) {
        if NOISE.iter().any(|noise| row.is(noise)) {
            return;
        }
        let Row { clock, place, text, alarm, .. } = row;
        self.events.push_back(Happened { clock, place, text, alarm });
        if self.events.len() > EVENTS_MAX {
            self.events.pop_front();
        }
    }

    fn say(&mut self, text: &str) {
        self.said.extend(text.lines().map(|line| crate::row::visible(line).into_owned()));
        let extra = self.said.len().saturating_sub(SAID_MAX);
        self.said.drain(..extra);
    }

    /// Handles a key press. Returns `false` if the program should exit.
    pub(super) fn key(&mut self, key: KeyEvent, table: &mut Table) -> Result<bool, Failure> {
        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c' | 'd') if control => return Ok(false),
            KeyCode::Char('u') if control => self.input.clear(),
            KeyCode::Char(' ') if self.input.is_empty() => self.runs = !self.runs,
            KeyCode::Char('+') if self.input.is_empty() => {
                self.speed = (self.speed + 1).min(SPEEDS.len() - 1);
            }
            KeyCode::Char('-') if self.input.is_empty() => {
                self.speed = self.speed.saturating_sub(1);
            }
            KeyCode::Char(c) if !control && self.input.len() < command::LINE_MAX => {
                self.input.push(c);
            }
            KeyCode::Tab => self.complete(table),
            KeyCode::Backspace => drop(self.input.pop()),
            KeyCode::Esc => self.input.clear(),
            KeyCode::Up => self.look_back(self.at.saturating_sub(1)),
            KeyCode::Down => self.look_back(self.at + 1),
            KeyCode::Enter => return self.enter(table),
            _ => {}
        }
        Ok(true)
    }

    fn look_back(&mut self, at: usize) {
        self.at = at.min(self.typed.len());
        self.input = self.typed.get(self.at).cloned().unwrap_or_default();
    }

    /// Extends the input to the common prefix of all completions, or lists them if there is nothing
    /// to add.
    fn complete(&mut self, table: &Table) {
        let (start, words) = editor::complete(&self.input, &editor::nodes(table));
        let Some(first) = words.first() else { return };
        let same = |word: &String| {
            let pairs = word.chars().zip(first.chars());
            pairs.take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum::<usize>()
        };
        let common = words.iter().map(same).min().unwrap_or(0);
        let known = self.input.len().saturating_sub(start);
        if common > known {
            self.input.truncate(start);
            self.input.push_str(first.get(..common).unwrap_or_default());
        } else {
            let list: Vec<&str> = words.iter().map(|word| word.trim()).collect();
            self.say(&list.join(" "));
        }
    }

    fn enter(&mut self, table: &mut Table) -> Result<bool, Failure> {
        let line = std::mem::take(&mut self.input);
        if line.trim().is_empty() {
            return Ok(true);
        }
        self.say(&format!("> {line}"));
        let mut said = Vec::new();
        let goes_on = table.line(Ok(&line), &mut said)?;
        let said = String::from_utf8_lossy(&said).into_owned();
        // Drop the node table, which the nodes pane already shows. Its lines start with four
        // spaces. The only other such lines come from `log` and `help`, and must be kept.
        let wanted = ["log", "help"].contains(&line.trim());
        let words = said.lines().filter(|line| wanted || !line.starts_with("    "));
        let words: Vec<&str> = words.collect();
        self.say(&words.join("\n"));
        if self.typed.last() != Some(&line) {
            self.typed.push(line);
        }
        let extra = self.typed.len().saturating_sub(TYPED_MAX);
        self.typed.drain(..extra);
        self.at = self.typed.len();
        self.look(table);
        Ok(goes_on)
    }
}

#[cfg(test)]
mod tests;
