//! The filters and the words of a read on their way from a router to a node.
//!
//! The router puts them into the request in their decoded form. The node of the same process uses them as
//! they are, in all partitions. Only a request that leaves the process needs the form of the wire: see
//! [`EncodeShared`].

use std::sync::Arc;

use bytes::{Buf, BufMut};
use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_model::fulltext::{QueryField, TermQuery};
use flotilla_model::limits::FILTER_VALUES_MAX;
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

use super::filter::filter_to_wire;
use super::term_query::{term_query_from_wire, term_query_to_wire};
use crate::{shard, v1};

/// The usual size of a clause or of a field in a message, without its word or name, in bytes.
const WORD_OVERHEAD_BYTES: usize = 36;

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
            parts.push(joined(lists.collect(), Filter::Any));
        }
        Some(SharedFilter(Arc::new(joined(parts, Filter::All))))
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

/// Returns the only filter, or else a combination of them.
fn joined(filters: Vec<Filter>, combine: fn(Vec<Filter>) -> Filter) -> Filter {
    <[Filter; 1]>::try_from(filters).map_or_else(combine, |[filter]| filter)
}

impl Default for SharedFilter {
    fn default() -> SharedFilter {
        SharedFilter(Arc::new(Filter::Any(Vec::new())))
    }
}

/// The analyzed words of a search. They cannot be sent: a node rejects decoded ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedTerms(pub Arc<TermQuery>);

impl SharedTerms {
    /// Returns the query that a partition with this schema would decode from its message. The router has
    /// applied the limits, so only the fields are checked again.
    ///
    /// # Errors
    /// If a field of the query is not a text field of the schema.
    pub fn for_schema(self, spec: &CollectionSpec) -> Result<Arc<TermQuery>, Violation> {
        let query = self.0;
        let decoded = || term_query_from_wire(term_query_to_wire(&query), spec);
        let is_current = |field: &QueryField| spec.text_analyzer(&field.name) == Ok(&field.analyzer);
        if query.fields.is_empty() || !query.fields.iter().all(is_current) {
            return decoded().map(Arc::new);
        }
        debug_assert_eq!(
            decoded().as_ref(),
            Ok(&*query),
            "a node of another process receives the same query"
        );
        Ok(query)
    }

    /// Returns about the size of its message, in bytes.
    pub fn message_bytes(&self) -> usize {
        let words = self.0.patterns().flat_map(|pattern| &pattern.slots).flatten();
        let names = self.0.fields.iter().map(|field| &field.name);
        words.map(|word| &word.text).chain(names).map(|text| text.len() + WORD_OVERHEAD_BYTES).sum()
    }
}

/// Lets a message contain these types. Only their default values can be encoded.
macro_rules! local_messages {
    ($($shared:ident),*) => {$(
        impl prost::Message for $shared {
            fn encode_raw(&self, _: &mut impl BufMut) {
                // An older node would ignore this field, and so a row filter too.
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
local_messages!(SharedFilter, SharedTerms);

/// A request to a node.
pub trait EncodeShared {
    /// Replaces each [`SharedFilter`] and [`SharedTerms`] by its message. This must precede the encoding of
    /// the request.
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
with_filter!(AggregateRequest, CountRequest, ScanRequest, TextStatsRequest);

impl EncodeShared for shard::SearchRequest {
    fn encode_shared(&mut self) {
        if let Some(shared) = self.shared_filter.take() {
            self.search.get_or_insert_default().filter = Some(shared.to_wire());
        }
        if let Some(shared) = self.shared_statistics_filter.take() {
            self.search.get_or_insert_default().statistics_filter = Some(shared.to_wire());
        }
        if let Some(SharedTerms(terms)) = self.shared_terms.take() {
            self.terms = Some(term_query_to_wire(&terms));
        }
    }
}

impl EncodeShared for shard::SearchBatchRequest {
    fn encode_shared(&mut self) {
        self.searches.iter_mut().for_each(EncodeShared::encode_shared);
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
    use flotilla_model::fulltext::{Analyzer, Language};
    use flotilla_model::schema::FieldType;
    use prost::Message as _;

    use super::*;
    use crate::convert::filter::filter_from_wire;
    use crate::convert::text_query_from_wire;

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
    fn both_forms_of_words_have_the_same_result_in_each_schema() {
        let schema = |kind| CollectionSpec { fields: [("t".to_owned(), kind)].into(), ..Default::default() };
        let spec = schema(FieldType::Text(Analyzer::default()));
        let text = v1::TextQuery { field: "t".into(), query: "slow disk".into(), ..Default::default() };
        let terms = text_query_from_wire(&text, &spec, false).unwrap().terms;
        let shared = SharedTerms(terms.clone());
        assert!(Arc::ptr_eq(&shared.clone().for_schema(&spec).unwrap(), &terms));

        let mut request = shard::SearchRequest { shared_terms: Some(shared.clone()), ..Default::default() };
        request.encode_shared();
        let received = shard::SearchRequest::decode(&request.encode_to_vec()[..]).unwrap().terms.unwrap();
        let ratio = shared.message_bytes() as f64 / received.encoded_len() as f64;
        assert!((0.9..=2.0).contains(&ratio), "{ratio}");
        let other_analyzer = Analyzer::from(Language::English);
        for spec in [spec, schema(FieldType::Text(other_analyzer)), schema(FieldType::Keyword)] {
            let decoded = term_query_from_wire(received.clone(), &spec);
            assert_eq!(shared.clone().for_schema(&spec), decoded.map(Arc::new));
        }
    }

    #[test]
    fn decoded_words_are_rejected() {
        assert!(SharedTerms::decode(&[][..]).unwrap().for_schema(&CollectionSpec::default()).is_err());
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
