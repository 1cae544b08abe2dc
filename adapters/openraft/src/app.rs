//! The interface between an application's state and the state machines of this crate.

use std::io::{Read, Result, Write};

/// A replicated state. `Entry` and `Response` are the types of the openraft type configuration.
///
/// Each snapshot clones the state under the lock that [`App::apply`] needs, and then writes the
/// clone on another thread. Keep large parts in an `Arc` to make the clone cheap.
///
/// `v0_10::StateMachine` and `v0_9::StateMachine` track the last applied id and the membership, and
/// manage the snapshot files. The state itself lives in memory. After a restart it is restored from
/// the newest snapshot, and openraft reapplies the committed entries that follow.
pub trait App<Entry, Response>: Clone + Send + Sync + 'static {
    /// Applies one entry and returns the response for the client. Blank and membership entries are
    /// passed too, and can be ignored. Each entry after the restored snapshot arrives once, in
    /// order.
    fn apply(&mut self, entry: &Entry) -> Response;

    /// Serializes the whole state.
    ///
    /// # Errors
    /// Errors from `out` or from serialization. openraft treats any error as fatal.
    fn write_to(&self, out: &mut dyn Write) -> Result<()>;

    /// Deserializes the output of [`App::write_to`]. The input has been verified against the
    /// checksums of the snapshot file.
    ///
    /// # Errors
    /// If the input is not a valid state.
    fn read_from(input: &mut dyn Read) -> Result<Self>;
}
