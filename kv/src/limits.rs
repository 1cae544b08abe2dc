//! Limits on requests, the store and connections.
//!
//! The decoder, the state machine and snapshot loading share these constants, so any accepted write
//! can be replayed. Limits on log entries are defined with their encoding in `hardlog-kv-op`.

pub use hardlog_kv_op::limits::{ELEMENTS_MAX, KEY_MAX, STEPS_MAX, VALUE_MAX};

/// The maximum request size in bytes, including framing.
pub const REQUEST_MAX: usize = 16 << 20;
/// The maximum length in bytes of a protocol line: a header, simple string or inline command.
pub const LINE_MAX: usize = 64 << 10;
/// The maximum nesting depth of a reply that the client accepts.
pub const DEPTH_MAX: usize = 8;
/// The maximum bulk string length in bytes that the client accepts. It slightly exceeds the value
/// limit, because INFO and errors can also be bulk strings.
pub const BULK_MAX: usize = VALUE_MAX + (64 << 10);
/// The number of pending replies at which the server stops reading from a connection.
pub const PIPELINE_MAX: usize = 64 << 10;
/// The number of requests in flight at which the server stops reading from a connection.
pub const IN_FLIGHT_MAX: usize = 4 << 10;
/// The bytes of requests in flight at which the server stops reading from a connection.
pub const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// The limit in KiB on the writes in flight across all connections. Each write is rounded up to a
/// KiB, and a write above the limit runs alone. It matches the replica's capacity, so that
/// connections wait instead of being rejected.
pub const WRITES_KIB_MAX: u32 = 12 << 10;
/// The bytes of unsent replies at which the server stops reading from a connection.
pub const OUTPUT_MAX: usize = 1 << 20;
/// The maximum bytes of values in one reply. A request could name one large value many times.
pub const REPLY_MAX: usize = 64 << 20;
/// The maximum total size of the values in a transaction's results, which every node buffers.
pub const TRANSACTION_REPLY_MAX: usize = 16 << 20;
/// The bytes that a connection may use without a reservation from [`CLIENT_MEMORY`].
pub const CLIENT_FREE: usize = 64 << 10;
/// The default memory budget in bytes for all clients. It covers incomplete requests, unanswered
/// requests and unsent replies.
pub const CLIENT_MEMORY: usize = 256 << 20;
/// The largest reply in bytes that needs no memory reservation of its own.
pub const SMALL_REPLY_MAX: usize = 4 << 10;
/// The maximum size in bytes of an encoded command, which is never larger than its request.
pub const COMMAND_MAX: usize = REQUEST_MAX;
/// The maximum length in bytes of a SCAN MATCH pattern.
pub const PATTERN_MAX: usize = 1 << 10;
/// The maximum number of keys that one SCAN examines, regardless of COUNT.
pub const SCAN_COUNT_MAX: usize = 10_000;
/// The total key size in bytes at which a SCAN ends its page.
pub const SCAN_BYTES_MAX: usize = 1 << 20;
/// The maximum length of a password in bytes.
pub const PASSWORD_MAX: usize = 1 << 10;
/// The maximum request size in bytes before authentication, and the bytes of unsent replies at
/// which the server then stops reading. Such a connection stays within [`CLIENT_FREE`].
pub const UNAUTHENTICATED_MAX: usize = 4 << 10;
/// The number of connections beyond `max-clients` that may be waiting to authenticate.
pub const PENDING_EXTRA: usize = 64;
