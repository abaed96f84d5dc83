//! The filters and the query of a read on their way from a router to a node.
//!
//! The router puts them into the request in their decoded form. The node of the same process uses them as
//! they are, in all partitions. Only a request that leaves the process needs the form of the wire: see
//! [`EncodeShared`].

use std::sync::Arc;

use bytes::{Buf, BufMut};
use flotilla_model::filter::Filter;
use flotilla_model::limits::FILTER_VALUES_MAX;
use flotilla_model::query::text::TextQuery;
use flotilla_model::record::Key;
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

use super::filter::filter_to_wire;
use super::node_query::NodeQuery;
use super::term_query::{expansion_to_wire, word_to_wire};
use crate::{shard, v1};

/// A checked filter. It cannot be sent: a decoded one matches no record.
#[derive(Clone, Debug, PartialEq)]
pub struct SharedFilter(pub Arc<Filter>);

impl SharedFilter {
    /// Returns the filter for the records that match all `filters`, and that have one of the keys, if there
    /// is a list. Returns `None` for all records.
    pub fn of_all(filters: &[Arc<Filter>], keys: Option<&[Key]>) -> Option<SharedFilter> {
        if let ([] | [_], None) = (filters, keys) {
            return filters.first().cloned().map(SharedFilter);
        }
        let mut parts: Vec<Filter> = filters.iter().map(|filter| Filter::clone(filter)).collect();
        if let Some(keys) = keys {
            let lists = keys.chunks(FILTER_VALUES_MAX).map(|keys| Filter::Keys(keys.to_vec()));
            parts.push(Filter::any(lists.collect()));
        }
        Some(SharedFilter(Arc::new(Filter::all(parts))))
    }

    /// Returns about the size of its message, in bytes.
    pub fn message_bytes(&self) -> usize {
        // In contrast to Protobuf, this format has no tags and lengths for small values.
        2 * postcard::serialized_size(&*self.0).unwrap_or(0)
    }

    /// Converts the filter to a message.
    pub fn to_wire(&self) -> v1::Filter {
        filter_to_wire(&self.0)
    }
}

impl Default for SharedFilter {
    fn default() -> SharedFilter {
        SharedFilter(Arc::new(Filter::Any(Vec::new())))
    }
}

/// The other parts of a search. They cannot be sent: a node rejects the limit of decoded ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedQuery(pub Arc<NodeQuery>);

/// The text for which a partition counts and expands words. It cannot be sent: a decoded one is `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedText(pub Option<Arc<TextQuery>>);

/// Lets a message contain these types. Only their default values can be encoded.
macro_rules! local_messages {
    ($($shared:ident),*) => {$(
        impl prost::Message for $shared {
            fn encode_raw(&self, _: &mut impl BufMut) {
                // The encoding would lose the content, such as a row filter.
                assert_eq!(*self, $shared::default(), "a request was sent without `encode_shared`");
            }

            fn merge_field(
                &mut self,
                tag: u32,
                kind: WireType,
                buf: &mut impl Buf,
                context: DecodeContext,
            ) -> Result<(), DecodeError> {
                encoding::skip_field(kind, tag, buf, context)
            }

            fn encoded_len(&self) -> usize {
                0
            }

            fn clear(&mut self) {
                *self = $shared::default();
            }
        }
    )*};
}
local_messages!(SharedFilter, SharedQuery, SharedText);

/// A request to a node.
pub trait EncodeShared {
    /// Replaces each shared part by its message. This must precede the encoding of the request.
    fn encode_shared(&mut self) {}
}

macro_rules! with_filter {
    ($($request:ident),*) => {$(
        impl EncodeShared for shard::$request {
            fn encode_shared(&mut self) {
                if let Some(shared) = self.shared_filter.take() {
                    self.filter = Some(shared.to_wire());
                }
            }
        }
    )*};
}
with_filter!(AggregateRequest, CountRequest, ScanRequest);

impl EncodeShared for shard::TextStatsRequest {
    fn encode_shared(&mut self) {
        if let Some(shared) = self.shared_filter.take() {
            self.filter = Some(shared.to_wire());
        }
        if let Some(SharedText(Some(query))) = self.shared_text.take() {
            let sources = query.terms.fields.iter().enumerate().map(|(position, field)| shard::StatsSource {
                name: field.name.clone(),
                words: query.terms.words(position).map(word_to_wire).collect(),
                expand: query.expansions(position).map(expansion_to_wire).collect(),
                ..Default::default()
            });
            self.sources = sources.collect();
        }
    }
}

impl EncodeShared for shard::SearchRequest {
    fn encode_shared(&mut self) {
        if let Some(SharedQuery(query)) = self.shared_query.take() {
            Arc::unwrap_or_clone(query).write_message(self);
        }
        if let Some(shared) = self.shared_filter.take() {
            self.search.get_or_insert_default().filter = Some(shared.to_wire());
        }
        if let Some(shared) = self.shared_statistics_filter.take() {
            self.search.get_or_insert_default().statistics_filter = Some(shared.to_wire());
        }
    }
}

impl EncodeShared for shard::SearchBatchRequest {
    fn encode_shared(&mut self) {
        self.searches.iter_mut().for_each(EncodeShared::encode_shared);
    }
}

impl EncodeShared for shard::NeighborsRequest {
    fn encode_shared(&mut self) {
        self.search.iter_mut().for_each(EncodeShared::encode_shared);
    }
}

impl EncodeShared for shard::DigestsRequest {}
impl EncodeShared for shard::ForkRequest {}
impl EncodeShared for shard::GetRequest {}
impl EncodeShared for shard::StatusRequest {}
impl EncodeShared for shard::TimelineRequest {}
impl EncodeShared for shard::UnknownFieldsRequest {}
impl EncodeShared for shard::WriteRequest {}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::text::parse;
    use flotilla_model::schema::{CollectionSpec, FieldType};
    use prost::Message as _;

    use super::*;
    use crate::convert::filter::filter_from_wire;
    use crate::convert::{expansions_from_wire, text_query_from_wire, words_from_wire};

    #[test]
    fn other_process_receives_the_filter_of_each_search() {
        let filter = Arc::new(parse("a = 1 and b in ('x', 'y')").unwrap());
        let keys = [Key::Number(7)];
        let both = Filter::All(vec![Filter::clone(&filter), Filter::Keys(keys.to_vec())]);
        let searches = [None, Some(&keys[..])].map(|keys| shard::SearchRequest {
            shared_filter: SharedFilter::of_all(std::slice::from_ref(&filter), keys),
            ..Default::default()
        });
        let mut batch = shard::SearchBatchRequest { searches: searches.into(), ..Default::default() };
        batch.encode_shared();
        let received = shard::SearchBatchRequest::decode(&batch.encode_to_vec()[..]).unwrap();
        let filters = received.searches.into_iter().map(|request| {
            assert_eq!(request.shared_filter, None);
            filter_from_wire(request.search.unwrap().filter.unwrap()).unwrap()
        });
        assert_eq!(filters.collect::<Vec<_>>(), [Filter::clone(&filter), both]);
    }

    #[test]
    fn other_process_receives_the_words_and_expansions_of_a_text() {
        let fields = ["a", "b"].map(|name| (name.to_owned(), FieldType::TEXT)).into();
        let spec = CollectionSpec { fields, ..Default::default() };
        let query = "slow a:dis* b:cach*".to_owned();
        let text = v1::TextQuery { query, syntax: true, fuzzy_edits: 1, ..Default::default() };
        let query = Arc::new(text_query_from_wire(&text, &spec, false).unwrap());
        let shared_text = Some(SharedText(Some(query.clone())));
        let mut request = shard::TextStatsRequest { shared_text, ..Default::default() };
        request.encode_shared();
        let received = shard::TextStatsRequest::decode(&request.encode_to_vec()[..]).unwrap();
        assert_eq!(received.sources.len(), 2);
        for (field, source) in received.sources.into_iter().enumerate() {
            assert!(words_from_wire(source.words).unwrap().iter().eq(query.terms.words(field)));
            let expansions = expansions_from_wire("", source.expand).unwrap();
            assert!(!expansions.is_empty() && expansions.iter().eq(query.expansions(field)));
        }
    }

    #[test]
    fn estimated_size_is_near_that_of_the_message() {
        let numbers: Vec<String> = (0..500).map(|number| number.to_string()).collect();
        for text in ["a = 1", &format!("a in ({})", numbers.join(",")), &format!("a = '{:500}'", "")] {
            let shared = SharedFilter(Arc::new(parse(text).unwrap()));
            let ratio = shared.message_bytes() as f64 / shared.to_wire().encoded_len() as f64;
            assert!((0.9..=2.0).contains(&ratio), "{ratio} for {text:.20}");
        }
    }
}
