//! The neighbors of all records.

use arrow_array::RecordBatch;
use flotilla_model::Violation;
use flotilla_proto::convert::{filter_to_wire, key_from_wire};
use flotilla_proto::v1;
use flotilla_table::{Decoder, Pair};
use futures::{Stream, StreamExt as _};

use crate::services::{self, rpc};
use crate::{Client, Error, Filter, ReadOptions, Result};

/// The options of [`Client::neighbors`]. The default selects the 10 nearest records of each record.
#[derive(Clone, Debug, Default)]
pub struct Neighbors {
    pub(crate) wire: v1::NeighborsRequest,
    pub(crate) read: ReadOptions,
}

impl Neighbors {
    /// Compares this vector. Default: the only one, or `default`.
    pub fn vector_name(mut self, name: &str) -> Neighbors {
        self.wire.vector_name = name.to_owned();
        self
    }

    /// Selects the records that can be neighbors. Empty names stand for those of the request.
    pub fn among(mut self, collection: &str, vector_name: &str, filter: Option<&Filter>) -> Neighbors {
        let [collection, vector_name] = [collection, vector_name].map(str::to_owned);
        let filter = filter.map(filter_to_wire);
        self.wire.among = Some(v1::neighbors_request::Among { collection, vector_name, filter });
        self
    }

    /// Sets the number of neighbors of each record: 1 to 5,000.
    pub fn limit(mut self, limit: u32) -> Neighbors {
        self.wire.limit = Some(limit);
        self
    }

    /// Requires this score. Without a limit, the call returns all such pairs.
    pub fn score_threshold(mut self, score: f32) -> Neighbors {
        self.wire.score_threshold = Some(score);
        self
    }

    /// Sets the share of the true neighbors to find. Default: 0.99; 1 compares all vectors.
    pub fn target_recall(mut self, share: f32) -> Neighbors {
        self.wire.target_recall = Some(share);
        self
    }

    /// Returns [`NeighborPage::table`] instead of [`NeighborPage::pairs`].
    pub fn as_table(mut self) -> Neighbors {
        self.wire.table = Some(v1::neighbors_request::Table {});
        self
    }
}

/// All neighbors of some records.
#[derive(Clone, Debug)]
pub struct NeighborPage {
    /// Those of a record are adjacent, best first.
    pub pairs: Vec<Pair>,
    /// The columns `key`, `neighbor` and `score`; absent in the first page.
    pub table: Option<RecordBatch>,
    /// The records that are complete with this page.
    pub records_done: u64,
    /// The records that match the filter.
    pub records_total: u64,
    /// For example about records without the vector.
    pub warnings: Vec<String>,
}

impl NeighborPage {
    fn new(
        response: v1::NeighborsResponse,
        decoder: &mut Decoder,
    ) -> std::result::Result<NeighborPage, Violation> {
        let v1::NeighborsResponse { pairs, table, records_done, records_total, warnings } = response;
        let pairs = pairs.into_iter().map(|v1::NeighborPair { key, neighbor, score }| {
            Ok(Pair {
                key: key_from_wire("key", key)?,
                neighbor: key_from_wire("neighbor", neighbor)?,
                score,
            })
        });
        let pairs = pairs.collect::<std::result::Result<_, Violation>>()?;
        let table = decoder.next_batch(&mut table.into())?;
        Ok(NeighborPage { pairs, table, records_done, records_total, warnings })
    }
}

impl Client {
    /// Streams the neighbors of all records, from the state at the start of the call. Dropping the stream
    /// stops the work of the server.
    pub async fn neighbors(
        &self,
        collection: &str,
        Neighbors { wire, read }: Neighbors,
    ) -> Result<impl Stream<Item = Result<NeighborPage>> + Send + 'static + use<>> {
        let read = self.resolve_read(collection, read);
        let message =
            v1::NeighborsRequest { collection: collection.to_owned(), read: Some(read.to_wire()), ..wire };
        let preference = read.preference_or_default();
        let responses = self
            .call_first_reachable(message, preference, None, rpc!(services::searching, neighbors))
            .await?;
        let mut decoder = Decoder::default();
        Ok(responses
            .map(move |response| NeighborPage::new(response?, &mut decoder).map_err(Error::invalid_response)))
    }
}
