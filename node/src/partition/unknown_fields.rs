//! Finds fields that no record of a partition has.

use flotilla_model::ids::LogIndex;
use flotilla_proto::api_error::ApiError;
use flotilla_query::UnknownFields;

use super::{ReadTerms, Replica};

impl Replica {
    /// Returns those of `fields` that no record has, and the view's log index.
    pub async fn unknown_fields(
        &self,
        fields: Vec<String>,
        read_terms: ReadTerms<'_>,
    ) -> Result<(UnknownFields, LogIndex), ApiError> {
        let read = self.read_view(read_terms).await?;
        let log_index = read.view.at;
        let unknown = self.compute(move |cancelled| {
            read.with_segments(|segments| flotilla_query::unknown_fields(segments, &fields, cancelled))
        });
        Ok((unknown.await?, log_index))
    }
}
