//! Replaces the C library's file system calls in this binary with ones that can fail.
//!
//! The linker prefers these definitions to those of the shared library, for std and rustix alike.

#![expect(unsafe_code, reason = "the definitions of C functions")]

use std::{
    ffi::{c_char, c_int, c_uint, c_void},
    sync::LazyLock,
};

use hardlog_tests::combined::shortage::injected_error;

use crate::{ANY, DESCRIPTOR, MEMORY, SPACE};

type Name = *const c_char;
type Buffer = *mut c_void;

/// Defines functions that fail with one of the given errors, or else call the original.
macro_rules! interpose {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty => $errors:expr $(, halving $len:ident in ($($shortened:ident),*))?;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            static ORIGINAL: LazyLock<Function> = LazyLock::new(|| {
                let name = concat!(stringify!($name), "\0");
                // SAFETY: the name ends with a null byte.
                let address = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
                assert!(!address.is_null(), "the C library lacks {name}");
                // SAFETY: the original takes these arguments.
                unsafe { std::mem::transmute::<*mut c_void, Function>(address) }
            });
            if let Some(errno) = injected_error($errors) {
                // A disk that fills up during a write takes some of the bytes, and reports no error.
                // The runs with `ENOSPC` cover a write that takes none.
                $(if errno == libc::EDQUOT && $len > 1 {
                    let $len = $len / 2;
                    // SAFETY: the original accepts a shorter length too.
                    return unsafe { ORIGINAL($($shortened),*) };
                })?
                // SAFETY: the address is valid as long as the calling thread runs.
                unsafe { *libc::__errno_location() = errno };
                return -1;
            }
            // SAFETY: the caller meets the requirements of the original.
            unsafe { ORIGINAL($($argument),*) }
        }
    )*};
}

const fn open_errors(flags: c_int) -> &'static [i32] {
    if flags & libc::O_CREAT == 0 { DESCRIPTOR } else { ANY }
}

interpose! {
    open64(name: Name, flags: c_int, mode: c_uint) -> c_int => open_errors(flags);
    openat64(dir: c_int, name: Name, flags: c_int, mode: c_uint) -> c_int => open_errors(flags);
    mkdir(name: Name, mode: c_uint) -> c_int => SPACE;
    mkdirat(dir: c_int, name: Name, mode: c_uint) -> c_int => SPACE;
    renameat(from_dir: c_int, from: Name, to_dir: c_int, to: Name) -> c_int => SPACE;
    unlinkat(dir: c_int, name: Name, flags: c_int) -> c_int => SPACE;
    pwrite64(fd: c_int, data: Buffer, len: usize, offset: i64) -> isize => SPACE,
        halving len in (fd, data, len, offset);
    pwritev64(fd: c_int, slices: Buffer, count: c_int, offset: i64) -> isize => SPACE;
    fallocate64(fd: c_int, mode: c_int, offset: i64, len: i64) -> c_int => SPACE;
    ftruncate64(fd: c_int, len: i64) -> c_int => SPACE;
    fsync(fd: c_int) -> c_int => SPACE;
    fdatasync(fd: c_int) -> c_int => SPACE;
    sync_file_range(fd: c_int, offset: i64, len: i64, flags: c_uint) -> c_int => SPACE;
    pread64(fd: c_int, data: Buffer, len: usize, offset: i64) -> isize => MEMORY;
    fstat64(fd: c_int, stat: Buffer) -> c_int => MEMORY;
    fstatat64(dir: c_int, name: Name, stat: Buffer, flags: c_int) -> c_int => MEMORY;
    statx(dir: c_int, name: Name, flags: c_int, mask: c_uint, stat: Buffer) -> c_int => MEMORY;
    fstatfs64(fd: c_int, stat: Buffer) -> c_int => MEMORY;
    fstatvfs64(fd: c_int, stat: Buffer) -> c_int => MEMORY;
}
