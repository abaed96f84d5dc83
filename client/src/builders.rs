//! The builder methods that several kinds of requests share.

use flotilla_proto::convert::filter_to_wire;
use flotilla_proto::v1;

use crate::{
    Aggregate, Aggregation, Count, Filter, Get, Highlight, Neighbors, Query, ReadOptions, RecordParts, Scan,
    Search,
};

macro_rules! impl_for_each {
    ($($($request:ident),+ => $methods:tt)*) => { $($(impl $request $methods)+)* };
}

impl_for_each! {
    Aggregate, Count, Get, Neighbors, Query, Scan, Search => {
        /// Sets read options; unset ones use the client's defaults.
        pub fn read(mut self, read: ReadOptions) -> Self {
            self.read = read;
            self
        }
    }

    Aggregate, Neighbors, Scan, Search => {
        /// Reads only records that match `filter`.
        pub fn filter(mut self, filter: Filter) -> Self {
            self.wire.filter = Some(filter_to_wire(&filter));
            self
        }
    }

    Get, Query, Scan, Search => {
        /// Limits the payload to these fields.
        pub fn fields<S: Into<String>>(mut self, fields: impl IntoIterator<Item = S>) -> Self {
            self.wire.fields = fields.into_iter().map(Into::into).collect();
            self
        }
    }

    Get, Query, Scan => {
        /// Sets which parts of the records to return.
        pub fn with(mut self, with: RecordParts) -> Self {
            self.wire.with_payload = with.payload;
            self.wire.with_vectors = with.vectors;
            self
        }
    }

    Scan, Search => {
        /// Orders by the smallest value of this field instead of by key or score. Records without a value
        /// come last. A search sorts all its matches.
        pub fn order_by(mut self, field: &str) -> Self {
            self.wire.order_by = field.to_owned();
            self.wire.descending = false;
            self
        }

        /// Orders by the largest value of this field, descending. Records without a value come last.
        pub fn order_by_descending(mut self, field: &str) -> Self {
            self.wire.order_by = field.to_owned();
            self.wire.descending = true;
            self
        }

        /// Orders the records that are equal so far by this field. Requires an order by field, and adds at
        /// most 7 further ones. An empty name is the key.
        pub fn then_by(mut self, field: &str) -> Self {
            self.wire.then_by.push(v1::SortField { field: field.to_owned(), descending: false });
            self
        }

        /// Like [`Self::then_by`], descending.
        pub fn then_by_descending(mut self, field: &str) -> Self {
            self.wire.then_by.push(v1::SortField { field: field.to_owned(), descending: true });
            self
        }
    }

    Query, Search => {
        /// Adds highlighted text fragments to the hits; see [`crate::Hit::highlights`].
        pub fn highlight(mut self, highlight: Highlight) -> Self {
            self.wire.highlight = Some(highlight.wire);
            self
        }

        /// Adds an aggregation over all matches; see [`crate::SearchResult::results`].
        pub fn aggregate(mut self, name: &str, aggregation: Aggregation) -> Self {
            self.wire.aggregations.insert(name.to_owned(), aggregation.0);
            self
        }

        /// Restricts the aggregations to the returned hits.
        pub fn aggregate_only_hits(mut self) -> Self {
            self.wire.aggregation_scope = v1::AggregationScope::Hits.into();
            self
        }

        /// Sets the number of [passages](crate::Hit::passages) of a hit, or returns each one as a hit.
        pub fn passages(mut self, options: crate::PassageOptions) -> Self {
            self.wire.passages = Some(options);
            self
        }

        /// Counts all matches; see [`crate::SearchResult::total`].
        pub fn with_total(mut self) -> Self {
            self.wire.with_total = true;
            self
        }

        /// Corrects the typing errors of the full-text query; see [`crate::SearchResult::suggestion`].
        pub fn with_suggestion(mut self) -> Self {
            self.wire.with_suggestion = true;
            self
        }

        /// Adds up to `count` [lines](crate::Hit::lines) to each hit, at most 1,000: those that match a
        /// regular expression or a pattern `*...*` of the filter.
        pub fn lines(mut self, count: u32) -> Self {
            self.wire.lines = count;
            self
        }

        /// Adds execution statistics of each partition and stage; see [`crate::SearchResult::plans`] and
        /// [`crate::SearchResult::stages`].
        pub fn explain(mut self) -> Self {
            self.wire.explain = true;
            self
        }
    }
}
