//! Builds the graphs of sealed segments.

use flotilla_env::fs;
use flotilla_index::clusters::BaseIndex;
use flotilla_index::{AnyIndex, BuildInput, BuildJob, BuildMethod, Clusters, Progress, VectorIndex as _};
use flotilla_model::schema::VectorForm;

use super::file::{FileEntry, FileWriter};
use super::header::{HEADER, graph_name};
use super::{Draft, GraphEntry, SealedSegment};
use crate::Fault;
use crate::io_context::IoContext;
use crate::shape::IndexScale;

/// Parameters of the index builds of one segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexBuild<'a> {
    /// Vectors with fewer rows get no index.
    pub rows_min: u32,
    /// Segments up to this number of rows get [coarse](Clusters::build_coarse) clusters.
    pub coarse_rows_max: u64,
    pub scale: IndexScale,
    pub threads: usize,
    pub progress: &'a Progress,
    /// The sources of a merged segment, which may have clusters to reuse.
    pub draft: Option<&'a Draft>,
}

impl SealedSegment {
    /// Builds the missing graphs and makes their files durable. The caller must add them to the manifest
    /// before they are used.
    pub fn build_graphs(&self, options: IndexBuild<'_>) -> Result<Vec<GraphEntry>, Fault> {
        let build = |ordinal| flotilla_meter::catch::<Fault, _>(|| self.build_graph(ordinal, options))?;
        self.missing_graphs(options.rows_min).map(build).collect()
    }

    fn build_graph(&self, ordinal: usize, options: IndexBuild<'_>) -> Result<GraphEntry, Fault> {
        assert!(self.graphs[ordinal].is_none(), "a build never replaces an index that is in use");
        let IndexBuild { scale, threads, progress, .. } = options;
        let dir = &self.files.dir;
        let shape = &self.files.header.shapes[ordinal];
        if shape.has_clusters(scale) {
            self.files.columns[ordinal].values.keep_on_disk();
        }
        // The first read verifies the rows that belong in memory, so that the build gets a plain slice.
        if let Some(column) = self.column(ordinal).filter(|column| column.rows.file().is_none()) {
            column.rows.row(0);
        }
        let (Some(column), Some(params)) = (self.column(ordinal), shape.index_params(scale)) else {
            return Err(Fault::damaged(dir.join(HEADER), 0, format!("vector {ordinal} cannot have a graph")));
        };
        let input = BuildInput { rows: column.rows, distance: column.distance, threads, progress };
        let draft = options.draft.filter(|_| shape.has_clusters(scale));
        let base = draft.and_then(|draft| draft.largest_clusters(ordinal, &column));
        let method = match &base {
            _ if shape.has_clusters(scale) && u64::from(self.rows()) <= options.coarse_rows_max => {
                BuildMethod::Coarse
            }
            Some((index, new_rows)) => BuildMethod::Update(BaseIndex { index, new_rows }),
            None => BuildMethod::New(params),
        };
        let job =
            BuildJob { input, method, memory_bytes: shape.build_bytes(scale) * column.rows.len() as u64 };
        let graph = job.dispatch().map_err(|_| Fault::Cancelled)?;
        assert_eq!(graph.len(), column.rows.len(), "an index covers all vectors of its segment");
        let name = graph_name(ordinal);
        let staged = format!("{}.new", graph_name(ordinal));
        let result = FileWriter::create(dir, &staged).and_then(|mut file| {
            graph.sections().iter().try_for_each(|section| file.write(section))?;
            file.finish()
        });
        if matches!(result, Err(Fault::Io { is_full: true, .. })) {
            // Frees the disk space now; otherwise the next start removes the file.
            let _ = fs::remove_file(&dir.join(&staged));
        }
        let entry = result?;
        // A damaged index of this name may still be mapped, and Windows cannot replace such a file.
        if fs::exists(&dir.join(&name)).at_path(dir)? {
            fs::remove_file(&dir.join(&name)).at_path(dir)?;
        }
        fs::rename(&dir.join(&staged), &dir.join(&name)).at_path(dir)?;
        fs::sync_dir(dir).at_path(dir)?;
        let ordinal = u16::try_from(ordinal).unwrap_or(u16::MAX);
        Ok(GraphEntry { ordinal, file: FileEntry { name, ..entry } })
    }

    /// Returns the average number of vectors per row in the largest index, at least 1. The pairs of sparse
    /// vectors do not count.
    pub fn vectors_per_row(&self) -> usize {
        let shapes = self.files.header.shapes.iter().enumerate();
        let indexed = shapes.filter(|(_, shape)| shape.has_index() && shape.spec.form != VectorForm::Sparse);
        let counts = indexed.filter_map(|(ordinal, _)| Some(self.column(ordinal)?.rows.len()));
        counts.max().unwrap_or(0).div_ceil((self.rows() as usize).max(1)).max(1)
    }

    /// Returns the ordinals of vectors that need a graph (those with at least `rows_min` rows) but have none.
    pub(super) fn missing_graphs(&self, rows_min: u32) -> impl Iterator<Item = usize> + '_ {
        self.wanted_graphs(rows_min).filter(|ordinal| self.graphs[*ordinal].is_none())
    }

    /// Like [`SealedSegment::missing_graphs`], with the existing ones. Each passage counts as a row.
    pub(super) fn wanted_graphs(&self, rows_min: u32) -> impl Iterator<Item = usize> + '_ {
        let header = &self.files.header;
        (0..header.shapes.len()).filter(move |ordinal| {
            header.shapes[*ordinal].has_index()
                && (header.columns[*ordinal].count >= rows_min
                    || self
                        .column(*ordinal)
                        .is_some_and(|column| column.spans.len() / 2 >= rows_min as usize))
        })
    }

    /// Whether one of the indexes consists of clusters with this property.
    pub fn has_clusters_with(&self, property: fn(&Clusters) -> bool) -> bool {
        (0..self.graphs.len()).filter_map(|ordinal| self.clusters(ordinal)).any(property)
    }

    /// Whether a graph keeps a vector out of the object store, although clusters could index it.
    pub fn needs_clusters(&self, ordinal: usize) -> bool {
        matches!(self.graphs.get(ordinal), Some(Some((_, AnyIndex::Graph(_)))))
            && self.files.header.shapes[ordinal].has_clusters(IndexScale::Large)
    }

    pub(super) fn clusters(&self, ordinal: usize) -> Option<&Clusters> {
        let (_, AnyIndex::Clusters(clusters)) = self.graphs.get(ordinal)?.as_ref()? else { return None };
        Some(clusters)
    }

    /// Creates hard links to the graphs of the draft's source, if it has the same rows. The caller must add
    /// them to the manifest before they are used. Omits those that [clusters must
    /// replace](Self::needs_clusters).
    pub fn link_graphs(&self, draft: &Draft, is_remote: bool) -> Result<Vec<GraphEntry>, Fault> {
        let Some(source) = draft.complete_source() else { return Ok(Vec::new()) };
        let from = &source.files.dir;
        let to = &self.files.dir;
        let mut graphs = source.graphs();
        graphs.retain(|graph| !self.files.header.shapes[usize::from(graph.ordinal)].is_dropped);
        graphs.retain(|graph| draft.patched_rows(0, graph.ordinal.into()).is_none());
        // The replacement of these can be the purpose of the rewrite.
        graphs.retain(|graph| {
            source
                .clusters(usize::from(graph.ordinal))
                .is_none_or(|index| !index.is_outdated() && !index.is_coarse() && !index.has_removed_rows())
        });
        graphs.retain(|graph| !is_remote || !source.needs_clusters(usize::from(graph.ordinal)));
        for GraphEntry { file, .. } in &graphs {
            fs::hard_link(&from.join(&file.name), &to.join(&file.name)).at_path(to)?;
        }
        fs::sync_dir(to).at_path(to)?;
        Ok(graphs)
    }
}
