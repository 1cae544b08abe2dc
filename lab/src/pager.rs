//! Sends output to a pager if standard output is a terminal, and to standard output otherwise.
//!
//! `$PAGER` is split at whitespace and run without a shell. The default is `less`. No pager is used
//! if the variable is empty or `cat`, or if the program cannot be started.

use std::{
    env,
    io::{self, BufWriter, IsTerminal, Write},
    process::{Child, Command, Stdio},
};

/// A buffered output stream, optionally connected to a pager.
pub(crate) struct Output {
    to: Option<BufWriter<Box<dyn Write>>>,
    pager: Option<Child>,
}

impl Output {
    /// Starts the pager if `paged` is set and standard output is a terminal.
    pub(crate) fn open(paged: bool) -> Self {
        let mut pager = if paged && io::stdout().is_terminal() { start() } else { None };
        let to: Box<dyn Write> = match pager.as_mut().and_then(|child| child.stdin.take()) {
            Some(stdin) => Box::new(stdin),
            None => Box::new(io::stdout().lock()),
        };
        Self { to: Some(BufWriter::with_capacity(64 << 10, to)), pager }
    }

    /// Writes one line.
    pub(crate) fn line(&mut self, text: &str) -> io::Result<()> {
        match &mut self.to {
            Some(to) => writeln!(to, "{text}"),
            None => Ok(()),
        }
    }

    /// Flushes buffered output.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.to.as_mut().map_or(Ok(()), Write::flush)
    }

    /// Closes the stream and waits for the pager to exit.
    pub(crate) fn close(mut self) -> io::Result<()> {
        let flushed = self.flush();
        drop(self.to.take());
        if let Some(mut pager) = self.pager.take() {
            pager.wait()?;
        }
        flushed
    }
}

fn start() -> Option<Child> {
    let pager_command = env::var("PAGER").unwrap_or_else(|_| "less".to_owned());
    let mut words = pager_command.split_whitespace();
    let program = words.next().filter(|program| *program != "cat")?;
    let mut command = Command::new(program);
    command.args(words).stdin(Stdio::piped());
    if env::var_os("LESS").is_none() {
        // Pass colours through, do not wrap lines, and exit if the output fits on one screen.
        command.env("LESS", "-RSFX");
    }
    command.spawn().ok()
}
