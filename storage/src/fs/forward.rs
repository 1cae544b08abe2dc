//! Implements the methods that a wrapper of [`Fs`](super::Fs) or [`File`](super::File) leaves
//! unchanged, or refuses because it is read-only.

/// Expands each name to a method that calls the same method of the field before the colon. The types
/// in the signatures must be in scope.
macro_rules! forward {
    ($to:ident: $($method:ident),* $(,)?) => { $(forward!(@$method $to);)* };
    ($to:ident.$method:ident($($name:ident: $type:ty),*) $(-> $output:ty)?) => {
        fn $method(&self $(, $name: $type)*) $(-> $output)? {
            self.$to.$method($($name),*)
        }
    };
    (@root $to:ident) => { forward!($to.root() -> &Path); };
    (@free_space $to:ident) => { forward!($to.free_space() -> io::Result<u64>); };
    (@random $to:ident) => { forward!($to.random() -> io::Result<u64>); };
    (@now $to:ident) => { forward!($to.now() -> Duration); };
    (@bypass_cache $to:ident) => { forward!($to.bypass_cache() -> bool); };
    (@wait $to:ident) => { forward!($to.wait(pause: Duration)); };
    (@read_ahead $to:ident) => { forward!($to.read_ahead(offset: u64, len: u64)); };
    (@allocated $to:ident) => { forward!($to.allocated() -> io::Result<u64>); };
    (@inode $to:ident) => { forward!($to.inode() -> io::Result<Option<(u64, u64)>>); };
    (@write_at $to:ident) => {
        forward!($to.write_at(buf: &[u8], offset: u64) -> io::Result<usize>);
    };
    (@sync $to:ident) => { forward!($to.sync() -> io::Result<()>); };
    (@len $to:ident) => { forward!($to.len() -> io::Result<u64>); };
    (@allocate $to:ident) => { forward!($to.allocate(len: u64) -> io::Result<()>); };
    (@rest $to:ident) => { forward!($to.rest(dir: Dir, name: &str)); };
    (@hold $to:ident) => { forward!($to.hold() -> io::Result<()>); };
    (@is_part $to:ident) => { forward!($to.is_part() -> bool); };
    (@make_dirs $to:ident) => { forward!($to.make_dirs() -> io::Result<()>); };
    (@list $to:ident) => { forward!($to.list(dir: Dir) -> io::Result<Vec<DirEntry>>); };
    (@link $to:ident) => {
        forward!($to.link(from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>);
    };
    (@sync_dir $to:ident) => { forward!($to.sync_dir(dir: Dir) -> io::Result<()>); };
    (@check_sync $to:ident) => { forward!($to.check_sync(weak: bool) -> io::Result<()>); };
    (@lock $to:ident) => { forward!($to.lock() -> io::Result<Box<dyn Any + Send + Sync>>); };
    (@pin $to:ident) => { forward!($to.pin() -> io::Result<Box<dyn Any + Send + Sync>>); };
    (@is_pinned $to:ident) => { forward!($to.is_pinned() -> bool); };
    (@lock_holder $to:ident) => { forward!($to.lock_holder() -> Option<String>); };
    (@lock_state $to:ident) => { forward!($to.lock_state() -> LockState); };
    (@close_idle $to:ident) => { forward!($to.close_idle()); };
    (@is_out_of_inodes $to:ident) => { forward!($to.is_out_of_inodes() -> bool); };
    (@free_space_in $to:ident) => { forward!($to.free_space_in(dir: Dir) -> io::Result<u64>); };
    (@rename_space $to:ident) => { forward!($to.rename_space() -> u64); };
    (@has_reflinks $to:ident) => { forward!($to.has_reflinks() -> bool); };
    (@block $to:ident) => { forward!($to.block() -> u64); };
    (@create $to:ident) => {
        forward!($to.create(dir: Dir, name: &str) -> io::Result<Arc<dyn File>>);
    };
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
