//! loom's version of `storage/src/stream/primitives.rs`.

use std::time::Instant;

pub(crate) use loom::sync::{
    Condvar, Mutex, MutexGuard,
    atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
};

pub(crate) use self::thread::Thread;

/// A model of parking. loom's own `unpark` also wakes a thread that waits in `join`, and then panics.
pub(crate) mod thread {
    use std::sync::Arc;

    use loom::sync::Notify;
    pub(crate) use loom::thread::yield_now;

    #[derive(Clone, Debug, Default)]
    pub(crate) struct Thread(Arc<Notify>);

    loom::thread_local! {
        static CURRENT: Thread = Thread::default();
    }

    impl Thread {
        pub(crate) fn unpark(&self) {
            self.0.notify();
        }
    }

    pub(crate) fn current() -> Thread {
        CURRENT.with(Thread::clone)
    }

    pub(crate) fn park() {
        current().0.wait();
    }
}

/// loom has no clock, so no deadline passes while a thread is running.
pub(crate) const fn has_passed(_deadline: Instant) -> bool {
    false
}

/// The wait may end at any point.
pub(crate) fn park_until(_deadline: Instant, _is_done: impl Fn() -> bool) {
    thread::yield_now();
}

/// A model of the standard `OnceLock`'s `set` and `wait`.
#[derive(Default)]
pub(crate) struct OnceLock<T> {
    value: Mutex<Option<T>>,
    changed: Condvar,
}

impl<T> OnceLock<T> {
    pub(crate) fn set(&self, value: T) -> Result<(), T> {
        let mut slot = self.value.lock().unwrap();
        if slot.is_some() {
            return Err(value);
        }
        *slot = Some(value);
        drop(slot);
        self.changed.notify_all();
        Ok(())
    }

    pub(crate) fn wait(&self) {
        let mut slot = self.value.lock().unwrap();
        while slot.is_none() {
            slot = self.changed.wait(slot).unwrap();
        }
    }
}
