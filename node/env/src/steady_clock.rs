//! A time of day that no single clock can spoil. The callers pass in the readings of the clocks.
//!
//! The time is the uptime of the machine plus an offset. The offset follows the wall clocks of the majority
//! of the nodes, or the own one of a single server. If that clock jumps, the time continues by the uptime,
//! and nothing expires. Only a jump that lasts is adopted. It is then recorded, so that the history still
//! ages by elapsed time, and so that the times around it are not mistaken for reliable ones.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Clocks agree if they differ by at most this number of milliseconds.
pub const TOLERANCE_MS: u64 = 2_000;
/// Smaller jumps in opposite directions are unrelated corrections, in milliseconds.
const RETURN_MS_MIN: i64 = 60_000;
/// Beyond this number, the earliest jump is dropped.
const JUMPS_MAX: usize = 32;

/// A range of times, in milliseconds since 1970, that do not show when something has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClockJump {
    /// The first of these times.
    pub start_ms: u64,
    /// The last one.
    pub end_ms: u64,
    /// The length of a forward jump; 0 for a backward one.
    pub skipped_ms: u64,
}

/// The time of day. Times are milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The best estimate.
    pub now_ms: u64,
    /// The later one of `now_ms` and the time that may replace it. A time to live starts here.
    pub latest_ms: u64,
    /// How far the wall clock is ahead of `now_ms`; 0 within the tolerance.
    pub wall_error_ms: i64,
    /// Whether all clocks that count agree. Otherwise nothing may expire.
    pub is_trusted: bool,
    /// The time since the first reading, until the clock has proved itself.
    young_ms: Option<u64>,
}

/// See the module.
#[derive(Debug)]
pub struct SteadyClock {
    /// A jump is adopted after this number of milliseconds.
    doubt_ms: u64,
    state: Mutex<ClockState>,
    /// Both clocks at the last jump or at the first comparison, and whether it was a jump.
    pub(crate) last_jump: Mutex<Option<(Instant, u64, bool)>>,
}

/// An offset is the difference between a time of day and the uptime, in milliseconds.
#[derive(Debug)]
struct ClockState {
    /// The uptime at the first reading.
    started: Option<u64>,
    offset: i64,
    /// The offset on which the majority of the nodes has last agreed.
    majority: Option<i64>,
    /// The uptime since which the wall clocks have contradicted `offset`.
    doubted_since: Option<u64>,
    /// Ascending, without overlaps.
    jumps: Vec<ClockJump>,
}

fn agree(a: i64, b: i64) -> bool {
    a.abs_diff(b) <= TOLERANCE_MS
}

impl SteadyClock {
    /// Creates a clock that adopts a jump after it has lasted for the time `doubt`.
    pub const fn new(doubt: Duration) -> SteadyClock {
        let state =
            ClockState { started: None, offset: 0, majority: None, doubted_since: None, jumps: Vec::new() };
        SteadyClock {
            doubt_ms: doubt.as_millis() as u64,
            state: Mutex::new(state),
            last_jump: Mutex::new(None),
        }
    }

    pub(crate) fn read(&self, wall_ms: u64, uptime_ms: u64) -> ClockReading {
        let own = wall_ms as i64 - uptime_ms as i64;
        let mut state = self.state.lock();
        if state.started.is_none() {
            state.offset = own;
        }
        let age_ms = uptime_ms.saturating_sub(*state.started.get_or_insert(uptime_ms));
        let proposed = state.majority.unwrap_or(own);
        if !agree(proposed, state.offset) {
            let since = *state.doubted_since.get_or_insert(uptime_ms);
            if uptime_ms.saturating_sub(since) >= self.doubt_ms {
                state.adopt(proposed, since, uptime_ms);
            }
        }
        if agree(proposed, state.offset) {
            state.offset = proposed;
            state.doubted_since = None;
        }
        let is_wall_right = agree(own, state.offset);
        let now_ms = if is_wall_right { wall_ms } else { uptime_ms.saturating_add_signed(state.offset) };
        let is_doubted = state.doubted_since.is_some();
        ClockReading {
            now_ms,
            latest_ms: if is_doubted {
                now_ms.max(uptime_ms.saturating_add_signed(proposed))
            } else {
                now_ms
            },
            wall_error_ms: wall_ms as i64 - now_ms as i64,
            is_trusted: is_wall_right && !is_doubted,
            young_ms: (age_ms < self.doubt_ms).then_some(age_ms),
        }
    }

    /// Passes in the wall clocks of some of the `nodes` of a cluster, including the own one. Each is its
    /// difference from the uptime of this machine, in milliseconds. Without a majority, the last one counts.
    pub fn compare(&self, offsets: &mut [i64], nodes: usize, now: ClockReading) {
        offsets.sort_unstable();
        // A majority that agrees contains the median.
        let Some(&median) = offsets.get(offsets.len() / 2) else { return };
        let mut state = self.state.lock();
        if nodes == 1 {
            state.majority = None;
        } else if offsets.iter().filter(|offset| agree(**offset, median)).count() * 2 > nodes {
            // The own clock may have been wrong since the start, so it gives no reason for a doubt.
            if state.majority.is_none() && now.young_ms.is_some() {
                state.offset = median;
            }
            state.majority = Some(median);
        }
    }

    /// Adds jumps that other nodes or earlier processes have seen, and returns all of them.
    pub fn merge_jumps(&self, jumps: &[ClockJump]) -> Vec<ClockJump> {
        let mut state = self.state.lock();
        jumps.iter().for_each(|jump| state.add(*jump));
        state.jumps.clone()
    }

    /// Returns how far the times of the last `keep_ms` elapsed milliseconds reach back from `now`.
    pub fn history_length_ms(&self, keep_ms: u64, now: ClockReading) -> u64 {
        // A wrong clock at the start looks like a long downtime, so it gets some time to be corrected.
        if now.young_ms.is_some_and(|age_ms| age_ms < keep_ms) {
            return now.now_ms.max(keep_ms);
        }
        self.state.lock().jumps.iter().rev().fold(keep_ms, |length_ms, jump| {
            let is_recent = keep_ms > 0 && jump.end_ms.saturating_add(length_ms) > now.now_ms;
            if is_recent { length_ms + jump.skipped_ms } else { length_ms }
        })
    }
}

impl ClockState {
    /// Changes the offset after a doubt between these uptimes.
    fn adopt(&mut self, offset: i64, since: u64, until: u64) {
        let change = offset - self.offset;
        let mut start_ms = since.saturating_add_signed(offset.min(self.offset));
        // If the clock returns from a forward jump, all times since then were wrong.
        let is_return =
            |last: &&ClockJump| -change >= RETURN_MS_MIN && agree(last.skipped_ms as i64, -change);
        if let Some(last) = self.jumps.last().filter(is_return) {
            start_ms = start_ms.min(last.start_ms);
        }
        let end_ms = until.saturating_add_signed(offset.max(self.offset));
        self.add(ClockJump { start_ms, end_ms, skipped_ms: change.max(0) as u64 });
        tracing::warn!(seconds = change / 1_000, "the wall clock has jumped, and the time now follows it");
        self.offset = offset;
    }

    fn add(&mut self, jump: ClockJump) {
        self.jumps.push(jump);
        self.jumps.sort_unstable();
        // Each node of a cluster records the same jump, with slightly different times.
        self.jumps.dedup_by(|later, earlier| {
            let overlaps = later.start_ms <= earlier.end_ms;
            if overlaps {
                earlier.end_ms = earlier.end_ms.max(later.end_ms);
                earlier.skipped_ms = earlier.skipped_ms.max(later.skipped_ms);
            }
            overlaps
        });
        self.jumps.drain(..self.jumps.len().saturating_sub(JUMPS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL: u64 = 1_800_000_000_000;
    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;

    fn clock() -> SteadyClock {
        let clock = SteadyClock::new(Duration::from_millis(MINUTE));
        clock.read(WALL, 0);
        clock
    }

    #[test]
    fn brief_jump_changes_no_time_and_stops_expiry() {
        let clock = clock();
        for wrong in [WALL + 3 * HOUR, WALL - HOUR] {
            let during = clock.read(wrong, HOUR);
            assert_eq!((during.now_ms, during.is_trusted), (WALL + HOUR, false));
            assert_eq!(
                (during.wall_error_ms.unsigned_abs(), during.latest_ms),
                (2 * HOUR, wrong.max(WALL + HOUR))
            );
        }
        let after = clock.read(WALL + HOUR + 5_500, HOUR + 5_000);
        assert_eq!((after.now_ms, after.is_trusted), (WALL + HOUR + 5_500, true));
        assert_eq!((clock.history_length_ms(HOUR, after), clock.merge_jumps(&[])), (HOUR, Vec::new()));
    }

    #[test]
    fn history_ages_by_elapsed_time_across_a_lasting_jump() {
        let clock = clock();
        let ahead = |uptime_ms| clock.read(WALL + 2 * HOUR + uptime_ms, uptime_ms);
        assert!(!ahead(10 * MINUTE).is_trusted);
        let adopted = ahead(11 * MINUTE);
        assert_eq!((adopted.now_ms, adopted.is_trusted), (WALL + 2 * HOUR + 11 * MINUTE, true));
        let oldest = |now: ClockReading| now.now_ms - clock.history_length_ms(HOUR, now);
        assert_eq!(oldest(ahead(65 * MINUTE)), WALL + 5 * MINUTE);
        assert_eq!(oldest(ahead(80 * MINUTE)), WALL + 2 * HOUR + 20 * MINUTE);
        clock.read(WALL + 5 * HOUR, 5 * HOUR);
        clock.read(WALL + 5 * HOUR + MINUTE, 5 * HOUR + MINUTE);
        let wrong = ClockJump {
            start_ms: WALL + 10 * MINUTE,
            end_ms: WALL + 7 * HOUR + MINUTE,
            skipped_ms: 2 * HOUR,
        };
        assert_eq!(clock.merge_jumps(&[]), [wrong], "the return to the right time covers all wrong ones");
    }

    #[test]
    fn nothing_ages_right_after_a_start() {
        let clock = clock();
        let length = |keep_ms, age_ms| clock.history_length_ms(keep_ms, clock.read(WALL + age_ms, age_ms));
        assert_eq!(
            [length(0, 0), length(HOUR, 0), length(500, 500), length(HOUR, MINUTE)],
            [0, WALL, 500, HOUR]
        );
    }

    #[test]
    fn majority_overrules_the_own_clock_for_good() {
        let clock = clock();
        let right = (WALL - HOUR) as i64;
        clock.compare(&mut [WALL as i64, right], 3, clock.read(WALL, 0));
        assert!(clock.read(WALL, 0).is_trusted, "one other node is no majority");
        clock.compare(&mut [WALL as i64, right, right], 3, clock.read(WALL, 0));
        for uptime_ms in [0, HOUR] {
            let now = clock.read(WALL + uptime_ms, uptime_ms);
            assert_eq!((now.now_ms, now.wall_error_ms), (WALL - HOUR + uptime_ms, HOUR as i64));
            assert!(!now.is_trusted);
        }
    }
}
