//! Intervals, areas, rules and transformations of a page, in points.

use super::lines::Rule;

/// Rules within this many points touch each other.
pub const RULE_GAP: f32 = 3.0;

pub type Interval = (f32, f32);
/// Horizontal and vertical.
pub type Region = [Interval; 2];

/// Joins the pieces of each line, and sorts the lines by their positions.
pub fn joined_rules(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.sort_by(|a, b| a.at.total_cmp(&b.at));
    let mut joined = Vec::new();
    for line in rules.chunk_by_mut(|a, b| b.at - a.at < 1.0) {
        let at = line[0].at;
        line.sort_by(|a, b| a.start.total_cmp(&b.start));
        for rule in line {
            match joined.last_mut() {
                Some(Rule { end, at: own, .. }) if *own == at && rule.start < *end + RULE_GAP => {
                    *end = end.max(rule.end);
                }
                _ => joined.push(Rule { at, ..*rule }),
            }
        }
    }
    joined
}

pub fn overlap(a: Interval, b: Interval) -> bool {
    a.0 < b.1 && b.0 < a.1
}

pub fn hull(intervals: impl IntoIterator<Item = Interval>) -> Interval {
    intervals.into_iter().fold((f32::MAX, f32::MIN), |all, next| (all.0.min(next.0), all.1.max(next.1)))
}

pub fn reaches(rule: &Rule, place: f32) -> bool {
    (rule.start - RULE_GAP..rule.end + RULE_GAP).contains(&place)
}

pub fn touches(a: &Region, b: &Region) -> bool {
    overlap(a[0], b[0]) && overlap(a[1], b[1])
}

pub fn add_region(regions: &mut Vec<Region>, mut new: Region) {
    while let Some(index) = regions.iter().position(|region| touches(region, &new)) {
        let region = regions.swap_remove(index);
        new = [0, 1].map(|axis| hull([region[axis], new[axis]]));
    }
    regions.push(new);
}

/// An affine transformation, in the order of the operator `cm`.
#[derive(Clone, Copy)]
pub struct Matrix(pub [f32; 6]);

impl Default for Matrix {
    fn default() -> Matrix {
        Matrix([1.0, 0.0, 0.0, 1.0, 0.0, 0.0])
    }
}

impl Matrix {
    /// Returns the transformation that applies `inner` first.
    pub fn after(self, Matrix(inner): Matrix) -> Matrix {
        let [a, b, c, d, e, f] = self.0;
        let [g, h, i, j, x, y] = inner;
        Matrix([
            g * a + h * c,
            g * b + h * d,
            i * a + j * c,
            i * b + j * d,
            x * a + y * c + e,
            x * b + y * d + f,
        ])
    }

    pub fn apply(self, x: f32, y: f32) -> [f32; 2] {
        let [.., x, y] = self.moved(x, y).0;
        [x, y]
    }

    /// Returns the area around the square of an image.
    pub fn area(self) -> Area {
        area_around(
            [(0.0, 0.0), (0.0, 1.0), (1.0, 0.0), (1.0, 1.0)].into_iter().map(|(x, y)| self.apply(x, y)),
        )
    }

    pub fn inverse(self) -> Matrix {
        let [a, b, c, d, e, f] = self.0;
        Matrix([d, -b, -c, a, c * f - d * e, b * e - a * f].map(|value| value / (a * d - b * c)))
    }

    pub fn moved(self, x: f32, y: f32) -> Matrix {
        self.after(Matrix([1.0, 0.0, 0.0, 1.0, x, y]))
    }
}

/// Left, bottom, right and top.
pub type Area = [f32; 4];

pub fn area_around(points: impl Iterator<Item = [f32; 2]>) -> Area {
    points.fold([f32::MAX, f32::MAX, f32::MIN, f32::MIN], |[left, bottom, right, top], [x, y]| {
        [left.min(x), bottom.min(y), right.max(x), top.max(y)]
    })
}

pub fn contains([left, bottom, right, top]: Area, [x, y]: [f32; 2], margin: f32) -> bool {
    (left - margin..=right + margin).contains(&x) && (bottom - margin..=top + margin).contains(&y)
}

pub fn intersection(a: Area, b: Area) -> Area {
    [a[0].max(b[0]), a[1].max(b[1]), a[2].min(b[2]), a[3].min(b[3])]
}

pub fn is_empty([left, bottom, right, top]: Area) -> bool {
    right <= left || top <= bottom
}
