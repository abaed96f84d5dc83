//! Selects the links of a vertex from its candidates.
//!
//! A selected link **shadows** a further candidate if it is nearer to the candidate than the vertex is: a
//! search reaches the candidate through that link. The essential links are those without a shadow, as in
//! algorithm 4 of the HNSW paper, so they lead in different directions. Candidates with few shadows fill the
//! remaining slots, because a search checks the sketches of all slots at once.

use super::cells::Candidate;
use super::metric::RowMetric;
use super::query_distance::QueryDistance as _;

/// A candidate that is not selected yet.
#[derive(Clone, Copy)]
struct Shadowed {
    candidate: Candidate,
    /// Number of selected links that it was compared with, and of the shadows among them.
    compared: usize,
    shadows: usize,
}

impl Shadowed {
    fn new(candidate: Candidate) -> Shadowed {
        Shadowed { candidate, compared: 0, shadows: 0 }
    }
}

/// Selects links between the members of a layer.
pub(super) struct LinkSelector<'a, M> {
    metric: &'a M,
    /// The row of each member.
    rows: &'a [u32],
    selected: Vec<Candidate>,
    selected_rows: Vec<u32>,
    remaining: Vec<Shadowed>,
}

impl<'a, M: RowMetric> LinkSelector<'a, M> {
    pub(super) fn new(metric: &'a M, rows: &'a [u32]) -> Self {
        LinkSelector { metric, rows, selected: Vec::new(), selected_rows: Vec::new(), remaining: Vec::new() }
    }

    /// Starts the selection for a vertex. Its candidates are sorted by distance.
    pub(super) fn start(&mut self, candidates: impl Iterator<Item = Candidate>) {
        self.selected.clear();
        self.selected_rows.clear();
        self.remaining.clear();
        self.remaining.extend(candidates.map(Shadowed::new));
        if let Some(first) = self.remaining.first() {
            let probe = self.metric.from(self.rows[first.candidate.member() as usize]);
            self.remaining
                .iter()
                .for_each(|next| probe.prefetch_row(self.rows[next.candidate.member() as usize]));
        }
    }

    /// Selects candidates with at most `shadows_max` shadows, nearest first, until there are `count` links.
    /// Returns all links in the order of their selection.
    pub(super) fn select(&mut self, shadows_max: usize, count: usize) -> &[Candidate] {
        let LinkSelector { metric, rows, selected, selected_rows, remaining } = self;
        remaining.retain_mut(|next| {
            if selected.len() >= count || next.shadows > shadows_max {
                return true;
            }
            let row = rows[next.candidate.member() as usize];
            let distance = next.candidate.distance();
            let mut probe = metric.from(row);
            while next.shadows <= shadows_max && next.compared < selected.len() {
                let links = &selected[next.compared..];
                // A last group of fewer than four repeats a row, which is faster than single distances.
                let four = std::array::from_fn(|i| selected_rows[next.compared + i.min(links.len() - 1)]);
                for (link, between) in links.iter().zip(probe.four(four)) {
                    next.shadows += usize::from(between < distance && link.distance() <= distance);
                    next.compared += 1;
                }
            }
            if next.shadows > shadows_max {
                return true;
            }
            selected.push(next.candidate);
            selected_rows.push(row);
            false
        });
        &self.selected
    }

    /// Returns up to `count` of these candidates that no selected link shadows. They do not join the
    /// selection.
    pub(super) fn unshadowed(&mut self, candidates: &[Candidate], count: usize) -> Vec<u32> {
        let candidates = candidates.iter().map(|candidate| Shadowed::new(*candidate));
        let remaining = std::mem::replace(&mut self.remaining, candidates.collect());
        let len = self.selected.len();
        self.select(0, len + count);
        self.remaining = remaining;
        self.selected_rows.truncate(len);
        self.selected.drain(len..).map(Candidate::member).collect()
    }
}
