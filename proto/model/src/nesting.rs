//! Limits the nesting depth of stored values and filters.
//!
//! The decoder recurses once per level, and a level takes only two bytes. Without a limit, a payload of valid
//! size could contain 500,000 levels and overflow the stack. Other checks limit the depth of requests. This
//! one applies while decoding files and messages of other nodes, before any other check can run.

use std::cell::Cell;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::limits::NESTING_MAX;

thread_local! {
    /// Current nesting depth on this thread.
    static LEVELS: Cell<usize> = const { Cell::new(0) };
}

/// Increases the nesting depth until it is dropped.
struct Level;

impl Level {
    fn enter() -> Option<Level> {
        let levels = LEVELS.get();
        (levels < NESTING_MAX).then(|| {
            LEVELS.set(levels + 1);
            Level
        })
    }
}

impl Drop for Level {
    fn drop(&mut self) {
        LEVELS.set(LEVELS.get() - 1);
    }
}

/// Deserializes a value one level deeper. Fails beyond [`NESTING_MAX`] levels.
pub fn deeper<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    let Some(_level) = Level::enter() else {
        return Err(D::Error::custom(format!("more than {NESTING_MAX} nested levels")));
    };
    T::deserialize(deserializer)
}
