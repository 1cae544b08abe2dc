//! Safe wrappers for the Windows calls that std does not provide.
//!
//! Used by [`super`], [`super::file`] and [`super::lock`].
#![expect(unsafe_code, reason = "these calls have no safe wrappers; see the SAFETY comments")]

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

/// Whether a lock is exclusive or shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockMode {
    /// Used to open a log and to probe for pins.
    Exclusive,
    /// Used to query the writer's lock and to take a pin.
    Shared,
}

/// Tries to lock the byte. Returns false if a conflicting lock is held.
pub(super) fn try_lock(file: &File, byte: LockByte, mode: LockMode) -> io::Result<bool> {
    let flags = match mode {
        LockMode::Exclusive => LOCKFILE_FAIL_IMMEDIATELY | LOCKFILE_EXCLUSIVE_LOCK,
        LockMode::Shared => LOCKFILE_FAIL_IMMEDIATELY,
    };
    let mut overlapped = overlapped(byte);
    // SAFETY: the handle stays open while `file` is borrowed. std opens files for synchronous I/O,
    // so `overlapped` outlives the operation.
    let done = unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut overlapped) };
    match succeeded(done) {
        Ok(()) => Ok(true),
        Err(error) if has_code(&error, &[ERROR_LOCK_VIOLATION, ERROR_IO_PENDING]) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Unlocks the byte.
pub(super) fn unlock(file: &File, byte: LockByte) -> io::Result<()> {
    let mut overlapped = overlapped(byte);
    // SAFETY: as in `try_lock`.
    succeeded(unsafe { UnlockFileEx(file.as_raw_handle(), 0, 1, 0, &raw mut overlapped) })
}

fn overlapped(byte: LockByte) -> OVERLAPPED {
    let at = OVERLAPPED_0_0 { Offset: byte as u32, OffsetHigh: 0 };
    OVERLAPPED { Anonymous: OVERLAPPED_0 { Anonymous: at }, ..OVERLAPPED::default() }
}

/// Returns the number of hard links of the file.
pub(super) fn links(file: &File) -> io::Result<u32> {
    let mut found = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle stays open while `file` is borrowed, and `found` has the expected type.
    succeeded(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut found) })?;
    Ok(found.nNumberOfLinks)
}

/// Opens a second handle of the same file, regardless of its current name. Calls on the two handles
/// do not block each other.
pub(super) fn open_again(file: &File, access: u32) -> io::Result<File> {
    let share = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the handle stays open while `file` is borrowed, and no pointers are passed.
    let handle = unsafe { ReOpenFile(file.as_raw_handle(), access, share, 0) };
    if handle == INVALID_HANDLE_VALUE || handle.is_null() {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle was just opened and has no other owner.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) }.into())
}

/// Returns the bytes available to this user on the volume of `dir`.
pub(super) fn free_space(dir: &Path) -> io::Result<u64> {
    // Prefer the extended-length path, and add the trailing separator that network shares require.
    let path = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_path_buf()).join("");
    let path: Vec<u16> = path.as_os_str().encode_wide().chain([0]).collect();
    let mut free = 0;
    // SAFETY: `path` is null-terminated, and it and `free` outlive the call. The other two outputs
    // are optional.
    succeeded(unsafe {
        GetDiskFreeSpaceExW(path.as_ptr(), &raw mut free, ptr::null_mut(), ptr::null_mut())
    })?;
    Ok(free)
}

fn succeeded(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns whether `error` has one of these Windows error codes.
pub(super) fn has_code(error: &io::Error, codes: &[u32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}
