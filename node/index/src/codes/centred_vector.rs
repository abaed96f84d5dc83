//! Queries and rows in the space of the codes: centred and rotated.

use super::dot;
use crate::Distance;
use crate::rotation::Rotation;

/// Lower limit of the factor of the centre in a query for the dot product, relative to their lengths.
const CENTRE_SHARE_MIN: f32 = 0.05;

/// A query or a row after subtraction of the centre and rotation.
///
/// The distance from a query to a row is `factor * (base + add + weight * dot(values, centred row))`, where
/// `add` belongs to the row.
pub(super) struct CentredVector {
    pub(super) values: Vec<f32>,
    pub(super) length: f32,
    /// Part of the distance that is the same for all rows.
    pub(super) base: f32,
    /// Factor of the dot product in the distance.
    pub(super) weight: f32,
    /// Positive factor by which the query was divided.
    pub(super) factor: f32,
}

impl CentredVector {
    /// Centres and rotates a row. `values` is a buffer for the result.
    pub(super) fn of_row(
        row: &[f32],
        centre: &[f32],
        rotation: &Rotation,
        mut values: Vec<f32>,
    ) -> CentredVector {
        values.clear();
        values.extend(row.iter().zip(centre).map(|(value, centre)| value - centre));
        values.resize(centre.len(), 0.0);
        let squared_length = dot(&values, &values);
        rotation.apply(&mut values);
        CentredVector {
            values,
            length: squared_length.sqrt(),
            base: squared_length,
            weight: -2.0,
            factor: 1.0,
        }
    }

    pub(super) fn of_query(
        query: &[f32],
        centre: &[f32],
        rotation: &Rotation,
        distance: Distance,
    ) -> CentredVector {
        if distance == Distance::Euclidean {
            return CentredVector::of_row(query, centre, rotation, Vec::new());
        }
        let factor = if distance == Distance::Dot { query_factor(query, centre) } else { 1.0 };
        let mut values: Vec<f32> =
            query.iter().zip(centre).map(|(value, centre)| value / factor - centre).collect();
        values.resize(centre.len(), 0.0);
        let length = dot(&values, &values).sqrt();
        let base = f32::from(distance == Distance::Cosine) - dot(&values, centre);
        rotation.apply(&mut values);
        CentredVector { values, length, base, weight: -1.0, factor }
    }

    /// Returns the values scaled to length 1, or zeros if that is not possible.
    pub(super) fn direction(&self) -> Vec<f32> {
        let scale = self.length.recip();
        let is_sound = self.length.is_finite() && scale.is_finite();
        self.values.iter().map(|value| if is_sound { value * scale } else { 0.0 }).collect()
    }
}

/// Returns the positive multiple of the centre that is nearest to the query. The length of a query has no
/// effect on the order of dot products, but a short query would be lost in the difference from the centre.
fn query_factor(query: &[f32], centre: &[f32]) -> f32 {
    let squared_centre = dot(centre, centre);
    let factor_min = CENTRE_SHARE_MIN * dot(query, query).sqrt() / squared_centre.sqrt();
    let factor = (dot(query, centre) / squared_centre).max(factor_min);
    if factor.is_normal() && factor > 0.0 { factor } else { 1.0 }
}
