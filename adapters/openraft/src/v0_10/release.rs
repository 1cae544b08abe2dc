//! Tells the stable releases of openraft 0.10 from its alphas, for which it has no constant.

use std::any::TypeId;

use super::Config;

/// Stands in for the type of this name, which only the stable releases have.
struct AppendError<C>(std::marker::PhantomData<C>);

/// With an alpha, a restarted leader can resume its term, and a restarted follower forgets the lease
/// that it has granted.
pub(super) fn is_alpha<C: Config>() -> bool {
    // This import hides the local type if openraft has its own.
    use openraft::raft::*;
    // `VoteRequest` keeps the import in use with an alpha.
    TypeId::of::<(AppendError<C>, VoteRequest<C>)>()
        == TypeId::of::<(self::AppendError<C>, VoteRequest<C>)>()
}
