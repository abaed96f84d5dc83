//! Lists and cancels running requests. Both calls bypass the admission and the rate limit, because operators
//! need them on an overloaded server.

use flotilla_proto::access::{Caller, Role};
use flotilla_proto::v1;
use tonic::{Code, Status};

use crate::Router;
use crate::request::scope::Scope;

const METHODS: [&str; 2] = ["/flotilla.v1.Cluster/ListRequests", "/flotilla.v1.Cluster/CancelRequest"];

/// Returns a separate owner for these calls, so that they do not wait behind the requests that they concern.
pub(crate) fn separate_owner(path: &str, caller: Option<&Caller>) -> Option<Caller> {
    METHODS.contains(&path).then(|| {
        let name = caller.map_or(Caller::ANONYMOUS, |caller| caller.tenant.as_ref().unwrap_or(&caller.name));
        Caller::with_all_collections(format!("top of {name}"), Role::Monitor.rights())
    })
}

pub(crate) async fn list(router: &Router, scope: &Scope) -> Result<v1::ListRequestsResponse, Status> {
    let all = router.running.all().await;
    let requests = all.iter().filter(|request| is_visible(request, scope)).map(|request| {
        v1::RunningRequest { collection: scope.local_name(&request.collection).to_owned(), ..request.clone() }
    });
    Ok(v1::ListRequestsResponse { requests: requests.collect() })
}

pub(crate) async fn cancel(
    router: &Router,
    scope: &Scope,
    id: String,
) -> Result<v1::CancelRequestResponse, Status> {
    let all = router.running.all().await;
    let Some(request) = all.iter().find(|request| request.id == id && is_visible(request, scope)) else {
        scope.audit_outcome(None, Code::NotFound);
        return Ok(v1::CancelRequestResponse { was_running: false });
    };
    let v1::RunningRequest { caller, tenant, operation, collection, .. } = request;
    tracing::info!(id, caller, tenant, operation, collection, "cancelling a request");
    scope.audit_outcome(Some(scope.local_name(collection)).filter(|name| !name.is_empty()), Code::Ok);
    router.running.cancel(id);
    Ok(v1::CancelRequestResponse { was_running: true })
}

fn is_visible(request: &v1::RunningRequest, scope: &Scope) -> bool {
    scope.can_see_request(&request.caller, &request.tenant, &request.collection)
}
