//! `uring DIR`: measures whether io_uring would help a log that has one sync in flight at a time.
//! Compares a linked write and `fdatasync`, submitted in one system call, with plain `pwrite` and
//! `fdatasync`. Also compares 256-byte reads.
//!
//! The log does not use io_uring. This benchmark shows whether a second I/O backend is worthwhile.

use std::{
    fs::File,
    io::{self, Write},
    os::{fd::AsRawFd, unix::fs::FileExt},
    path::Path,
    process::ExitCode,
};

use compare::store::Result;
use hardlog_benches::{
    data::Rng,
    raw::RawFile,
    stats::{Samples, median, over_rounds},
    table::time,
};
use io_uring::{IoUring, opcode, squeue, types};

/// The number of measured rounds. Results are medians over the rounds.
const ROUNDS: usize = 5;
/// The size of the test file in bytes.
const LEN: u64 = 64 << 20;

fn main() -> ExitCode {
    let dirs: Vec<String> = std::env::args().skip(1).collect();
    let [dir] = dirs.as_slice() else {
        let _ = writeln!(io::stderr(), "usage: uring DIR");
        return ExitCode::from(2);
    };
    match run(Path::new(dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(dir: &Path) -> Result<()> {
    let scratch = tempfile::tempdir_in(dir)?;
    let path = scratch.path().join("file");
    drop(RawFile::create(&path, LEN)?);
    let file = File::options().read(true).write(true).open(&path)?;
    let mut ring = Ring(IoUring::new(8)?);
    let mut out = io::stdout();
    writeln!(out, "| | system calls | io_uring | ÷ |\n|---|---:|---:|---:|")?;
    for len in [128usize, 1 << 10, 4 << 10, 64 << 10, 1 << 20] {
        let bytes = Rng(7).bytes(len);
        let places = (LEN / len as u64).max(1);
        let name = format!("write {len} B, fdatasync");
        let row = time_both(100, |iteration, by_ring| {
            let at = iteration % places * len as u64;
            if by_ring {
                ring.write_and_sync(&file, &bytes, at)
            } else {
                file.write_all_at(&bytes, at)?;
                file.sync_data()
            }
        })?;
        writeln!(out, "| {name} | {row}")?;
    }
    let mut buf = [0; 256];
    let row = time_both(20_000, |iteration, by_ring| {
        let at = Rng(iteration).next_u64() % (LEN / 256) * 256;
        if by_ring { ring.read(&file, &mut buf, at) } else { file.read_exact_at(&mut buf, at) }
    })?;
    writeln!(out, "| read 256 B from the page cache | {row}")?;
    Ok(())
}

/// Alternates between plain system calls and io_uring. Returns table cells with the median p50 of
/// each and the median of their ratio.
fn time_both(count: u64, mut work: impl FnMut(u64, bool) -> io::Result<()>) -> io::Result<String> {
    let mut all: [Vec<Samples>; 2] = [Vec::new(), Vec::new()];
    for round in 0..=ROUNDS {
        let mut both = [Samples::default(), Samples::default()];
        for iteration in 0..count {
            for by_ring in [iteration % 2 == 0, iteration % 2 != 0] {
                both[usize::from(by_ring)].time(|| work(iteration, by_ring))?;
            }
        }
        // The first round is a warm-up.
        if round > 0 {
            all.iter_mut().zip(both).for_each(|(all, samples)| all.push(samples));
        }
    }
    let quotients = all[0].iter().zip(&all[1]).map(|(a, b)| b.percentile(0.5) / a.percentile(0.5));
    let [calls, ring] = [0, 1].map(|contender| time(over_rounds(&all[contender], 0.5)));
    Ok(format!("{calls} | {ring} | {:.2} |", median(quotients.collect())))
}

struct Ring(IoUring);

impl Ring {
    /// Submits a write and a linked sync in one system call. The sync starts after the write ends.
    fn write_and_sync(&mut self, file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
        let (fd, len) = (types::Fd(file.as_raw_fd()), u32::try_from(bytes.len()));
        let len = len.map_err(io::Error::other)?;
        let write = opcode::Write::new(fd, bytes.as_ptr(), len).offset(at).build();
        let sync = opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build();
        self.submit(&[write.flags(squeue::Flags::IO_LINK).user_data(u64::from(len)), sync])
    }

    fn read(&mut self, file: &File, buf: &mut [u8], at: u64) -> io::Result<()> {
        let len = u32::try_from(buf.len()).map_err(io::Error::other)?;
        let fd = types::Fd(file.as_raw_fd());
        let read = opcode::Read::new(fd, buf.as_mut_ptr(), len).offset(at).build();
        self.submit(&[read.user_data(u64::from(len))])
    }

    /// Submits `entries` and waits for all of them. The `user_data` of each request holds the byte
    /// count that it must return.
    #[expect(unsafe_code, reason = "the buffers are borrowed until all requests are done")]
    fn submit(&mut self, entries: &[squeue::Entry]) -> io::Result<()> {
        // SAFETY: the caller's borrow of the buffers lasts until `submit_and_wait` and the loop
        // below have seen every completion.
        unsafe { self.0.submission().push_multiple(entries).map_err(io::Error::other)? };
        self.0.submit_and_wait(entries.len())?;
        let mut seen = 0;
        for done in self.0.completion() {
            let bytes = u64::try_from(done.result());
            if bytes.is_err() {
                return Err(io::Error::from_raw_os_error(-done.result()));
            }
            if bytes != Ok(done.user_data()) {
                return Err(io::ErrorKind::WriteZero.into());
            }
            seen += 1;
        }
        if seen == entries.len() { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
    }
}
