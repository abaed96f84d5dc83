//! The condition for the switch to a new model: no record loses its vector.

use flotilla_model::action::Count;
use flotilla_model::filter::Filter;
use flotilla_proto::v1;
use tonic::Status;

use crate::Router;
use crate::admin::status::collection_status;
use crate::nodes::deadline::Deadline;
use crate::records::read;
use crate::request::record_request::RecordRequest;

/// Returns the number of records that have the vector `old`, but not `new`.
pub(super) async fn uncovered_records(
    router: &Router,
    collection: &str,
    [old, new]: [&str; 2],
    deadline: Deadline,
) -> Result<u64, Status> {
    let lacks_new = Filter::Not(Box::new(Filter::HasVector(new.to_owned())));
    let filter = Filter::All(vec![Filter::HasVector(old.to_owned()), lacks_new]);
    Ok(read::count(router, RecordRequest::new(collection, Some(filter.into()), Count), deadline).await?.count)
}

/// Like [`collection_status`], with an error for each filled vector that cannot replace the former one.
pub(crate) async fn status_with_refusals(
    router: &Router,
    name: &str,
    deadline: Deadline,
) -> Result<v1::GetCollectionResponse, Status> {
    let mut response = collection_status(router, name, deadline).await?;
    let is_complete = |status: &&mut v1::CollectionStatus| {
        status.coverage.as_ref().is_some_and(|coverage| coverage.missing.is_empty())
    };
    for (new, status) in
        response.status.iter_mut().filter(is_complete).flat_map(|status| &mut status.embeddings)
    {
        let placement = router.placement.pinned(name, deadline).await?;
        if let Some(old) = placement.spec.name_after_fill(new)
            && status.pending == 0
            && status.error.is_empty()
            && let Ok(count @ 1..) =
                uncovered_records(router, &placement.spec.name, [old, new], deadline).await
        {
            status.error = format!(
                "records without text would lose their vector: {count}; change or delete those that match \
                 `has_vector(\"{old}\") and not has_vector(\"{new}\")`"
            );
        }
    }
    Ok(response)
}
