//! Sorts the shapes of a slide as a reader follows them: rows from the top, and within a row from the left
//! (the recursive X-Y cut of Nagy and Seth, 1984).

/// The horizontal and the vertical interval.
pub type Place = [[f64; 2]; 2];

/// The share of its size by which a shape can overlap each neighbor.
const OVERLAP: f64 = 0.2;

/// Shapes without a place are last.
pub fn sorted<T>(shapes: impl Iterator<Item = (Option<Place>, T)>) -> impl Iterator<Item = T> {
    let core = |[start, end]: [f64; 2]| [start + OVERLAP * (end - start), end - OVERLAP * (end - start)];
    let shapes = shapes.map(|(place, shape)| (place.map_or([[f64::MAX; 2]; 2], |own| own.map(core)), shape));
    let mut shapes = Vec::from_iter(shapes);
    cut(&mut shapes, 1, false);
    shapes.into_iter().map(|(_, shape)| shape)
}

/// `is_last`: whether the other axis has no gap.
fn cut<T>(shapes: &mut [(Place, T)], axis: usize, is_last: bool) {
    shapes.sort_by(|a, b| a.0[axis][0].total_cmp(&b.0[axis][0]));
    let mut end = f64::MIN;
    let count = shapes.len();
    let groups = shapes.chunk_by_mut(|a, b| {
        end = end.max(a.0[axis][1]);
        b.0[axis][0] < end
    });
    for group in groups.filter(|group| group.len() > 1) {
        if group.len() < count || !is_last {
            cut(group, 1 - axis, true);
        } else {
            group.sort_by(|a, b| a.0[1][0].total_cmp(&b.0[1][0]));
        }
    }
}

/// Returns the share of `inner` that `outer` covers.
pub fn covered(inner: Place, outer: Place) -> f64 {
    let shared = |axis: usize| inner[axis][1].min(outer[axis][1]) - inner[axis][0].max(outer[axis][0]);
    (0..2).map(|axis| shared(axis).max(0.0) / (inner[axis][1] - inner[axis][0]).max(1e-9)).product()
}
