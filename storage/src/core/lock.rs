//! The writer lock, which `try_write` can decline to wait for while its holder does slow I/O.
//!
//! INVARIANT: a thread that syncs, renames, deletes or preallocates under this lock holds it as a
//! [`SlowWriter`]. The exceptions are admission on a full disk or of an overtaken `try_write`, and
//! growing the standby files for a larger State.

use std::{
    ops::{Deref, DerefMut},
    sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard},
};

use super::Writer;
use crate::{
    error::{Error, Result},
    fs::{if_free, lock_unpoisoned as lock},
};

#[derive(Debug)]
pub(crate) struct WriterLock {
    /// Held exclusively by a [`SlowWriter`], and shared by `try_write` until it has `writer`.
    slow_io: RwLock<()>,
    writer: Mutex<Writer>,
}

/// The writer lock, held for I/O that may be slow. `try_write` returns `WouldBlock` meanwhile.
pub(crate) struct SlowWriter<'a> {
    writer: MutexGuard<'a, Writer>,
    _slow_io: RwLockWriteGuard<'a, ()>,
}

impl WriterLock {
    pub(super) fn new(writer: Writer) -> Self {
        Self { slow_io: RwLock::new(()), writer: Mutex::new(writer) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    /// Whether a thread has panicked while it held the lock.
    pub(super) fn is_poisoned(&self) -> bool {
        self.writer.is_poisoned()
    }

    /// Takes the lock only if it is free.
    pub(crate) fn if_idle(&self) -> Option<MutexGuard<'_, Writer>> {
        self.writer.try_lock().ok()
    }

    pub(super) fn lock_for_slow_io(&self) -> SlowWriter<'_> {
        let slow_io = self.slow_io.write().unwrap_or_else(PoisonError::into_inner);
        SlowWriter { writer: self.lock(), _slow_io: slow_io }
    }

    /// Takes the lock, or fails with `WouldBlock` if a [`SlowWriter`] has or awaits it.
    pub(crate) fn unless_slow(&self) -> Result<MutexGuard<'_, Writer>> {
        let _no_slow_io = if_free(self.slow_io.try_read()).ok_or(Error::WouldBlock)?;
        Ok(self.lock())
    }
}

impl<'a> SlowWriter<'a> {
    /// Ends the slow I/O, and keeps the lock.
    pub(crate) fn into_writer(self) -> MutexGuard<'a, Writer> {
        self.writer
    }
}

impl Deref for SlowWriter<'_> {
    type Target = Writer;

    fn deref(&self) -> &Writer {
        &self.writer
    }
}

impl DerefMut for SlowWriter<'_> {
    fn deref_mut(&mut self) -> &mut Writer {
        &mut self.writer
    }
}
