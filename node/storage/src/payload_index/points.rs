//! Geographic points, stored as a column of latitudes and a column of longitudes.
//!
//! The index finds the rows with a latitude and a longitude in the region's ranges. If a row has one point,
//! the columns contain it exactly, and it is compared with the region. If a row has several points, the
//! columns do not connect latitudes with longitudes, so its payload decides.

use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::geo::{Point, Region};
use tantivy::fastfield::Column;

use super::numbers::{AcceptedValues, scan};

/// The points of a field; without columns, no row has a point.
pub(super) struct Points {
    pub(super) lat: Option<Column<f64>>,
    pub(super) lon: Option<Column<f64>>,
}

impl Points {
    /// Returns the rows that surely have a point in the region, and a superset with the rows that may have
    /// one.
    pub(super) fn within(&self, region: &Region, rows: u32) -> (Bitset, Bitset) {
        let mut sure = Bitset::new(rows as usize);
        let mut maybe = Bitset::new(rows as usize);
        let (Some(lat), Some(lon)) = (&self.lat, &self.lon) else { return (sure, maybe) };
        let mut candidates = Bitset::new(rows as usize);
        let mut lon_matches = Bitset::new(rows as usize);
        scan(lat, &AcceptedValues::Range(region.lat_range()), rows, &mut candidates);
        for range in region.lon_ranges() {
            scan(lon, &AcceptedValues::Range(range), rows, &mut lon_matches);
        }
        candidates.and(&lon_matches);
        for row in candidates.iter() {
            meter::charge(50);
            match (single_value(lat, row), single_value(lon, row)) {
                (Some(lat), Some(lon)) if Point::new(lat, lon).is_ok_and(|point| region.contains(point)) => {
                    sure.insert(row);
                }
                (Some(_), Some(_)) => {}
                _ => {
                    maybe.insert(row);
                }
            }
        }
        maybe.or(&sure);
        (sure, maybe)
    }
}

/// Returns the value of a row with exactly one value.
fn single_value(column: &Column<f64>, row: u32) -> Option<f64> {
    let mut values = column.values_for_doc(row);
    let first = values.next()?;
    values.next().is_none().then_some(first)
}
