//! Builds a graph layer by layer, from the top down, with several threads.
//!
//! 1. Matrix products find near candidates for every vertex of a layer ([`cells`](super::cells)).
//! 2. Each vertex selects links from its candidates ([`links`](super::links)).
//! 3. Each vertex selects again, from these links and from the vertices that selected it.
//! 4. Near candidates alone would not connect clusters that are far apart. So each vertex also gets a few
//!    **far links**, to further cells in directions that its other links do not cover. A vertex of the layer
//!    above keeps its longest links from there.
//!
//! By the dot product, all rows of a region can be nearest to the same long rows elsewhere, which leaves no
//! links within the region. So for rows of different lengths, the build also selects some links by Euclidean
//! distance.
//!
//! No step depends on the order in which vertices are processed, so the graph is the same with any number of
//! threads.

use super::cells::{Candidate, CellOptions, CellQuery, Cells, Neighbourhood};
use super::code_metric::CodeMetric;
use super::format::{Graph, LayerParts};
use super::layer::{LAYERS_MAX, NONE};
use super::links::LinkSelector;
use super::metric::{RowMetric, VectorMetric};
use super::params::HnswBuildParams;
use super::repair::{self, BottomLayer};
use crate::codes::{CodeBuildParams, CodeKind};
use crate::{BuildInput, Cancelled, Codes, Distance, Duplicates};

/// One in this many link slots is reserved for the links from the layer above, and as many for Euclidean
/// links.
const SLOTS_PER_RESERVED_LINK: usize = 4;
/// One in this many link slots may contain a far link. With 100 separate clusters (15,000 x 64, 2026-12),
/// they raised the recall for queries in a deleted cluster from 0.87 to 0.997, and for queries outside of all
/// clusters from 0.72 to 0.97.
const SLOTS_PER_FAR_LINK: usize = 8;
/// Maximum number of shadows of a link in the first selection. For 100,000 x 384 at `ef` 44 (2026-12), the
/// recall was 0.958 with 1 and 0.961 with 3, and the build took 38 % longer.
const FIRST_SHADOWS_MAX: usize = 2;

/// The input of a build.
pub(crate) struct GraphBuilder<'a> {
    pub input: BuildInput<'a>,
    /// The words of the [`Duplicates`] of the rows.
    pub duplicate_words: &'a [u32],
    pub params: &'a HnswBuildParams,
}

/// The links of a vertex, as members of its layer.
struct VertexLinks {
    links: Vec<u32>,
    /// The links after this many only fill free slots.
    essential: usize,
}

/// The members that a vertex may link to.
#[derive(Clone, Default)]
struct LinkCandidates {
    /// The links that it selects from its nearest members, and the members that select it.
    mutual: Vec<Candidate>,
    far_links: Vec<u32>,
}

impl GraphBuilder<'_> {
    /// Builds the graph. It creates scalar codes for the build, unless `codes` contains them.
    pub(crate) fn build(&self, codes: Option<&Codes>) -> Result<Graph, Cancelled> {
        let vectors = VectorMetric::for_links(self.input.rows, self.input.distance);
        match codes {
            Some(codes) if codes.kind() == CodeKind::Scalar => {
                self.build_by(&CodeMetric::new(codes, vectors))
            }
            _ if self.input.distance.supports_codes() => {
                let duplicates = Duplicates::new(self.duplicate_words);
                let params = CodeBuildParams { kind: CodeKind::Scalar, links: 0, seed: self.params.seed };
                self.build_by(&CodeMetric::new(&Codes::build(self.input, duplicates, params)?, vectors))
            }
            _ => self.build_by(&vectors),
        }
    }

    fn build_by<M: RowMetric>(&self, metric: &M) -> Result<Graph, Cancelled> {
        let m = self.params.links();
        let duplicates = Duplicates::new(self.duplicate_words);
        let euclidean = metric.euclidean();
        let compares_directions =
            matches!(self.input.distance, Distance::Cosine | Distance::Dot) && euclidean.is_none();
        let layer_rows = self.layer_rows(duplicates, compares_directions);
        self.input.progress.advance((self.input.rows.len() - layer_rows[0].len()) as u64)?;
        let mut layers = Vec::new();
        let mut links = Vec::new();
        let mut rows_above: &[u32] = &[];
        for (number, rows) in layer_rows.iter().enumerate().rev() {
            let below: Vec<u32> =
                rows_above.iter().map(|row| rows.partition_point(|other| other < row) as u32).collect();
            let is_bottom = number == 0;
            let above = LayerAbove { below: &below, links: &links };
            let own_links = self.link_layer(metric, euclidean.as_ref(), rows, is_bottom, &above)?;
            if !rows_above.is_empty() {
                // The vertices of layer 0 are numbered by their rows.
                let below = if is_bottom { rows_above.to_vec() } else { below };
                let slots = links.iter().flat_map(|vertex| padded(vertex.links.iter().copied(), m));
                layers.push(LayerParts { rows: rows_above.to_vec(), below, links: slots.collect() });
            }
            links = own_links;
            rows_above = rows;
        }
        let links = links.into_iter().map(|vertex| (vertex.essential, vertex.links));
        let mut bottom = BottomLayer::new(self.input.rows.len(), 2 * m, &layer_rows[0], links);
        if let Some(entry) = layer_rows.last().and_then(|rows| rows.first()) {
            repair::make_reachable(&mut bottom, *entry, metric, duplicates, self.input.progress)?;
        }
        layers.push(LayerParts { rows: Vec::new(), below: Vec::new(), links: bottom.slots });
        layers.reverse();
        Ok(Graph::freeze(m, 0, &layers, self.duplicate_words))
    }

    /// Returns the links of each member of a layer.
    fn link_layer<M: RowMetric>(
        &self,
        metric: &M,
        euclidean: Option<&M>,
        rows: &[u32],
        is_bottom: bool,
        above: &LayerAbove<'_>,
    ) -> Result<Vec<VertexLinks>, Cancelled> {
        let slots = if is_bottom { self.params.links_max() } else { self.params.links() };
        let reserved = slots / SLOTS_PER_RESERVED_LINK;
        let linker = LayerLinker { metric, rows, params: self.params, slots, is_bottom, input: self.input };
        let euclidean_links = match euclidean {
            Some(metric) => {
                LayerLinker { metric, slots: reserved, is_bottom: false, ..linker }.link(|_, _| {})?
            }
            None => Vec::new(),
        };
        linker.link(|member, links| {
            links.extend(euclidean_links.get(member as usize).iter().flat_map(|vertex| &vertex.links));
            let links_above = above.links_of(member);
            add_new(links, links_above.clone().skip(links_above.len().saturating_sub(reserved)));
        })
    }

    /// Returns the rows of each layer in ascending order, bottom first. Layer 0 always exists. Only the first
    /// of several equal rows is in a layer. `compares_directions`: the Euclidean distance replaces a product
    /// of rows with equal norms.
    fn layer_rows(&self, duplicates: Duplicates<'_>, compares_directions: bool) -> Vec<Vec<u32>> {
        let mut layers = vec![Vec::new()];
        for row in (0..self.input.rows.len() as u32).filter(|row| duplicates.is_first(*row)) {
            let top = top_layer(self.params.seed, row, self.params.links() as u64);
            layers.resize_with(layers.len().max(top + 1), Vec::new);
            layers[..=top].iter_mut().for_each(|rows| rows.push(row));
        }
        // By the Euclidean distance, a zero vector is nearer to a unit vector than most others are, so it
        // would shadow their links. It gets its only link in the repair. A graph with one layer keeps it,
        // because the entry is then row 0.
        let has_direction = |row: &u32| self.input.rows.row(*row).iter().any(|value| *value != 0.0);
        if compares_directions && layers.get(1).is_some_and(|rows| rows.iter().any(has_direction)) {
            layers.iter_mut().for_each(|rows| rows.retain(has_direction));
            layers.retain(|rows| !rows.is_empty());
        }
        layers
    }
}

/// Returns the highest layer of a row. A row of one layer is in the next with probability 1 / `m`. Uses only
/// integers, so that the result is the same on every machine.
fn top_layer(seed: u64, row: u32, m: u64) -> usize {
    let mut z = seed ^ (u64::from(row) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^= z >> 31;
    let thresholds = std::iter::successors(Some(u64::MAX / m), |threshold| Some(threshold / m));
    thresholds.take(LAYERS_MAX - 1).take_while(|threshold| z < *threshold).count()
}

/// Returns the contents of `slots` link slots.
fn padded(links: impl Iterator<Item = u32>, slots: usize) -> impl Iterator<Item = u32> {
    links.chain(std::iter::repeat(NONE)).take(slots)
}

/// The finished layer above the one that is being linked.
struct LayerAbove<'a> {
    /// For each of its vertices, the member of the lower layer, ascending.
    below: &'a [u32],
    links: &'a [VertexLinks],
}

impl LayerAbove<'_> {
    /// Returns the links that a member of the lower layer has in this layer, longest last, as members of the
    /// lower layer.
    fn links_of(&self, member: u32) -> impl ExactSizeIterator<Item = u32> + Clone {
        let links = self.below.binary_search(&member).map_or(&[][..], |vertex| &self.links[vertex].links);
        links.iter().map(|link| self.below[*link as usize])
    }
}

/// Selects the links of one layer. Its **members** are the positions in `rows`.
struct LayerLinker<'a, M> {
    metric: &'a M,
    rows: &'a [u32],
    params: &'a HnswBuildParams,
    /// Maximum number of links per member.
    slots: usize,
    /// Whether free slots are filled, and the members count as progress.
    is_bottom: bool,
    input: BuildInput<'a>,
}

impl<M: RowMetric> LayerLinker<'_, M> {
    /// Returns the links of each member. `add_reserved` adds the links that a member gets regardless of its
    /// candidates.
    fn link(&self, add_reserved: impl Fn(u32, &mut Vec<u32>) + Sync) -> Result<Vec<VertexLinks>, Cancelled> {
        let candidates = self.candidates()?;
        let members: Vec<u32> = (0..self.rows.len() as u32).collect();
        self.input.map_chunks(&members, |members| {
            let mut selector = LinkSelector::new(self.metric, self.rows);
            let mut sorted = Vec::new();
            let mut reserved = Vec::new();
            let links = members.iter().map(|member| {
                self.input.progress.advance(0)?;
                let LinkCandidates { mutual, far_links } = &candidates[*member as usize];
                sorted.clone_from(mutual);
                sorted.sort_unstable();
                sorted.dedup_by_key(|candidate| candidate.member());
                selector.start(sorted.iter().copied().take(self.params.candidates()));
                reserved.clone_from(far_links);
                add_reserved(*member, &mut reserved);
                Ok(self.final_links(&mut selector, &reserved))
            });
            links.collect()
        })
    }

    /// Returns the candidates of each member.
    fn candidates(&self) -> Result<Vec<LinkCandidates>, Cancelled> {
        let leader_metric = &self.metric.for_cells();
        let options = CellOptions { leader_metric, params: self.params, input: self.input };
        let cells = Cells::new(self.metric, self.rows, &options)?;
        let members = cells.members(self.rows);
        let selections = self.input.map_chunks(&members, |members| {
            let queries: Vec<CellQuery> = members.iter().map(|(_, query)| *query).collect();
            let neighbourhoods =
                cells.neighbourhoods(&queries, self.params.candidates(), self.input.progress)?;
            let mut selector = LinkSelector::new(self.metric, self.rows);
            let selections =
                members.iter().zip(neighbourhoods).map(|((member, _), Neighbourhood { near, mut far })| {
                    self.input.progress.advance(0)?;
                    selector.start(near.into_iter().filter(|candidate| candidate.member() != *member));
                    selector.select(0, self.slots);
                    // By the dot product, a row need not be among its own nearest rows.
                    far.retain(|candidate| candidate.member() != *member);
                    let far_links = selector.unshadowed(&far, self.slots / SLOTS_PER_FAR_LINK);
                    Ok(LinkCandidates {
                        mutual: selector.select(FIRST_SHADOWS_MAX, self.slots).to_vec(),
                        far_links,
                    })
                });
            let selections = selections.collect::<Result<Vec<_>, Cancelled>>()?;
            self.input.progress.advance(if self.is_bottom { members.len() as u64 } else { 0 })?;
            Ok(selections)
        })?;
        drop(cells);
        let mut candidates = vec![LinkCandidates::default(); self.rows.len()];
        for ((member, _), selection) in members.iter().zip(selections) {
            for link in &selection.mutual {
                candidates[link.member() as usize].mutual.push(Candidate::new(*member, link.distance()));
            }
            let own = &mut candidates[*member as usize];
            own.mutual.extend(selection.mutual);
            own.far_links = selection.far_links;
        }
        Ok(candidates)
    }

    fn final_links(&self, selector: &mut LinkSelector<'_, M>, reserved: &[u32]) -> VertexLinks {
        let near_links = selector.select(0, self.slots - reserved.len());
        let mut links = Vec::with_capacity(self.slots);
        add_new(&mut links, near_links.iter().map(|link| link.member()).chain(reserved.iter().copied()));
        let essential = links.len();
        if self.is_bottom {
            for shadows_max in [1, 2, 4] {
                let selected = selector.select(shadows_max, self.slots - reserved.len());
                add_new(&mut links, selected.iter().map(|link| link.member()));
            }
        }
        VertexLinks { links, essential }
    }
}

fn add_new(links: &mut Vec<u32>, new_links: impl Iterator<Item = u32>) {
    for link in new_links {
        if !links.contains(&link) {
            links.push(link);
        }
    }
}
