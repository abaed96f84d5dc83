//! The decoded form of all reads and writes of records. Every API creates it, and the layers below the
//! services use it or its checked parts.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::filter::{CompiledFilter, Filter};
use flotilla_model::record::Key;
use flotilla_model::restriction::Restriction;
use flotilla_proto::api_error::invalid;
use flotilla_proto::shared_query::SharedFilter;
use tonic::Status;

use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::run_repeatable;
use crate::request::restriction::{denied, query_spec};
use crate::request::scope::{RequestTarget, ScopedRequest};
use crate::request::unknown_fields::RequestFields;

/// A read or a write of the records of one collection.
#[derive(Clone, Debug)]
pub struct RecordRequest<T: ?Sized> {
    /// A name or an alias.
    pub collection: String,
    /// The action applies only to the records that match. Gets and deletions by key have none but the row
    /// filter of their caller.
    pub filter: Option<Arc<Filter>>,
    /// The default for a write.
    pub read: ReadOptions,
    /// See [`flotilla_model::action`].
    pub action: T,
}

/// Receives each key that is a UUID, and can return another key for it.
pub(crate) type KeyVisitor<'a> = dyn FnMut(Key, KeyRole) -> Option<Key> + 'a;

/// The meaning of a key in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRole {
    Record,
    /// The first key of a scan. Its record can be deleted.
    ScanStart,
}

/// The action of a [`RecordRequest`].
pub(crate) trait Action: Send + Sync + 'static {
    /// See [`ScopedRequest::adds_records`].
    fn adds_records(&self) -> bool {
        false
    }

    /// Rejects an action that names a hidden field. The default rejects each restricted caller.
    fn check_fields(&mut self, _restriction: &Restriction) -> Result<(), Violation> {
        Err(Violation::new("request", "is not available with a row filter or hidden fields"))
    }

    /// Skips invalid keys, which the checks of the request reject.
    fn visit_uuids(&mut self, _visit: &mut KeyVisitor<'_>) {}

    /// The flag that requests the execution plan, in a search.
    fn explain_mut(&mut self) -> Option<&mut bool> {
        None
    }
}

impl<T> RecordRequest<T> {
    /// Creates a request with the default read options.
    pub fn new(collection: impl Into<String>, filter: Option<Arc<Filter>>, action: T) -> RecordRequest<T> {
        RecordRequest { collection: collection.into(), filter, read: ReadOptions::default(), action }
    }

    /// Rejects a filter that does not fit the collection, before any node is called.
    pub(crate) async fn check_filter(&self, placement: &PinnedPlacement) -> Result<(), Status> {
        let Some(filter) = &self.filter else { return Ok(()) };
        if placement.past().is_some() && !self.read.accepts_present_schema {
            RequestFields::of_filter(Some(filter)).check_moment(placement)?;
        }
        run_repeatable(|| CompiledFilter::new(filter, &query_spec(&self.read, &placement.spec)).map(drop))
            .await
            .map_err(invalid)
    }

    /// Returns the filter for a call to a node.
    pub(crate) fn node_filter(&self) -> Option<SharedFilter> {
        self.filter.clone().map(SharedFilter)
    }

    /// Limits the request to the permitted records and fields.
    pub(crate) fn restrict(&mut self, restriction: &Arc<Restriction>) -> Result<(), Status>
    where
        T: Action,
    {
        self.filter.iter().try_for_each(|filter| restriction.check_filter(filter)).map_err(denied)?;
        self.action.check_fields(restriction).map_err(denied)?;
        self.filter = restriction.and(self.filter.take());
        self.read.restriction = Some(restriction.clone());
        Ok(())
    }
}

impl<T: Action> ScopedRequest for RecordRequest<T> {
    fn target(&self) -> RequestTarget<'_> {
        RequestTarget::Collection(&self.collection)
    }

    fn adds_records(&self) -> bool {
        self.action.adds_records()
    }

    fn collection_name_mut(&mut self) -> Option<&mut String> {
        Some(&mut self.collection)
    }

    fn awaited_position(&self) -> Option<(&str, u64)> {
        Some((&self.collection, self.read.postgres_lsn?))
    }

    fn filter(&self) -> Option<&Arc<Filter>> {
        self.filter.as_ref()
    }

    fn explain_mut(&mut self) -> Option<&mut bool> {
        self.action.explain_mut()
    }
}
