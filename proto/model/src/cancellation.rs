//! Ends a read when its callers have left: they closed the connection, or their deadline expired.
//!
//! A read runs within [`while_awaited`], and its loops call [`is_requested`] at any depth. Other work on the
//! same code, such as a delete by filter in a state machine, runs outside of it and is never cancelled. A
//! cancellation is permanent, so a loop can end early with any result if its caller then checks again and
//! discards the result.

use std::cell::RefCell;
use std::sync::Weak;

thread_local! {
    /// The callers of the read that runs on this thread. Each of them holds a strong reference.
    static CALLERS: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Restores the previous callers of the thread, also after a panic.
struct CallersGuard(Option<Weak<()>>);

impl Drop for CallersGuard {
    fn drop(&mut self) {
        CALLERS.set(self.0.take());
    }
}

/// Runs `work` on this thread. The work is cancelled when the last strong reference to `callers` is dropped.
pub fn while_awaited<T>(callers: Weak<()>, work: impl FnOnce() -> T) -> T {
    let _guard = CallersGuard(CALLERS.replace(Some(callers)));
    work()
}

/// Whether the work on this thread is cancelled.
#[inline]
pub fn is_requested() -> bool {
    CALLERS.with_borrow(|callers| callers.as_ref().is_some_and(|callers| callers.strong_count() == 0))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_the_work_without_callers_is_cancelled() {
        let caller = Arc::new(());
        while_awaited(Arc::downgrade(&caller), || {
            assert!(!is_requested());
            drop(caller);
            assert!(is_requested());
        });
        assert!(!is_requested(), "later work on the thread");
    }
}
