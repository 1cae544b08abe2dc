//! An open file of a simulated disk.
//!
//! Implements [`File`] on top of [`super::inode`]. [`super::state`] accounts for space.

use std::{
    fmt, io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{
    Call, Effect, SimFs, Step,
    inode::Inode,
    run_with_fault,
    state::{Ino, Key, State},
    step_on,
};
use crate::fs::{Access, Dir, Errno, File, Fs, PAGE, SECTOR, lock_unpoisoned};

/// Maximum length of a simulated file, in bytes.
const FILE_LEN_MAX: u64 = 1 << 32;

/// An open file of a simulated disk.
pub(super) struct SimFile {
    fs: SimFs,
    ino: Ino,
    access: Access,
    /// Shared with the mappings created through this handle.
    maps: Arc<()>,
    /// The file's path, set by `rest`. The file then behaves as if it were reopened for every read.
    origin: Mutex<Option<Key>>,
    bypasses_cache: AtomicBool,
}

/// Simulates a mapping with a copy of the contents, counted in `maps` while it is alive.
struct SimMapping {
    bytes: Vec<u8>,
    _counted: Arc<()>,
}

impl AsRef<[u8]> for SimMapping {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl SimFile {
    pub(super) fn open(fs: &SimFs, state: &mut State, ino: Ino, access: Access) -> Arc<dyn File> {
        state.open(ino);
        Arc::new(Self {
            fs: fs.clone(),
            ino,
            access,
            maps: Arc::default(),
            origin: Mutex::default(),
            bypasses_cache: AtomicBool::new(false),
        })
    }

    fn read_only_call<T>(
        &self,
        call: Call,
        run: impl FnOnce(&Inode) -> io::Result<T>,
    ) -> io::Result<T> {
        self.fs.read_only_call(call, |state| {
            self.check_linked(state)?;
            run(state.inode(self.ino))
        })
    }

    /// Fails if the file would have to be reopened but has been unlinked or replaced.
    fn check_linked(&self, state: &State) -> io::Result<()> {
        let origin = lock_unpoisoned(&self.origin);
        let is_linked = origin.as_ref().is_none_or(|key| state.names.get(key) == Some(&self.ino));
        if is_linked { Ok(()) } else { Err(Errno::NOENT.into()) }
    }

    /// Runs a call that changes the file's length to `len` or reserves space up to it.
    fn resize(&self, len: u64, run: impl FnOnce(&mut State) -> io::Result<()>) -> io::Result<()> {
        self.hold()?;
        let step = self.new_step(Call::Allocate, 0, len);
        self.fs.step(step, |state, effect| run_with_fault(effect, || run(state)))
    }

    fn new_step(&self, call: Call, offset: u64, len: u64) -> Step {
        let (dir, name) = self.fs.state().last_name(self.ino);
        Step { offset, len, ..step_on(call, dir, &name) }
    }

    fn check_writable(&self, end: Option<u64>) -> io::Result<()> {
        match (self.access, end) {
            (Access::Read, _) => Err(Errno::BADF.into()),
            (Access::ReadWrite, Some(end)) if end <= FILE_LEN_MAX => Ok(()),
            (Access::ReadWrite, _) => Err(Errno::FBIG.into()),
        }
    }

    fn write(&self, state: &mut State, buf: &[u8], offset: u64) -> io::Result<usize> {
        let len = buf.len() as u64;
        self.check_writable(offset.checked_add(len))?;
        let free = state.free_pages_of(self.ino);
        let inode = state.inode_mut(self.ino);
        let fits = usize::try_from(inode.fits(offset, len, free)).expect("at most buf.len()");
        if fits == 0 && len > 0 {
            return Err(Errno::NOSPC.into());
        }
        inode.write(&buf[..fits], offset);
        Ok(fits)
    }
}

impl File for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.fs.state().counts.read_len += buf.len() as u64;
        let bypasses_cache = self.bypasses_cache.load(Ordering::Relaxed);
        let unit = match self.fs.state().folio_len {
            None => SECTOR,
            Some(_) if bypasses_cache => PAGE,
            Some(len) => len,
        };
        self.fs.read_only_call(Call::Read, |state| {
            self.check_linked(state)?;
            let inode = state.inode(self.ino);
            if inode.live.len == 0 && state.links(self.ino) == 0 {
                return Err(io::ErrorKind::NotFound.into());
            }
            if inode.is_unit_unreadable(offset, buf.len() as u64, unit) {
                return Err(Errno::IO.into());
            }
            if bypasses_cache {
                return Ok(inode.read_uncached(buf, offset));
            }
            Ok(inode.live.read(buf, offset))
        })
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.hold()?;
        let write = |state: &mut State, effect| match effect {
            Some(Effect::Short(len)) => self.write(state, &buf[..len.min(buf.len())], offset),
            Some(Effect::Torn(len, errno)) => {
                self.write(state, &buf[..len.min(buf.len())], offset)?;
                Err(io::Error::from_raw_os_error(errno))
            }
            Some(Effect::Lie) => self.check_writable(Some(offset)).map(|()| buf.len()),
            other => run_with_fault(other, || self.write(state, buf, offset)),
        };
        let is_short = |written: &io::Result<usize>| !matches!(written, Ok(n) if *n == buf.len());
        self.fs.step_with(self.new_step(Call::Write, offset, buf.len() as u64), write, is_short)
    }

    fn sync(&self) -> io::Result<()> {
        self.fs.step(self.new_step(Call::Sync, 0, 0), |state, effect| {
            state.check_can_sync()?;
            let block = state.block();
            let inode = state.inode_mut(self.ino);
            if let Some(Effect::Fail(errno) | Effect::Torn(_, errno)) = effect {
                inode.fail_writeback(block);
                inode.has_unreported_error = false;
                return Err(io::Error::from_raw_os_error(errno));
            }
            if effect == Some(Effect::Lie) {
                return Ok(());
            }
            run_with_fault(effect, || {
                inode.sync();
                if std::mem::take(&mut inode.has_unreported_error) {
                    Err(Errno::IO.into())
                } else {
                    Ok(())
                }
            })
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.read_only_call(Call::Len, |inode| Ok(inode.live.len))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.resize(len, |state| {
            if len == 0 {
                return Ok(());
            }
            self.check_writable(Some(len))?;
            let free = state.free_pages_of(self.ino);
            let inode = state.inode_mut(self.ino);
            if inode.pages_to_allocate(len) > free {
                return Err(Errno::NOSPC.into());
            }
            inode.allocate(len);
            Ok(())
        })
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.resize(len, |state| {
            self.check_writable(Some(len)).map(|()| state.inode_mut(self.ino).truncate(len))
        })
    }

    fn read_direct(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_only_call(Call::Read, |inode| {
            let len = buf.len() as u64;
            let sectors = offset / SECTOR..(offset + len) / SECTOR;
            if inode.is_unreadable(offset, len) || inode.at_risk.range(sectors).next().is_some() {
                return Err(Errno::IO.into());
            }
            Ok(inode.durable.read(buf, offset))
        })
    }

    fn read_sectors(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let State { lacks_cache_bypass, folio_len, .. } = *self.fs.state();
        // Without folios, `read_at` is exact already.
        if lacks_cache_bypass || folio_len.is_none() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.read_only_call(Call::Read, |inode| {
            if inode.is_unreadable(offset, buf.len() as u64) {
                return Err(Errno::IO.into());
            }
            Ok(inode.read_uncached(buf, offset))
        })
    }

    fn wait(&self, pause: Duration) {
        self.fs.wait(pause);
    }

    fn bypass_cache(&self) -> bool {
        let is_supported = !self.fs.state().lacks_cache_bypass;
        self.bypasses_cache.store(is_supported, Ordering::Relaxed);
        is_supported
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        self.read_only_call(Call::Map, |inode| {
            if inode.is_unreadable(0, inode.live.len) {
                return Err(Errno::IO.into());
            }
            let copy = SimMapping { bytes: inode.live.to_vec(), _counted: Arc::clone(&self.maps) };
            Ok(Some(Bytes::from_owner(copy)))
        })
    }

    fn is_sole(&self) -> io::Result<bool> {
        let unmapped = Arc::strong_count(&self.maps) == 1;
        self.fs.read_only_call(Call::Len, |state| Ok(unmapped && state.links(self.ino) == 1))
    }

    fn is_deleted(&self) -> io::Result<bool> {
        let unmapped = Arc::strong_count(&self.maps) == 1;
        self.fs.read_only_call(Call::Len, |state| Ok(unmapped && state.links(self.ino) == 0))
    }

    fn inode(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(Some((0, self.ino)))
    }

    fn written(&self) -> io::Result<Option<u64>> {
        self.fs.read_only_call(Call::Len, |state| Ok(state.inode(self.ino).live.written()))
    }

    fn rest(&self, dir: Dir, name: &str) {
        *lock_unpoisoned(&self.origin) = Some((dir, name.into()));
    }

    fn hold(&self) -> io::Result<()> {
        self.check_linked(&self.fs.state())?;
        *lock_unpoisoned(&self.origin) = None;
        Ok(())
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.fs.state();
        state.close(self.ino);
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (dir, name) = self.fs.state().last_name(self.ino);
        write!(f, "SimFile({}/{name})", dir.name())
    }
}
