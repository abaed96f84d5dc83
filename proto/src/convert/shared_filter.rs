//! The filter of a read on its way from a router to a node.
//!
//! The router puts its decoded filter into the request. The node of the same process uses it as it is, in all
//! partitions. Only a request that leaves the process needs the form of the wire: see [`EncodeFilters`].

use std::sync::Arc;

use bytes::{Buf, BufMut};
use flotilla_model::filter::Filter;
use flotilla_model::limits::FILTER_VALUES_MAX;
use flotilla_model::record::Key;
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

use super::filter::filter_to_wire;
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

impl prost::Message for SharedFilter {
    fn encode_raw(&self, _: &mut impl BufMut) {
        // An older node would ignore this field, and so a row filter too.
        assert_eq!(*self, SharedFilter::default(), "a request was sent without `encode_filters`");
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
        *self = SharedFilter::default();
    }
}

/// A request to a node.
pub trait EncodeFilters {
    /// Replaces each [`SharedFilter`] by its message. This must precede the encoding of the request.
    fn encode_filters(&mut self) {}
}

macro_rules! with_filter {
    ($($request:ident),*) => {$(
        impl EncodeFilters for shard::$request {
            fn encode_filters(&mut self) {
                if let Some(shared) = self.shared_filter.take() {
                    self.filter = Some(shared.to_wire());
                }
            }
        }
    )*};
}
with_filter!(AggregateRequest, CountRequest, ScanRequest);

impl EncodeFilters for shard::SearchRequest {
    fn encode_filters(&mut self) {
        if let Some(shared) = self.shared_filter.take() {
            self.search.get_or_insert_default().filter = Some(shared.to_wire());
        }
    }
}

impl EncodeFilters for shard::SearchBatchRequest {
    fn encode_filters(&mut self) {
        self.searches.iter_mut().for_each(EncodeFilters::encode_filters);
    }
}

impl EncodeFilters for shard::DigestsRequest {}
impl EncodeFilters for shard::ForkRequest {}
impl EncodeFilters for shard::GetRequest {}
impl EncodeFilters for shard::StatusRequest {}
impl EncodeFilters for shard::TextStatsRequest {}
impl EncodeFilters for shard::TimelineRequest {}
impl EncodeFilters for shard::UnknownFieldsRequest {}
impl EncodeFilters for shard::WriteRequest {}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::text::parse;
    use prost::Message as _;

    use super::*;
    use crate::convert::filter::filter_from_wire;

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
        batch.encode_filters();
        let received = shard::SearchBatchRequest::decode(&batch.encode_to_vec()[..]).unwrap();
        let filters = received.searches.into_iter().map(|request| {
            assert_eq!(request.shared_filter, None);
            filter_from_wire(request.search.unwrap().filter.unwrap()).unwrap()
        });
        assert_eq!(filters.collect::<Vec<_>>(), [Filter::clone(&filter), both]);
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
