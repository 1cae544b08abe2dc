//! The calls of Windows that std does not offer, each behind a safe function.
//!
//! Above: [`super`], [`super::file`], [`super::lock`]. Below: kernel32.
#![expect(unsafe_code, reason = "no crate offers these; the argument stands at each block")]

use std::{
    fs::{self, File},
    io,
    os::windows::{
        ffi::OsStrExt,
        io::{AsRawHandle, FromRawHandle, OwnedHandle},
    },
    path::Path,
    ptr,
};

use windows_sys::Win32::{
    Foundation::{ERROR_IO_PENDING, ERROR_LOCK_VIOLATION, INVALID_HANDLE_VALUE},
    Storage::FileSystem::{
        BY_HANDLE_FILE_INFORMATION, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE,
        GetDiskFreeSpaceExW, GetFileInformationByHandle, LOCKFILE_EXCLUSIVE_LOCK,
        LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, ReOpenFile, UnlockFileEx,
    },
    System::IO::{OVERLAPPED, OVERLAPPED_0, OVERLAPPED_0_0},
};

/// The offset of a lockable byte of `LOCK`. Locked bytes cannot be read, so both lie far past the
/// end of the file.
#[derive(Clone, Copy, Debug)]
pub(super) enum LockByte {
    /// Locked by the process that has the log open.
    Writer = 1 << 30,
    /// Locked by running backups.
    Pin,
}

/// Who else may have a lock at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Share {
    /// The lock of who opens a log.
    Nobody,
    /// That of who only looks whether it is free.
    Lookers,
}

/// Locks the byte; false where somebody has it.
pub(super) fn try_lock(file: &File, byte: LockByte, share: Share) -> io::Result<bool> {
    let flags = match share {
        Share::Nobody => LOCKFILE_FAIL_IMMEDIATELY | LOCKFILE_EXCLUSIVE_LOCK,
        Share::Lookers => LOCKFILE_FAIL_IMMEDIATELY,
    };
    let mut place = place(byte);
    // SAFETY: the handle is open as long as `file` is borrowed, and std opens files for calls that are
    // over when they return, so `place` outlives the call.
    let done = unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut place) };
    match succeeded(done) {
        Ok(()) => Ok(true),
        Err(error) if is(&error, ERROR_LOCK_VIOLATION) || is(&error, ERROR_IO_PENDING) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Lets go of the byte.
pub(super) fn unlock(file: &File, byte: LockByte) -> io::Result<()> {
    let mut place = place(byte);
    // SAFETY: as in `try_lock`.
    succeeded(unsafe { UnlockFileEx(file.as_raw_handle(), 0, 1, 0, &raw mut place) })
}

fn place(byte: LockByte) -> OVERLAPPED {
    let at = OVERLAPPED_0_0 { Offset: byte as u32, OffsetHigh: 0 };
    OVERLAPPED { Anonymous: OVERLAPPED_0 { Anonymous: at }, ..OVERLAPPED::default() }
}

/// How many names the file has.
pub(super) fn links(file: &File) -> io::Result<u32> {
    let mut found = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open as long as `file` is borrowed; `found` is what the call fills.
    succeeded(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut found) })?;
    Ok(found.nNumberOfLinks)
}

/// Opens the file behind a handle once more, whatever its name is now: calls on one handle do not wait
/// for those on the other.
pub(super) fn open_again(file: &File, access: u32) -> io::Result<File> {
    let share = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the handle is open as long as `file` is borrowed; no memory is handed over.
    let handle = unsafe { ReOpenFile(file.as_raw_handle(), access, share, 0) };
    if handle == INVALID_HANDLE_VALUE || handle.is_null() {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the system just opened it, and nobody else knows it.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) }.into())
}

/// Bytes that this user may still write on the disk of a directory.
pub(super) fn free_space(dir: &Path) -> io::Result<u64> {
    // The form without a limit on its length, if it is to be had, and the end that a network drive wants.
    let path = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_path_buf()).join("");
    let path: Vec<u16> = path.as_os_str().encode_wide().chain([0]).collect();
    let mut free = 0;
    // SAFETY: `path` ends with a zero and outlives the call, as does `free`; the other two results are
    // not asked for.
    succeeded(unsafe {
        GetDiskFreeSpaceExW(path.as_ptr(), &raw mut free, ptr::null_mut(), ptr::null_mut())
    })?;
    Ok(free)
}

fn succeeded(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn is(error: &io::Error, number: u32) -> bool {
    error.raw_os_error() == i32::try_from(number).ok()
}
