use ratatui::{Terminal, backend::TestBackend};

use super::*;
use crate::play::interpreter::Backend;

fn new_session() -> (Session, Screen) {
    let session = Session::new(Backend::Simulator(1), "none.html".into());
    (session, Screen::new(false, Depth::Full))
}

fn press(screen: &mut Screen, session: &mut Session, code: KeyCode) {
    assert!(screen.key(KeyEvent::from(code), session).unwrap());
}

fn type_line(screen: &mut Screen, session: &mut Session, line: &str) -> bool {
    line.chars().for_each(|c| press(screen, session, KeyCode::Char(c)));
    screen.key(KeyEvent::from(KeyCode::Enter), session).unwrap()
}

/// Renders the screen at the given size and returns it as text.
fn render(screen: &Screen, (width, height): (u16, u16)) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen.draw(frame)).unwrap();
    let cells = terminal.backend().buffer().content();
    let lines = cells.chunks(usize::from(width));
    lines
        .map(|line| line.iter().map(ratatui::buffer::Cell::symbol).collect::<String>() + "\n")
        .collect()
}

#[test]
fn nodes_logs_files_and_events_are_on_the_screen_while_time_passes() {
    let (mut session, mut screen) = new_session();
    assert!(render(&screen, (100, 30)).contains("create 3 starts a cluster"));
    for line in ["create 3", "elect 1", "set a 1", "bogus", "crash 3"] {
        assert!(type_line(&mut screen, &mut session, line));
    }
    let picture = render(&screen, (100, 30));
    for expected in [
        "★ node 1 leader",
        "• node 2 follower",
        "✗ node 3 down",
        "log 1..",
        "▸┃╎",
        "[1 112K]",
        "> set a 1",
        "a = 1",
        "unknown command",
        "fault",
    ] {
        assert!(picture.contains(expected), "{expected} in\n{picture}");
    }
    let before = session.interpreter.micros();
    screen.advance(FRAME, &mut session);
    assert_eq!(session.interpreter.micros(), before + 5000, "10% of wall-clock time");
    press(&mut screen, &mut session, KeyCode::Char('+'));
    screen.advance(FRAME, &mut session);
    assert_eq!(session.interpreter.micros(), before + 5000 + 12_500);
    press(&mut screen, &mut session, KeyCode::Char(' '));
    screen.advance(FRAME, &mut session);
    assert_eq!(
        session.interpreter.micros(),
        before + 5000 + 12_500,
        "time must not advance while paused"
    );
    assert!(render(&screen, (100, 30)).contains("paused"));
}

#[test]
fn the_screen_fits_any_terminal_size() {
    let (mut session, mut screen) = new_session();
    type_line(&mut screen, &mut session, "create 9");
    for size in [(1, 1), (2, 2), (20, 5), (300, 3), (3, 300), (80, 24), (200, 50)] {
        render(&screen, size);
    }
    let small = render(&screen, (80, 24));
    for expected in ["node 9", "output", "> ▏"] {
        assert!(small.contains(expected), "{expected} in\n{small}");
    }
    let large = render(&screen, (200, 50));
    assert!(large.contains("[1 112K]") && large.contains("events"), "{large}");
}

#[test]
fn history_completion_and_quit_keys_work() {
    let (mut session, mut screen) = new_session();
    type_line(&mut screen, &mut session, "help");
    press(&mut screen, &mut session, KeyCode::Up);
    assert_eq!(screen.input, "help");
    press(&mut screen, &mut session, KeyCode::Backspace);
    assert_eq!(screen.input, "hel");
    press(&mut screen, &mut session, KeyCode::Esc);
    assert_eq!(screen.input, "");
    "dis".chars().for_each(|c| press(&mut screen, &mut session, KeyCode::Char(c)));
    press(&mut screen, &mut session, KeyCode::Tab);
    assert_eq!(screen.input, "disconnect ");
    press(&mut screen, &mut session, KeyCode::Esc);
    "re".chars().for_each(|c| press(&mut screen, &mut session, KeyCode::Char(c)));
    press(&mut screen, &mut session, KeyCode::Tab);
    assert!(screen.output.back().unwrap().contains("reconnect restart"), "{:?}", screen.output);
    press(&mut screen, &mut session, KeyCode::Esc);
    assert!(!type_line(&mut screen, &mut session, "stop"));
    let leave = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    assert!(!screen.key(leave, &mut session).unwrap());
}
