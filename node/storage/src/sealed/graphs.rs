//! Builds the graphs of sealed segments.

use flotilla_env::fs;
use flotilla_index::{AnyIndex, Progress, VectorIndex as _};

use super::file::{FileEntry, FileWriter};
use super::header::{HEADER, graph_name};
use super::{GraphEntry, SealedSegment};
use crate::shape::VectorShape;
use crate::{Fault, vectors};

impl SealedSegment {
    /// Builds the missing graphs and makes their files durable. The caller must add them to the manifest before they are used.
    pub fn build_graphs(
        &self,
        rows_min: u32,
        threads: usize,
        progress: &Progress,
    ) -> Result<Vec<GraphEntry>, Fault> {
        self.missing_graphs(rows_min).map(|ordinal| self.build_graph(ordinal, threads, progress)).collect()
    }

    fn build_graph(&self, ordinal: usize, threads: usize, progress: &Progress) -> Result<GraphEntry, Fault> {
        let dir = &self.files.dir;
        let shape = &self.files.header.shapes[ordinal];
        let (Some(column), Some(params)) = (self.column(ordinal), shape.graph()) else {
            return Err(Fault::damaged(dir.join(HEADER), 0, format!("vector {ordinal} cannot have a graph")));
        };
        let mut graph = AnyIndex::build(column.rows, column.distance, &params, threads, progress)
            .map_err(|_| Fault::Cancelled)?;
        // Calibration measures searches for single vectors, which does not predict the recall for records with several vectors.
        if column.ends.is_none() {
            graph.calibrate(column.rows, column.distance, progress).map_err(|_| Fault::Cancelled)?;
        }
        let bytes = graph.to_bytes();
        drop(graph);
        let (name, staged) = (graph_name(ordinal), format!("{}.new", graph_name(ordinal)));
        let result = FileWriter::create(dir, &staged).and_then(|mut file| {
            file.write(&bytes)?;
            file.finish()
        });
        if matches!(result, Err(Fault::Io { is_full: true, .. })) {
            // Frees the disk space now; otherwise the next start removes the file.
            let _ = fs::remove_file(&dir.join(&staged));
        }
        let entry = result?;
        fs::rename(&dir.join(&staged), &dir.join(&name)).map_err(|error| Fault::io(dir, &error))?;
        fs::sync_dir(dir).map_err(|error| Fault::io(dir, &error))?;
        let ordinal = u16::try_from(ordinal).unwrap_or(u16::MAX);
        Ok(GraphEntry { ordinal, file: FileEntry { name, ..entry } })
    }

    /// Returns the ordinals of vectors that need a graph (those with at least `rows_min` rows) but have none.
    pub(super) fn missing_graphs(&self, rows_min: u32) -> impl Iterator<Item = usize> + '_ {
        let header = &self.files.header;
        (0..header.shapes.len()).filter(move |ordinal| {
            header.shapes[*ordinal].graph().is_some()
                && header.columns[*ordinal].count >= rows_min
                && self.graphs[*ordinal].is_none()
        })
    }

    /// Creates hard links to the graphs of a segment with the same rows. The caller must add them to the manifest before they are
    /// used.
    pub fn link_graphs(&self, source: &SealedSegment) -> Result<Vec<GraphEntry>, Fault> {
        let (from, to) = (&source.files.dir, &self.files.dir);
        let mut graphs = source.graphs();
        graphs.retain(|graph| !self.files.header.shapes[usize::from(graph.ordinal)].is_dropped);
        for GraphEntry { file, .. } in &graphs {
            fs::hard_link(&from.join(&file.name), &to.join(&file.name))
                .map_err(|error| Fault::io(to, &error))?;
        }
        fs::sync_dir(to).map_err(|error| Fault::io(to, &error))?;
        Ok(graphs)
    }

    fn has_graphs(&self) -> bool {
        self.graphs.iter().any(Option::is_some)
    }

    /// Whether a merge that keeps `kept` of the rows can extend the graphs. If more than a quarter of the rows are removed, a new graph
    /// is better. A graph over several vectors per row can only be extended if all rows are kept.
    pub fn has_extensible_graphs(&self, kept: u32) -> bool {
        let is_multi = |shape: &VectorShape| vectors::is_list(&shape.spec) && shape.graph().is_some();
        let keeps_enough = u64::from(kept) * 4 >= u64::from(self.rows()) * 3;
        self.has_graphs()
            && (kept == self.rows() || keeps_enough && !self.files.header.shapes.iter().any(is_multi))
    }
}
