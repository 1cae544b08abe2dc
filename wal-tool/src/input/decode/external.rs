//! Runs the program of `--decoder`. It gets a line of hex for each payload, and answers with a line.
//!
//! Threads serve both pipes, so that a program that does not read or flush causes an error and no
//! deadlock.
//!
//! INVARIANT: payloads reach the program only on its standard input. Arguments and the environment
//! are visible to other processes.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender},
    thread,
    time::Duration,
};

use hardlog::internal::printable;

use crate::base::exit::Failure;

/// How long the program may take for one payload, or to end.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The rest of a longer answer is discarded.
const LINE_LEN_MAX: u64 = 16 << 20;

/// A running decoder. Dropping it ends the process.
pub(super) struct Program {
    path: PathBuf,
    child: Child,
    /// `None` once the input is closed.
    requests: Option<Sender<String>>,
    answers: Receiver<Answer>,
    timeout: Duration,
}

/// A line that the program has printed.
struct Answer {
    line: Vec<u8>,
    /// Whether more output had arrived when the line was read.
    has_surplus: bool,
}

impl Program {
    pub(super) fn start(path: &Path) -> Result<Self, Failure> {
        Self::spawn(path).map_err(|e| {
            Failure::Io(format!(
                "cannot start the decoder {}: {e}; name an executable file without arguments, \
                 such as ./decode",
                path.display()
            ))
        })
    }

    fn spawn(path: &Path) -> io::Result<Self> {
        let mut child = Command::new(path).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut input = child.stdin.take().expect("the input is a pipe");
        let output = child.stdout.take().expect("the output is a pipe");
        let (requests, to_write) = mpsc::channel::<String>();
        let (read, answers) = mpsc::sync_channel(0);
        let requests = Some(requests);
        let program = Self { path: path.to_owned(), child, requests, answers, timeout: TIMEOUT };
        // An error in either thread shows as a missing answer.
        let write = move || to_write.iter().try_for_each(|line| input.write_all(line.as_bytes()));
        thread::Builder::new().spawn(write)?;
        thread::Builder::new().spawn(move || read_lines(output, &read))?;
        Ok(program)
    }

    pub(super) fn decode(&mut self, payload: &[u8]) -> Result<String, Failure> {
        self.check_in_step()?;
        if let Some(requests) = &self.requests {
            // If the program has closed its input, the missing answer reports that.
            drop(requests.send(hex::encode(payload) + "\n"));
        }
        match self.answers.recv_timeout(self.timeout) {
            Ok(Answer { has_surplus: true, .. }) => Err(self.too_many_lines()),
            Ok(Answer { line, .. }) => {
                Ok(printable(String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n'])))
            }
            Err(RecvTimeoutError::Disconnected) => Err(self.failure("ended without an answer")),
            Err(RecvTimeoutError::Timeout) => {
                Err(self.failure(&format!("gave no answer within {:?}", self.timeout)))
            }
        }
    }

    /// Fails if an answer is waiting although no payload is. It would pass for that of the next one.
    pub(super) fn check_in_step(&self) -> Result<(), Failure> {
        self.answers.try_recv().map_or(Ok(()), |_| Err(self.too_many_lines()))
    }

    /// Closes the program's input, and checks that no answer is left over.
    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.requests = None;
        match self.answers.recv_timeout(self.timeout) {
            Ok(_) => Err(self.too_many_lines()),
            Err(_) => Ok(()),
        }
    }

    fn too_many_lines(&self) -> Failure {
        self.failure("printed too many lines, so they may not match the entries")
    }

    fn failure(&self, what: &str) -> Failure {
        Failure::Io(format!(
            "cannot decode the entries: {} {what}; it must print and flush one line for each line \
             of hex that it reads",
            self.path.display()
        ))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // Nothing more can be done about a process that cannot be ended.
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

fn read_lines(output: ChildStdout, lines: &SyncSender<Answer>) -> io::Result<()> {
    let mut output = BufReader::new(output);
    loop {
        let mut line = Vec::new();
        if output.by_ref().take(LINE_LEN_MAX).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        if !line.ends_with(b"\n") && output.skip_until(b'\n')? > 1 {
            line.extend_from_slice("…".as_bytes());
        }
        if lines.send(Answer { line, has_surplus: !output.buffer().is_empty() }).is_err() {
            return Ok(());
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_payload_that_exceeds_the_pipes_causes_no_deadlock() {
        let mut program = Program::start(Path::new("cat")).unwrap();
        assert!(program.decode(&vec![0xab; 200_000]).unwrap() == "ab".repeat(200_000));
        program.finish().unwrap();
    }

    #[test]
    fn a_program_that_holds_back_its_answers_is_reported() {
        let mut program = Program::start(Path::new("sort")).unwrap();
        program.timeout = Duration::from_millis(10);
        let (_, message) = program.decode(b"x").unwrap_err().code_and_message();
        assert!(message.unwrap().contains("gave no answer"));
    }
}
