//! Applies the upserts of a stream one after another. The rows of a table become several upserts.

use std::collections::BTreeMap;

use flotilla_model::action::Change;
use flotilla_proto::v1;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tonic::Status;

use super::derived_vectors::TRUNCATION;
use super::table_input::TableInput;
use super::write::{self, Write};
use crate::Router;
use crate::request::record_request::RecordRequest;

type Upserts<'a> = BoxStream<'a, Result<RecordRequest<Write>, Status>>;

/// The acknowledged writes of a stream.
#[derive(Default)]
struct Progress {
    response: v1::UpsertStreamResponse,
    indexes: BTreeMap<u64, v1::PartitionIndex>,
    warnings: Vec<String>,
    /// The writes of the rows of tables.
    table_writes: u64,
}

/// # Errors
/// The error of the first rejected batch, with the number of records that were acknowledged before.
pub async fn write(router: &Router, upserts: Upserts<'_>) -> Result<v1::UpsertStreamResponse, Status> {
    let mut progress = Progress::default();
    let result = progress.write_all(router, upserts).await;
    let Progress { mut response, indexes, warnings, .. } = progress;
    if let Err(status) = result {
        let v1::UpsertStreamResponse { batches, upserted, conflict_count, .. } = response;
        let conflicts =
            if conflict_count == 0 { String::new() } else { format!(" and {conflict_count} conflicts") };
        let message = format!(
            "{batches} batches with {upserted} records{conflicts} were acknowledged before this error: {}",
            status.message()
        );
        return Err(Status::with_details(
            status.code(),
            message,
            bytes::Bytes::copy_from_slice(status.details()),
        ));
    }
    let count = u32::try_from(indexes.len()).unwrap_or(u32::MAX);
    response.coverage = Some(v1::Coverage {
        partitions_total: count,
        partitions_answered: count,
        indexes: indexes.into_values().collect(),
        missing: Vec::new(),
        warnings,
    });
    Ok(response)
}

impl Progress {
    async fn write_all(&mut self, router: &Router, mut upserts: Upserts<'_>) -> Result<(), Status> {
        let mut input = TableInput::default();
        while let Some(upsert) = upserts.next().await {
            let started = Instant::now();
            let mut upsert = match upsert {
                Ok(upsert) => upsert,
                Err(status) => {
                    let result = Err(status);
                    router.traffic.writes.record(started.elapsed(), &result);
                    return result;
                }
            };
            if let Some(messages) = upsert.action.table.take() {
                input.push(messages);
                self.write_table(router, &upsert, &mut input).await?;
            } else {
                self.write_one(router, upsert).await?;
                self.response.batches += 1;
            }
        }
        input.check_end()
    }

    async fn write_table(
        &mut self,
        router: &Router,
        options: &RecordRequest<Write>,
        input: &mut TableInput,
    ) -> Result<(), Status> {
        loop {
            let finished = input.finished_batches();
            let rows = router.run_part(async |deadline| {
                input.next_records(&router.placement.pinned(&options.collection, deadline).await?.spec).await
            });
            let rows = rows.await?;
            let is_empty = rows.is_empty();
            let mut upsert = options.clone();
            if let Change::Upsert { records, .. } = &mut upsert.action.change
                && !is_empty
            {
                *records = rows;
                upsert.action.decoded = input.take_decoded();
                if let Some(id) = &mut upsert.action.id {
                    id.serial = id.serial.wrapping_add(self.table_writes);
                }
                self.table_writes += 1;
                self.write_one(router, upsert).await.map_err(|status| input.locate(status, 0))?;
            }
            self.response.batches += input.finished_batches() - finished;
            if is_empty {
                return Ok(());
            }
        }
    }

    async fn write_one(&mut self, router: &Router, mut upsert: RecordRequest<Write>) -> Result<(), Status> {
        upsert.action.is_streamed = true;
        let started = Instant::now();
        let outcome = router.run_part(|deadline| write::write(router, upsert, deadline)).await;
        router.traffic.writes.record(started.elapsed(), &outcome);
        let outcome = outcome?;
        self.response.upserted += outcome.affected;
        self.response.inserted += outcome.inserted;
        self.response.conflict_count += outcome.conflicts.len() as u64;
        let coverage = outcome.coverage.unwrap_or_default();
        // A stream can have any number of batches, so the response contains only the first warnings, and the
        // first truncation.
        if self.warnings.is_empty() {
            self.warnings = coverage.warnings;
        } else if !self.warnings.iter().any(|warning| warning.starts_with(TRUNCATION)) {
            self.warnings
                .extend(coverage.warnings.into_iter().filter(|warning| warning.starts_with(TRUNCATION)));
        }
        for index in coverage.indexes {
            let newest = self.indexes.entry(index.partition).or_insert(index);
            if index.log_index > newest.log_index {
                *newest = index;
            }
        }
        Ok(())
    }
}
