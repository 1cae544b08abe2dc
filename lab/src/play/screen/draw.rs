//! Draws the full-screen interface at any terminal size.
//!
//! ```text
//!   status: time and speed               one line
//!   nodes: state, log, files             one to three lines each, depending on the height
//!   output          │ events             the remaining lines; only output if narrow
//!   > input
//! ```
//! Drawing only reads the [`Screen`] state. It does not query or change the cluster.
//!
//! INVARIANT: anything that a colour indicates also appears as text or a symbol; see `paint`.

use hardlog_raft::trace::Role;
use ratatui::{
    Frame,
    layout::{Constraint, Layout, Rect},
    style::{Color, Modifier, Style},
    text::{Line, Span},
    widgets::{Block, Paragraph},
};

use super::Screen;
use crate::{
    paint::{self, Rgb},
    play::{show, world::View},
    row::Place,
};

/// The minimum terminal width for showing the events pane next to the output pane.
const EVENTS_PANE_WIDTH_MIN: u16 = 64;
/// The number of lines reserved for the output pane.
const OUTPUT_LINES: u16 = 5;
/// The maximum number of characters of a recovery report to show.
const DETAIL_MAX: usize = 60;

impl Screen {
    /// Draws one frame.
    pub(in crate::play) fn draw(&self, frame: &mut Frame<'_>) {
        let area = frame.area();
        let count = u16::try_from(self.views.len()).unwrap_or(u16::MAX).max(1);
        let room = area.height.saturating_sub(1 + 2 + OUTPUT_LINES + 3);
        let lines_per_node = (room / count).clamp(1, 3);
        let [status, nodes, below, input] = Layout::vertical([
            Constraint::Length(1),
            Constraint::Length(count.saturating_mul(lines_per_node).saturating_add(2)),
            Constraint::Min(0),
            Constraint::Length(3),
        ])
        .areas(area);
        frame.render_widget(Paragraph::new(self.status_line()), status);
        self.draw_nodes(frame, nodes, lines_per_node);
        if below.width >= EVENTS_PANE_WIDTH_MIN {
            let halves = [Constraint::Percentage(50), Constraint::Percentage(50)];
            let [left, right] = Layout::horizontal(halves).areas(below);
            self.draw_output(frame, left);
            self.draw_events(frame, right);
        } else {
            self.draw_output(frame, below);
        }
        self.draw_input(frame, input);
    }

    fn status_line(&self) -> Line<'static> {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let dim = Style::new().add_modifier(Modifier::DIM);
        let mode = match (self.real_processes, self.time_advances) {
            (true, _) => "processes on this machine".to_owned(),
            (false, true) => format!("simulator, time at {} %", self.speed_percent()),
            (false, false) => "simulator, paused".to_owned(),
        };
        Line::from(vec![
            Span::styled(" raft-lab ", bold.add_modifier(Modifier::REVERSED)),
            Span::styled(format!(" {:.3} s ", show::seconds(self.micros)), bold),
            Span::styled(format!("· {mode}"), dim),
        ])
    }

    fn draw_nodes(&self, frame: &mut Frame<'_>, area: Rect, lines_per_node: u16) {
        let width = usize::from(area.width.saturating_sub(2));
        let mut lines = Vec::new();
        if self.views.is_empty() {
            lines.push(Line::raw(" no cluster yet: `create 3`"));
        }
        for (node, view) in self.views.iter().enumerate() {
            lines.push(self.state(node + 1, view, lines_per_node));
            if lines_per_node > 1 {
                lines.push(self.log(view, width));
            }
            if lines_per_node > 2 {
                lines.push(files(view));
            }
        }
        let title = " nodes · log by term: ▸ applied ┃ committed ╎ durable ";
        draw_pane(frame, area, title.to_owned(), lines);
    }

    /// Formats a node's role, term, index range, commit and applied indexes, and recovery verdict.
    fn state(&self, node: usize, view: &View, lines_per_node: u16) -> Line<'static> {
        let role_style = self.role_style(view.role);
        let mark = match view.role {
            Role::Leader => "★",
            Role::Candidate | Role::PreCandidate => "?",
            Role::Follower => "•",
            Role::Learner => "◦",
            Role::Down => "✗",
        };
        let mut spans = vec![Span::styled(
            format!(" {mark} node {node} {:<13}", view.role.name()),
            role_style.add_modifier(Modifier::BOLD),
        )];
        if view.role != Role::Down {
            let term = self.foreground(paint::of_term(view.term)).add_modifier(Modifier::BOLD);
            spans.push(Span::styled(format!("term {:<4}", view.term), term));
            let log = show::index_range(view);
            let (commit, applied) = (view.commit, view.applied);
            spans.push(Span::raw(format!("log {log:<9} commit {commit:<5} applied {applied:<5}")));
        }
        if lines_per_node < 3 {
            spans.push(Span::raw(format!("{} files  ", view.files.len())));
        }
        let has_fault = !view.faults.is_empty() || view.role == Role::Down;
        let style = if has_fault { self.foreground(paint::ALARM) } else { Style::new() };
        spans.push(Span::styled(show::details(view, DETAIL_MAX), style));
        Line::from(spans)
    }

    /// Formats a node's last entries, with marks at the applied, commit and durable indexes. Omits
    /// the oldest entries if the line is too narrow.
    fn log(&self, view: &View, width: usize) -> Line<'static> {
        let mut cells: Vec<(String, Style)> = Vec::new();
        for (index, term) in &view.entries {
            let style = match self.colour(paint::of_term(*term)) {
                Some(colour) => Style::new().fg(Color::Black).bg(colour),
                None => Style::new().add_modifier(Modifier::REVERSED),
            };
            let emphasis = if *index <= view.commit { Modifier::BOLD } else { Modifier::DIM };
            cells.push((format!(" {index} "), style.add_modifier(emphasis)));
            let markers =
                [(Some(view.applied), "▸"), (Some(view.commit), "┃"), (view.durable, "╎")];
            for (at, marker) in markers {
                if at == Some(*index) && view.role != Role::Down {
                    cells.push((marker.to_owned(), Style::new().add_modifier(Modifier::BOLD)));
                }
            }
        }
        let all = cells.len();
        let mut room = width.saturating_sub(6);
        let fit = cells.iter().rev().take_while(|(text, _)| {
            let len = text.chars().count();
            let fits = len <= room;
            room = room.saturating_sub(len);
            fits
        });
        let from = all - fit.count();
        let older = from > 0 || view.entries.first().is_some_and(|(index, _)| *index > 1);
        let prefix = if older { "   … " } else { "     " };
        let mut spans = vec![Span::raw(prefix)];
        spans.extend(cells.into_iter().skip(from).map(|(text, style)| Span::styled(text, style)));
        if all == 0 && view.role != Role::Down {
            spans.push(Span::styled("no entries", Style::new().add_modifier(Modifier::DIM)));
        }
        Line::from(spans)
    }

    fn draw_output(&self, frame: &mut Frame<'_>, area: Rect) {
        let lines = last_lines(self.output.len(), area, |at| {
            let text = self.output.get(at).map(String::as_str).unwrap_or_default();
            let style = match text.chars().next() {
                Some('>') => Style::new().add_modifier(Modifier::BOLD),
                Some('✗') => self.foreground(paint::ALARM),
                _ if text.starts_with("error") => self.foreground(paint::ALARM),
                _ => Style::new(),
            };
            Line::styled(text.to_owned(), style)
        });
        draw_pane(frame, area, " output ".to_owned(), lines);
    }

    fn draw_events(&self, frame: &mut Frame<'_>, area: Rect) {
        let lines = last_lines(self.events.len(), area, |at| {
            let Some(event) = self.events.get(at) else { return Line::default() };
            let who = match event.place {
                Place::Node(node) => format!("{node}"),
                // The event belongs to no node.
                Place::World | Place::Wide => "·".to_owned(),
            };
            let style = if event.alarm { self.foreground(paint::ALARM) } else { Style::new() };
            let time = Style::new().add_modifier(Modifier::DIM);
            Line::from(vec![
                Span::styled(format!("{} ", event.clock), time),
                Span::styled(format!("{who} "), Style::new().add_modifier(Modifier::BOLD)),
                Span::styled(event.text.clone(), style),
            ])
        });
        draw_pane(frame, area, " events ".to_owned(), lines);
    }

    fn draw_input(&self, frame: &mut Frame<'_>, area: Rect) {
        let keys = if self.real_processes {
            " Tab: complete · ↑ ↓: history · Ctrl-C: quit "
        } else {
            " space: pause · + −: speed · Tab: complete · ↑ ↓: history · Ctrl-C: quit "
        };
        // If the input is too long, show its end, where the cursor is.
        let room = usize::from(area.width).saturating_sub(6);
        let skip = self.input.chars().count().saturating_sub(room);
        let input: String = self.input.chars().skip(skip).collect();
        draw_pane(frame, area, keys.to_owned(), vec![Line::raw(format!("> {input}▏"))]);
    }

    fn colour(&self, (red, green, blue): Rgb) -> Option<Color> {
        Some(match self.depth {
            paint::Depth::None => return None,
            paint::Depth::Palette => Color::Indexed(paint::nearest((red, green, blue))),
            paint::Depth::Full => Color::Rgb(red, green, blue),
        })
    }

    fn foreground(&self, rgb: Rgb) -> Style {
        self.colour(rgb).map_or(Style::new(), |colour| Style::new().fg(colour))
    }

    fn role_style(&self, role: Role) -> Style {
        match crate::row::Role::named(role.name()).and_then(paint::of_role) {
            Some(rgb) => self.foreground(rgb),
            None => Style::new(),
        }
    }
}

/// Formats a node's segment files. The last one is the active segment.
fn files(view: &View) -> Line<'static> {
    let mut spans = vec![Span::raw("     ")];
    for (at, (file, len)) in view.files.iter().enumerate() {
        let size = len.map_or(String::new(), |len| format!(" {}K", len >> 10));
        let active = at + 1 == view.files.len() && view.role != Role::Down;
        let emphasis = if active { Modifier::BOLD } else { Modifier::DIM };
        spans.push(Span::styled(format!("[{file}{size}] "), Style::new().add_modifier(emphasis)));
    }
    if view.files.is_empty() {
        spans.push(Span::styled("no files", Style::new().add_modifier(Modifier::DIM)));
    }
    Line::from(spans)
}

/// Returns the last of `count` lines that fit inside a bordered `area`.
fn last_lines(
    count: usize,
    area: Rect,
    line: impl Fn(usize) -> Line<'static>,
) -> Vec<Line<'static>> {
    let room = usize::from(area.height.saturating_sub(2));
    (count.saturating_sub(room)..count).map(line).collect()
}

fn draw_pane(frame: &mut Frame<'_>, area: Rect, title: String, lines: Vec<Line<'_>>) {
    frame.render_widget(Paragraph::new(lines).block(Block::bordered().title(title)), area);
}
