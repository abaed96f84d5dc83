//! Time zones of date histograms. Named zones use the IANA database within the binary, never that of the
//! operating system, so all nodes of a version compute the same groups.
//!
//! A **local** time is the number of microseconds since 1970-01-01T00:00:00 on the clocks of the zone.

use flotilla_meter as meter;
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};

use super::time_value;
use crate::record::Value;

const MICROS_PER_SECOND: i64 = 1_000_000;

/// The time zone in which days start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Zone {
    /// A constant offset from UTC in microseconds, positive to the east.
    Fixed(i64),
    /// A zone of the IANA database. Outside the years -9999 to 9999, its offset is constant.
    Named(TimeZone),
}

impl Zone {
    /// Returns the zone with this name, such as `Europe/Berlin`, in any case.
    pub fn named(name: &str) -> Option<Zone> {
        TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown()).map(Zone::Named)
    }

    /// Returns the offset from UTC at a time. Both are in microseconds.
    pub(super) fn offset_at(&self, micros: i64) -> i64 {
        match self {
            Zone::Fixed(offset) => *offset,
            Zone::Named(zone) => offset_micros(zone.to_offset(timestamp(micros))),
        }
    }

    /// Returns the offset that converts a local time to the first time at which the clocks show it. If the
    /// clocks skip the local time, this is the time at which they jump.
    pub(super) fn offset_of_local(&self, local: i64) -> i64 {
        let zone = match self {
            Zone::Fixed(offset) => return *offset,
            Zone::Named(zone) => zone,
        };
        meter::charge(200);
        match zone.to_ambiguous_timestamp(Offset::UTC.to_datetime(timestamp(local))).offset() {
            AmbiguousOffset::Unambiguous { offset } | AmbiguousOffset::Fold { before: offset, .. } => {
                offset_micros(offset)
            }
            AmbiguousOffset::Gap { before, after } => {
                let before_jump = timestamp(local.saturating_sub(offset_micros(after)));
                let jump = zone.following(before_jump).next();
                jump.map_or(offset_micros(before), |jump| {
                    local.saturating_sub(jump.timestamp().as_microsecond())
                })
            }
        }
    }

    /// Returns a time as the value of a group. For a named zone, the text contains the local time and the
    /// offset, if RFC 3339 can represent them.
    pub fn time_value(&self, micros: i64) -> Value {
        let offset = self.offset_at(micros);
        let minutes = offset / (60 * MICROS_PER_SECOND);
        if matches!(self, Zone::Named(_))
            && minutes != 0
            && offset % (60 * MICROS_PER_SECOND) == 0
            && let Value::Text(text) = time_value(micros.saturating_add(offset))
            && let Some(local) = text.strip_suffix('Z')
        {
            let sign = if minutes < 0 { '-' } else { '+' };
            return Value::Text(format!("{local}{sign}{:02}:{:02}", minutes.abs() / 60, minutes.abs() % 60));
        }
        time_value(micros)
    }
}

/// Returns the whole second that contains a time, or the nearest one that the database covers. Offsets change
/// at whole seconds.
fn timestamp(micros: i64) -> Timestamp {
    let nearest = if micros < 0 { Timestamp::MIN } else { Timestamp::MAX };
    Timestamp::from_second(micros.div_euclid(MICROS_PER_SECOND)).unwrap_or(nearest)
}

fn offset_micros(offset: Offset) -> i64 {
    i64::from(offset.seconds()) * MICROS_PER_SECOND
}
