//! Calendar intervals for date histograms: days, weeks, months, quarters and years of the proleptic Gregorian
//! calendar, for all 64-bit microsecond timestamps.

use time::{Date, Duration, OffsetDateTime};

use super::Zone;

/// Microseconds per day.
const MICROS_PER_DAY: i64 = 86_400_000_000;
/// The calendar repeats after 400 years, including the days of the week.
const DAYS_PER_CYCLE: i64 = 146_097;

/// A calendar unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// From midnight to midnight.
    Day,
    /// Seven days, starting on Monday.
    Week,
    /// 28 to 31 days, starting on the first.
    Month,
    /// Three months.
    Quarter,
    /// Twelve months, starting in January.
    Year,
}

/// The intervals of a date histogram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DateIntervals {
    /// A calendar unit, or a fixed width in microseconds.
    pub step: Result<Unit, i64>,
    /// The time zone. A fixed width requires a fixed offset.
    pub zone: Zone,
}

impl DateIntervals {
    /// Returns the start of the interval that contains `micros`, or the smallest timestamp if the start is
    /// out of range.
    pub fn interval_start(&self, micros: i64) -> i64 {
        let local = micros.saturating_add(self.zone.offset_at(micros));
        let start = match self.step {
            Err(width) => local.div_euclid(width.max(1)).saturating_mul(width.max(1)),
            Ok(unit) => {
                first_day_of_unit(unit, local.div_euclid(MICROS_PER_DAY)).saturating_mul(MICROS_PER_DAY)
            }
        };
        start.saturating_sub(self.zone.offset_of_local(start))
    }

    /// Returns the start of the interval after the one that starts at `start`, or `None` if it is out of
    /// range.
    pub fn next_start(&self, start: i64) -> Option<i64> {
        let local = start.checked_add(self.zone.offset_at(start))?;
        let next = match self.step {
            Err(width) => local.checked_add(width.max(1))?,
            Ok(unit) => {
                // A zone can skip the first day of a unit.
                let first_day = first_day_of_unit(unit, local.div_euclid(MICROS_PER_DAY));
                first_day_after(unit, first_day).checked_mul(MICROS_PER_DAY)?
            }
        };
        next.checked_sub(self.zone.offset_of_local(next))
    }

    /// Returns whether a partition can have computed a group with this start. In a named zone, the start
    /// differs if the node has another version of the database of zones.
    pub(super) fn is_valid_start(&self, start: i64) -> bool {
        // Near the ends of the range, starts saturate.
        let is_checked = matches!(self.zone, Zone::Named(_)) && (i64::MIN / 2..i64::MAX / 2).contains(&start);
        !is_checked || self.interval_start(start) == start
    }
}

/// Returns the first day of the unit that contains `day`. Days count from 1970-01-01.
fn first_day_of_unit(unit: Unit, day: i64) -> i64 {
    match unit {
        Unit::Day => day,
        Unit::Week => day - i64::from(date_in_cycle(day).weekday().number_days_from_monday()),
        Unit::Month => day - i64::from(date_in_cycle(day).day() - 1),
        Unit::Quarter => {
            let earlier_months = (u8::from(date_in_cycle(day).month()) - 1) % 3;
            let month = first_day_of_unit(Unit::Month, day);
            (0..earlier_months).fold(month, |month, _| first_day_of_unit(Unit::Month, month - 1))
        }
        Unit::Year => day - i64::from(date_in_cycle(day).ordinal() - 1),
    }
}

/// Returns the first day after the unit that starts on `day`.
fn first_day_after(unit: Unit, day: i64) -> i64 {
    let days_max = match unit {
        Unit::Day => 1,
        Unit::Week => 7,
        Unit::Month => 31,
        Unit::Quarter => 92,
        Unit::Year => 366,
    };
    first_day_of_unit(unit, day + days_max)
}

/// Returns the date of a day, moved by whole cycles into the years 1970 to 2369. A `Date` cannot represent
/// all timestamps.
fn date_in_cycle(day: i64) -> Date {
    OffsetDateTime::UNIX_EPOCH.date() + Duration::days(day.rem_euclid(DAYS_PER_CYCLE))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::Value;
    use crate::schema::datetime_micros;

    fn micros(text: &str) -> i64 {
        datetime_micros(&Value::from(text)).unwrap()
    }

    fn start_of(step: Result<Unit, i64>, offset_minutes: i64, timestamp: &str) -> i64 {
        DateIntervals { step, zone: Zone::Fixed(offset_minutes * 60_000_000) }
            .interval_start(micros(timestamp))
    }

    #[test]
    fn calendar_units_start_correctly() {
        let timestamp = "2024-02-29T13:14:15.5Z";
        assert_eq!(start_of(Ok(Unit::Day), 0, timestamp), micros("2024-02-29T00:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Week), 0, timestamp), micros("2024-02-26T00:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Month), 0, timestamp), micros("2024-02-01T00:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Quarter), 0, timestamp), micros("2024-01-01T00:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Year), 0, timestamp), micros("2024-01-01T00:00:00Z"));
        assert_eq!(start_of(Err(3_600_000_000), 0, timestamp), micros("2024-02-29T13:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Year), 0, "1969-12-31T23:59:59Z"), micros("1969-01-01T00:00:00Z"));
    }

    #[test]
    fn days_start_at_local_midnight() {
        assert_eq!(start_of(Ok(Unit::Day), 120, "2024-03-01T22:30:00Z"), micros("2024-03-01T22:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Month), 120, "2024-02-29T22:30:00Z"), micros("2024-02-29T22:00:00Z"));
        assert_eq!(start_of(Ok(Unit::Day), -300, "2024-03-01T04:00:00Z"), micros("2024-02-29T05:00:00Z"));
    }

    fn in_zone(unit: Unit, name: &str) -> DateIntervals {
        DateIntervals { step: Ok(unit), zone: Zone::named(name).unwrap() }
    }

    #[test]
    fn days_follow_the_clocks_of_a_named_zone() {
        for (zone, timestamp, start, hours) in [
            ("Europe/Berlin", "2026-03-29T12:00:00Z", "2026-03-29T00:00:00+01:00", 23),
            ("europe/berlin", "2026-10-25T22:59:59Z", "2026-10-25T00:00:00+02:00", 25),
            ("Asia/Kolkata", "2026-01-01T18:30:00Z", "2026-01-02T00:00:00+05:30", 24),
            // The clocks skip midnight, repeat it, and skip 30 December.
            ("America/Sao_Paulo", "2018-11-04T12:00:00Z", "2018-11-04T01:00:00-02:00", 23),
            ("America/Havana", "2024-11-03T05:30:00Z", "2024-11-03T00:00:00-04:00", 25),
            ("Pacific/Apia", "2011-12-30T09:00:00Z", "2011-12-29T00:00:00-10:00", 24),
            // An offset with seconds.
            ("Africa/Monrovia", "1970-06-01T12:00:00Z", "1970-06-01T00:44:30Z", 24),
            ("UTC", "2026-03-29T12:00:00Z", "2026-03-29T00:00:00Z", 24),
        ] {
            let days = in_zone(Unit::Day, zone);
            let found = days.interval_start(micros(timestamp));
            assert_eq!((days.zone.time_value(found), found), (start.into(), micros(start)), "{zone}");
            assert_eq!(days.next_start(found), Some(found + hours * 3_600_000_000), "{zone}");
        }
        assert!(!in_zone(Unit::Day, "Europe/Berlin").is_valid_start(micros("2026-03-29T00:00:00Z")));
        for unknown in ["", "Berlin", "Etc/Unknown", "../etc/localtime"] {
            assert_eq!(Zone::named(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn intervals_are_consistent_around_each_change_of_each_zone() {
        for name in jiff::tz::TimeZoneDatabase::bundled().available() {
            let Some(Zone::Named(zone)) = Zone::named(name.as_str()) else { panic!("{name}") };
            let changes =
                zone.following(jiff::Timestamp::MIN).map(|change| change.timestamp().as_microsecond());
            let end = micros("2030-01-01");
            let changes = changes.take_while(|change| *change < end).flat_map(|change| [change - 1, change]);
            for time in changes.chain([i64::MIN / 4, i64::MAX / 4]) {
                for unit in [Unit::Day, Unit::Week, Unit::Month] {
                    let intervals = DateIntervals { step: Ok(unit), zone: Zone::Named(zone.clone()) };
                    let start = intervals.interval_start(time);
                    let next = intervals.next_start(start).unwrap();
                    assert!(start <= time && start < next, "{name} at {time}");
                    assert!(
                        intervals.is_valid_start(start) && intervals.is_valid_start(next),
                        "{name} at {time}"
                    );
                }
            }
        }
        for time in [i64::MIN, i64::MAX] {
            let years = in_zone(Unit::Year, "America/New_York");
            assert!(years.is_valid_start(years.interval_start(time)));
        }
    }

    proptest! {
        #[test]
        fn intervals_contain_their_timestamps(micros in any::<i64>(), offset in -1_080i64..1_080) {
            for step in [Ok(Unit::Day), Ok(Unit::Week), Ok(Unit::Month), Ok(Unit::Quarter), Ok(Unit::Year), Err(7)] {
                let intervals = DateIntervals { step, zone: Zone::Fixed(offset * 60_000_000) };
                let start = intervals.interval_start(micros);
                let is_near_limit = !(i64::MIN / 2..i64::MAX / 2).contains(&micros);
                prop_assert!(is_near_limit || start <= micros && micros - start < 367 * MICROS_PER_DAY);
                prop_assert!(is_near_limit || intervals.interval_start(start) == start);
                let Some(next) = intervals.next_start(start).filter(|_| !is_near_limit) else { continue };
                prop_assert!(next > micros && intervals.interval_start(next) == next && intervals.interval_start(next - 1) == start);
            }
        }

        #[test]
        fn months_match_the_calendar(day in -1_000_000i64..1_000_000) {
            let date = time::Date::from_julian_day(i32::try_from(day + 2_440_588).unwrap()).unwrap();
            let first = date.replace_day(1).unwrap();
            prop_assert_eq!(first_day_of_unit(Unit::Month, day), i64::from(first.to_julian_day()) - 2_440_588);
        }
    }
}
