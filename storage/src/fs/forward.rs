//! Implements the methods that a wrapper of [`Fs`](super::Fs) or [`File`](super::File) leaves
//! unchanged, or refuses because it is read-only.

/// Expands each name to a method that calls the same method of the field before the colon. The types
/// in the signatures must be in scope. A method that few wrappers forward is given by its signature.
///
/// The name `directory` stands for all methods of `Fs` that take no file name, except
/// `staging_role`.
macro_rules! forward {
    ($to:ident: $($method:ident),* $(,)?) => { $(forward!(@$method $to);)* };
    ($to:ident.$method:ident($($name:ident: $type:ty),*) $(-> $output:ty)?) => {
        fn $method(&self $(, $name: $type)*) $(-> $output)? {
            self.$to.$method($($name),*)
        }
    };
    (@directory $to:ident) => {
        forward!($to: root, make_dirs, list, sync_dir, lock, lock_holder, free_space, random, now);
        forward!($to.wait(pause: Duration));
        forward!($to.is_part() -> bool);
        forward!($to.check_sync(weak: bool) -> io::Result<()>);
        forward!($to.lock_state() -> LockState);
        forward!($to.pin() -> io::Result<Box<dyn Any + Send + Sync>>);
        forward!($to.is_pinned() -> bool);
        forward!($to.close_idle());
        forward!($to.is_out_of_inodes() -> bool);
        forward!($to.free_space_in(dir: Dir) -> io::Result<u64>);
        forward!($to.rename_space() -> u64);
        forward!($to.has_reflinks() -> bool);
        forward!($to.block() -> u64);
    };
    (@root $to:ident) => { forward!($to.root() -> &Path); };
    (@free_space $to:ident) => { forward!($to.free_space() -> io::Result<u64>); };
    (@random $to:ident) => { forward!($to.random() -> io::Result<u64>); };
    (@now $to:ident) => { forward!($to.now() -> Duration); };
    (@write_at $to:ident) => {
        forward!($to.write_at(buf: &[u8], offset: u64) -> io::Result<usize>);
    };
    (@sync $to:ident) => { forward!($to.sync() -> io::Result<()>); };
    (@len $to:ident) => { forward!($to.len() -> io::Result<u64>); };
    (@allocate $to:ident) => { forward!($to.allocate(len: u64) -> io::Result<()>); };
    (@make_dirs $to:ident) => { forward!($to.make_dirs() -> io::Result<()>); };
    (@list $to:ident) => { forward!($to.list(dir: Dir) -> io::Result<Vec<DirEntry>>); };
    (@sync_dir $to:ident) => { forward!($to.sync_dir(dir: Dir) -> io::Result<()>); };
    (@lock $to:ident) => { forward!($to.lock() -> io::Result<Box<dyn Any + Send + Sync>>); };
    (@lock_holder $to:ident) => { forward!($to.lock_holder() -> Option<String>); };
    (@rename $to:ident) => {
        forward!($to.rename(from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>);
    };
    (@unlink $to:ident) => { forward!($to.unlink(dir: Dir, name: &str) -> io::Result<()>); };
    (@open $to:ident) => {
        forward!($to.open(dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>>);
    };
    (@read_at $to:ident) => {
        forward!($to.read_at(buf: &mut [u8], offset: u64) -> io::Result<usize>);
    };
    (@map $to:ident) => { forward!($to.map() -> io::Result<Option<bytes::Bytes>>); };
}

/// Expands to the methods of `Fs` or `File` that write, each of which fails.
macro_rules! read_only {
    (Fs) => {
        read_only!(make_dirs() -> ());
        read_only!(create(Dir, &str) -> Arc<dyn File>);
        read_only!(rename((Dir, &str), (Dir, &str)) -> ());
        read_only!(unlink(Dir, &str) -> ());
        read_only!(sync_dir(Dir) -> ());
        read_only!(lock() -> Box<dyn Any + Send + Sync>);
    };
    (File) => {
        read_only!(write_at(&[u8], u64) -> usize);
        read_only!(sync() -> ());
        read_only!(allocate(u64) -> ());
    };
    ($method:ident($($type:ty),*) -> $output:ty) => {
        fn $method(&self $(, _: $type)*) -> io::Result<$output> {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }
    };
}

pub(crate) use {forward, read_only};
