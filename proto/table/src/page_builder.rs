//! Collects the rows of one page of a scan: their types in the first pass, and their values in the second.

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::payload_reader::{InvalidPayload, for_each_field};
use flotilla_model::record::{Key, Record, Vector};
use flotilla_model::schema::{CollectionSpec, VectorSpec};

use crate::batch_builder::BatchBuilder;
use crate::shape::TableShape;
use crate::times::TimePaths;
use crate::{decoder, ipc};

/// A page ends with the row that exceeds this size in bytes. The router keeps one page of each partition.
const PAGE_BYTES: usize = 2 << 20;

/// Receives the fields and the vectors of a row, and then its key.
pub struct PageBuilder(Page);

enum Page {
    Shape(TableShape, TimePaths),
    Batch(BatchBuilder),
}

impl PageBuilder {
    /// `schema` is an IPC stream without batches. If it is empty, the page is an encoded [`TableShape`].
    ///
    /// # Errors
    /// No scan returns such a schema.
    pub fn new(schema: &Bytes, spec: &CollectionSpec) -> Result<PageBuilder, Violation> {
        if schema.is_empty() {
            return Ok(PageBuilder(Page::Shape(TableShape::default(), TimePaths::of(spec))));
        }
        Ok(PageBuilder(Page::Batch(BatchBuilder::new(decoder::read_schema(schema)?, spec)?)))
    }

    /// Returns the number of finished rows.
    pub fn rows(&self) -> usize {
        match &self.0 {
            Page::Shape(shape, _) => shape.rows as usize,
            Page::Batch(batch) => batch.rows,
        }
    }

    /// Whether the page is large enough.
    pub fn is_full(&self) -> bool {
        match &self.0 {
            Page::Shape(shape, _) => shape.bytes as usize >= 8 * PAGE_BYTES,
            Page::Batch(batch) => batch.progress.bytes >= PAGE_BYTES,
        }
    }

    /// Adds the stored value at the start of `input`, and advances `input` past it.
    #[inline]
    pub fn add_field(&mut self, name: &str, input: &mut &[u8]) -> Result<(), InvalidPayload> {
        match &mut self.0 {
            Page::Shape(shape, times) => shape.add_field(name, input, times),
            Page::Batch(batch) => batch.add_field(name, input),
        }
    }

    /// Adds a vector if the row has it. Calls `exists` instead of `read` if the values do not matter.
    pub fn add_vector<E>(
        &mut self,
        (name, spec): (&str, &VectorSpec),
        exists: impl FnOnce() -> Result<bool, E>,
        read: impl FnOnce() -> Result<Option<Vector>, E>,
    ) -> Result<(), E> {
        match &mut self.0 {
            Page::Shape(shape, _) if spec.form.has_passages() => {
                read()?.inspect(|vector| shape.add_vector(name, spec, vector.dense().is_none()));
            }
            Page::Shape(shape, _) if exists()? => shape.add_vector(name, spec, false),
            Page::Batch(batch) if batch.has_vector(name) => {
                read()?.inspect(|vector| batch.add_vector(name, vector));
            }
            Page::Shape(..) | Page::Batch(_) => {}
        }
        Ok(())
    }

    /// # Errors
    /// A value of the row does not fit its column. The builder is unusable afterwards.
    pub fn finish_row(&mut self, key: &Key, expires_at_ms: Option<u64>) -> Result<(), Violation> {
        meter::charge(100);
        match &mut self.0 {
            Page::Shape(shape, _) => shape.finish_row(key, expires_at_ms.is_some()),
            Page::Batch(batch) => batch.finish_row(key, expires_at_ms)?,
        }
        Ok(())
    }

    /// Adds a whole row. Has the errors of [`PageBuilder::finish_row`].
    pub fn add_record(&mut self, mut record: Record, spec: &CollectionSpec) -> Result<(), Violation> {
        let payload = postcard::to_vec(&record.payload).map_err(ipc::failure)?;
        meter::charge(5 * payload.len());
        for_each_field(&payload, |_| true, &mut |name, input| self.add_field(name, input))
            .map_err(ipc::failure)?;
        for (name, declared) in &spec.vectors {
            let vector = record.vectors.remove(name);
            let exists = vector.is_some();
            self.add_vector((name, declared), || Ok(exists), || Ok::<_, Violation>(vector))?;
        }
        self.finish_row(&record.key, record.expires_at_ms)
    }

    /// Returns the encoded shape, or the IPC message of the record batch.
    pub fn finish(self) -> Result<Vec<u8>, Violation> {
        match self.0 {
            Page::Shape(shape, _) => postcard::to_vec(&shape).map_err(ipc::failure),
            Page::Batch(batch) => {
                meter::charge(batch.progress.bytes);
                ipc::encode_batch(&batch.finish().map_err(ipc::failure)?)
            }
        }
    }
}
