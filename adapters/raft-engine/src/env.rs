//! The file system parameter of [`Engine`](crate::Engine), which has only one possible type.
//!
//! Applications give raft-engine another file system mainly to encrypt. hardlog cannot work through
//! that interface, and ignoring it would store plaintext, so such a program does not compile. Use
//! [`Engine::open_with_options`](crate::Engine::open_with_options) to encrypt.

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefaultFileSystem;

/// Implemented only by [`DefaultFileSystem`].
pub trait FileSystem: sealed::Sealed + Send + Sync {}

impl FileSystem for DefaultFileSystem {}

mod sealed {
    pub trait Sealed {}

    impl Sealed for super::DefaultFileSystem {}
}
