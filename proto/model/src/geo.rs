//! Geographic points, circles, boxes and polygons. Replicas evaluate a delete by such a condition
//! independently, so the results must be equal on all of them.
//!
//! **Points.** A point is a map with the numbers `lat` and `lon`, in degrees, or a list of exactly two
//! numbers, longitude first as in GeoJSON. A field may contain a list of points. A list of two numbers is
//! always one point. Latitudes range from -90 to 90, longitudes from -180 to 180. The longitudes -180 and 180
//! are the same meridian, stored as 180.
//!
//! **Distances** are great-circle distances on a sphere with the mean radius of the earth
//! ([`EARTH_RADIUS_M`]), by the haversine formula (Sinnott, "Virtues of the haversine", 1984). They differ
//! from distances on the ellipsoid by at most about 0.5 %. **Boxes** extend from a southern to a northern
//! parallel, and from a western meridian eastwards to an eastern one, including the edges. A box with `left`
//! greater than `right` crosses the 180 degree meridian. At the poles, the longitude of the point counts,
//! too.
//!
//! **Reproducibility.** Comparisons use only additions, multiplications, divisions, and the sine and cosine
//! of [`libm`], which do not depend on the platform. They compare haversines, not distances.

use std::f64::consts::PI;
use std::ops::RangeInclusive;

use flotilla_meter as meter;

use crate::limits::FILTER_VALUES_MAX;
use crate::record::{Payload, Value, any_item, visit_fields};

/// Mean radius of the earth in metres: (2 * equatorial radius + polar radius) / 3 (IUGG).
pub const EARTH_RADIUS_M: f64 = 6_371_008.8;

/// Margin in degrees around the bounding box of a circle, about 1 m. Much larger than the rounding error.
const MARGIN: f64 = 1e-5;

/// A point on the earth.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    lat: f64,
    lon: f64,
}

impl Point {
    /// Creates a point from degrees.
    ///
    /// # Errors
    /// A coordinate is out of range.
    pub fn new(lat: f64, lon: f64) -> Result<Point, String> {
        check_degrees("latitude", lat, 90.0)?;
        check_degrees("longitude", lon, 180.0)?;
        // Normalize -0 to 0 and -180 to 180.
        let lon = if lon == -180.0 { 180.0 } else { lon };
        Ok(Point { lat: lat + 0.0, lon: lon + 0.0 })
    }

    /// Converts a payload value.
    fn of(value: &Value) -> Result<Point, String> {
        match value {
            Value::Map(fields) => Point::new(degrees_in(fields, "lat")?, degrees_in(fields, "lon")?),
            other => Err(format!("a value of type {} is not a point{FORMS}", other.type_name())),
        }
    }

    /// Returns the latitude in degrees.
    pub fn lat(self) -> f64 {
        self.lat
    }

    /// Returns the longitude in degrees, above -180.
    pub fn lon(self) -> f64 {
        self.lon
    }

    /// Returns the great-circle distance to another point, in metres.
    pub fn distance_m(self, other: Point) -> f64 {
        2.0 * EARTH_RADIUS_M * libm::asin(haversine(self, other).min(1.0).sqrt())
    }
}

fn degrees_in(fields: &crate::record::Payload, name: &str) -> Result<f64, String> {
    let value = fields.get(name).ok_or_else(|| format!("`{name}` is missing{FORMS}"))?;
    number(value).ok_or_else(|| format!("`{name}` is of type {}, not a number", value.type_name()))
}

/// The valid notations of a point, for error messages.
const FORMS: &str = "; a point is {\"lat\": .., \"lon\": ..} or [lon, lat]";

fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Int(int) => Some(*int as f64),
        Value::Float(float) => Some(*float),
        _ => None,
    }
}

fn check_degrees(name: &str, degrees: f64, max: f64) -> Result<(), String> {
    // This comparison also rejects NaN.
    if (-max..=max).contains(&degrees) {
        return Ok(());
    }
    Err(format!("the {name} must be -{max} to {max}, got {degrees}"))
}

fn radians(degrees: f64) -> f64 {
    degrees * (PI / 180.0)
}

/// Returns the cosine of a latitude. Exactly 0 at the poles, where all meridians meet.
fn cos_lat(lat: f64) -> f64 {
    if lat.abs() == 90.0 { 0.0 } else { libm::cos(radians(lat)) }
}

/// Returns the haversine of the angle between two points. It increases with their distance.
fn haversine(a: Point, b: Point) -> f64 {
    let lon_difference = (a.lon - b.lon).abs();
    let lon_difference = if lon_difference > 180.0 { 360.0 - lon_difference } else { lon_difference };
    let north = libm::sin(radians(a.lat - b.lat) / 2.0);
    let east = libm::sin(radians(lon_difference) / 2.0);
    north * north + cos_lat(a.lat) * cos_lat(b.lat) * (east * east)
}

/// Calls `visit` with each point at `path`, or with an error for each other value that is not null. Stops and
/// returns true as soon as `visit` returns true. The path works as in [`crate::record::visit_values`], except
/// that a list of two numbers at its end is one point.
pub fn visit_points(
    payload: &Payload,
    path: &[String],
    visit: &mut impl FnMut(Result<Point, String>) -> bool,
) -> bool {
    visit_fields(payload, path, &mut |value, rest| descend(value, rest, visit))
}

/// Like [`visit_points`], for the remaining steps below a value.
pub(crate) fn descend(
    value: &Value,
    path: &[String],
    visit: &mut impl FnMut(Result<Point, String>) -> bool,
) -> bool {
    match (value, path.split_first()) {
        (Value::List(items), step) => match pair(items).filter(|_| step.is_none()) {
            Some((lon, lat)) => visit(Point::new(lat, lon)),
            None => any_item(items, |item| descend(item, path, visit)),
        },
        (Value::Map(fields), Some(_)) => visit_points(fields, path, visit),
        (Value::Null, _) | (_, Some(_)) => false,
        (value, None) => visit(Point::of(value)),
    }
}

/// Returns `None` unless the value is one valid point, in either notation.
pub(crate) fn single_point(value: &Value) -> Option<Point> {
    match value {
        Value::List(items) => pair(items).and_then(|(lon, lat)| Point::new(lat, lon).ok()),
        other => Point::of(other).ok(),
    }
}

/// Returns the two numbers of a list that represents a point.
fn pair(items: &[Value]) -> Option<(f64, f64)> {
    let [first, second] = items else { return None };
    Some((number(first)?, number(second)?))
}

/// An invalid argument of a geographic condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadArgument {
    /// Name of the argument, such as `lat`.
    pub name: &'static str,
    /// Why it is invalid.
    pub why: String,
}

/// An area on the earth.
#[derive(Clone, Debug, PartialEq)]
pub enum Region {
    /// The points within a distance of a center.
    Circle {
        /// The center, given in degrees.
        center: Point,
        /// The radius in metres.
        radius_m: f64,
        /// The haversine of the radius.
        most: f64,
    },
    /// The points between two parallels, and between two meridians in eastward direction.
    Box {
        /// The northern parallel.
        top: f64,
        /// The western meridian.
        left: f64,
        /// The southern parallel.
        bottom: f64,
        /// The eastern meridian.
        right: f64,
    },
    /// The points inside the first ring, and outside the others.
    Polygon(Vec<Ring>),
}

/// The corners of a closed line, each as latitude and longitude in degrees. The last corner is connected to
/// the first one.
pub type Ring = Vec<[f64; 2]>;

/// Returns whether a point lies inside a ring, or `None` if it lies on an edge. Counts the edges that cross
/// the parallel east of the point (Shimrat, "Algorithm 112", CACM 1962).
fn is_inside(ring: &[[f64; 2]], Point { lat, lon }: Point) -> Option<bool> {
    meter::charge(3 * ring.len());
    let mut is_inside = false;
    for ([lat_a, lon_a], [lat_b, lon_b]) in ring.iter().zip(ring.iter().cycle().skip(1)) {
        let side = (lon_b - lon_a) * (lat - lat_a) - (lat_b - lat_a) * (lon - lon_a);
        if side == 0.0 && is_between(lat, *lat_a, *lat_b) && is_between(lon, *lon_a, *lon_b) {
            return None;
        }
        is_inside ^= (*lat_a > lat) != (*lat_b > lat) && (side > 0.0) == (lat_b > lat_a);
    }
    Some(is_inside)
}

fn is_between(value: f64, a: f64, b: f64) -> bool {
    (a.min(b)..=a.max(b)).contains(&value)
}

/// Returns the range of the latitudes (`axis` 0) or longitudes (1) of a polygon.
fn extent(rings: &[Ring], axis: usize) -> RangeInclusive<f64> {
    meter::charge(3 * rings.first().map_or(0, Vec::len));
    let degrees = rings.iter().take(1).flatten().map(|corner| corner[axis] + 0.0);
    degrees.clone().fold(f64::INFINITY, f64::min)..=degrees.fold(f64::NEG_INFINITY, f64::max)
}

impl Region {
    /// Creates a circle with a radius in metres.
    ///
    /// # Errors
    /// The first invalid argument.
    pub fn circle(lat: f64, lon: f64, radius_m: f64) -> Result<Region, BadArgument> {
        argument("lat", check_degrees("latitude", lat, 90.0))?;
        let center = argument("lon", Point::new(lat, lon))?;
        if !(radius_m.is_finite() && radius_m >= 0.0) {
            let why = format!("the radius must be 0 metres or more, got {radius_m}");
            return Err(BadArgument { name: "radius_m", why });
        }
        let angle = radius_m / EARTH_RADIUS_M;
        let half = libm::sin(angle / 2.0);
        let most = if angle >= PI { 1.0 } else { half * half };
        Ok(Region::Circle { center, radius_m, most })
    }

    /// Creates a box from latitude `bottom` to `top`, and from longitude `left` eastwards to `right`.
    ///
    /// # Errors
    /// The first invalid argument.
    pub fn rectangle(top: f64, left: f64, bottom: f64, right: f64) -> Result<Region, BadArgument> {
        argument("top", check_degrees("latitude", top, 90.0))?;
        argument("left", check_degrees("longitude", left, 180.0))?;
        argument("bottom", check_degrees("latitude", bottom, 90.0))?;
        argument("right", check_degrees("longitude", right, 180.0))?;
        if bottom > top {
            let why = format!("the bottom must not lie north of the top, {top}, got {bottom}");
            return Err(BadArgument { name: "bottom", why });
        }
        // Normalize -0 to 0, because columns distinguish them.
        let [top, left, bottom, right] = [top, left, bottom, right].map(|degrees| degrees + 0.0);
        Ok(Region::Box { top, left, bottom, right })
    }

    /// Creates a polygon from its exterior ring and its holes. Edges are straight lines in latitude and
    /// longitude, so they do not cross the 180 degree meridian.
    ///
    /// # Errors
    /// A ring has fewer than 3 corners, all have more than [`FILTER_VALUES_MAX`], or a corner is invalid.
    pub fn polygon(rings: &[Ring]) -> Result<Region, BadArgument> {
        let fewest = rings.iter().map(Vec::len).min().unwrap_or(0);
        let total = rings.iter().map(Vec::len).sum::<usize>();
        meter::charge(10 * total);
        if fewest < 3 {
            return Err(BadArgument {
                name: "rings",
                why: format!("a ring must have at least 3 corners, got {fewest}"),
            });
        }
        if total > FILTER_VALUES_MAX {
            let why = format!("a polygon must have at most {FILTER_VALUES_MAX} corners, got {total}");
            return Err(BadArgument { name: "rings", why });
        }
        rings
            .iter()
            .flatten()
            .try_for_each(|[lat, lon]| argument("rings", Point::new(*lat, *lon)).map(drop))?;
        Ok(Region::Polygon(rings.to_vec()))
    }

    /// Returns whether the region contains a point. The border belongs to a circle and to a box, but not to a
    /// polygon.
    pub fn contains(&self, point: Point) -> bool {
        match self {
            Region::Circle { center, most, .. } => haversine(*center, point).min(1.0) <= *most,
            Region::Box { top, left, bottom, right } => {
                let is_between = (*bottom..=*top).contains(&point.lat);
                is_between && meridians(*left, *right).iter().any(|range| range.contains(&point.lon))
            }
            Region::Polygon(rings) => {
                rings.iter().enumerate().all(|(number, ring)| is_inside(ring, point) == Some(number == 0))
            }
        }
    }

    /// Returns a range that contains the latitudes of all points in the region.
    pub fn lat_range(&self) -> RangeInclusive<f64> {
        match self {
            Region::Circle { center, radius_m, .. } => {
                let radius_degrees = degrees_of(*radius_m);
                (center.lat - radius_degrees).max(-90.0)..=(center.lat + radius_degrees).min(90.0)
            }
            Region::Box { top, bottom, .. } => *bottom..=*top,
            Region::Polygon(rings) => extent(rings, 0),
        }
    }

    /// Returns ranges that contain the longitudes of all points in the region.
    pub fn lon_ranges(&self) -> Vec<RangeInclusive<f64>> {
        match self {
            Region::Circle { center, radius_m, .. } => longitudes_around(*center, degrees_of(*radius_m)),
            Region::Box { left, right, .. } => meridians(*left, *right),
            Region::Polygon(rings) => vec![extent(rings, 1)],
        }
    }
}

fn argument<T>(name: &'static str, result: Result<T, String>) -> Result<T, BadArgument> {
    result.map_err(|why| BadArgument { name, why })
}

/// Converts a radius in metres to degrees, plus a margin.
fn degrees_of(radius_m: f64) -> f64 {
    (radius_m / EARTH_RADIUS_M).min(PI) * (180.0 / PI) + MARGIN
}

/// Returns all longitudes from `left` eastwards to `right`.
fn meridians(left: f64, right: f64) -> Vec<RangeInclusive<f64>> {
    if left <= right {
        // Points on the 180 degree meridian have the longitude 180.
        if left == -180.0 { vec![left..=right, 180.0..=180.0] } else { vec![left..=right] }
    } else {
        vec![left..=180.0, -180.0..=right]
    }
}

/// Returns longitude ranges that contain a circle with this radius in degrees. A circle that contains a pole
/// covers all longitudes.
fn longitudes_around(center: Point, radius_degrees: f64) -> Vec<RangeInclusive<f64>> {
    let all = vec![-180.0..=180.0];
    if center.lat.abs() + radius_degrees >= 90.0 {
        return all;
    }
    let east = libm::asin((libm::sin(radians(radius_degrees)) / cos_lat(center.lat)).min(1.0)) * (180.0 / PI)
        + MARGIN;
    let from = center.lon - east;
    let to = center.lon + east;
    match (from <= -180.0, to >= 180.0) {
        (true, true) => all,
        (true, false) => vec![-180.0..=to, (from + 360.0).min(180.0)..=180.0],
        (false, true) => vec![from..=180.0, -180.0..=(to - 360.0).max(-180.0)],
        (false, false) => vec![from..=to],
    }
}

#[cfg(test)]
mod tests;
