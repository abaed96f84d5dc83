//! Tenants at the public API: their own namespaces, access rights, rate limits, and usage.

use flotilla_model::tenant::{Isolation, Limits, TenantClass};
use flotilla_proto::access::{AuditRecord, Authenticator, Caller, Collections, Grant, Rights, Role};
use flotilla_proto::api_error::{ApiError, tenant_limit};
use tonic::codegen::http::{Extensions, HeaderMap};
use tonic::{Code, Request, Status};

use super::*;
use crate::TenantSettings;
use crate::tests::fake_node::Fault;

/// Reads the caller's name from the `user` header. `ops` is a cluster administrator, `guest` is a reader
/// without a tenant, and every other name is an administrator of the tenant with this name.
#[derive(Debug)]
struct HeaderAuthenticator;

impl Authenticator for HeaderAuthenticator {
    fn caller(&self, headers: &HeaderMap, _: &Extensions) -> Result<Arc<Caller>, ApiError> {
        let name = headers.get("user").and_then(|user| user.to_str().ok());
        let name = name.ok_or_else(|| ApiError::Unauthenticated("the `user` header is missing".into()))?;
        let grant = Grant { rights: Role::Read.rights(), collections: Collections::All };
        let caller = Caller::with_all_collections(name, Rights::DATA);
        Ok(Arc::new(match name {
            "ops" => caller,
            "guest" => Caller { grants: vec![grant], ..caller },
            tenant => Caller { tenant: Some(tenant.to_owned()), ..caller },
        }))
    }

    fn record(&self, _: &AuditRecord<'_>) {}
}

/// Creates a request with a caller's credentials.
fn request_as<M>(user: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("user", user.parse().unwrap());
    request
}

async fn new_harness(isolation: Isolation) -> TestRouter {
    let fake = FakeNode::new(1, &["inproc"]);
    let (connector, listener) = inproc::pair();
    fake.serve(listener);
    let settings = Some(TenantSettings { isolation, ..TenantSettings::default() });
    let node_channel = NodeChannel::remote(connector.channel());
    let limits = crate::request::admission::Limits { core: 1, running_max: 4, waiting_max: 4 };
    let options = Options { hub: settings, limits, ..Options::default() };
    let router = Router::start(options, Some(node_channel), Registry::new()).unwrap();
    router.ready(SOON).await.unwrap();
    let server_options =
        server::Options { authenticator: Some(Arc::new(HeaderAuthenticator)), ..server::Options::default() };
    let channel = server::in_process(router.clone(), server_options);
    TestRouter {
        fake,
        router,
        collections: CollectionsClient::new(channel.clone()),
        records: RecordsClient::new(channel.clone()),
        search: SearchClient::new(channel.clone()),
        cluster: ClusterClient::new(channel),
    }
}

impl TestRouter {
    async fn create_collection(&mut self, user: &str, name: &str) -> Result<v1::Collection, Status> {
        let request = v1::CreateCollectionRequest { spec: Some(spec_to_wire(&spec(name))), exist_ok: false };
        Ok(self.collections.create(request_as(user, request)).await?.into_inner().collection.unwrap())
    }

    async fn collection_names(&mut self, user: &str) -> Vec<String> {
        let mut request = v1::ListCollectionsRequest { page_size: 1, ..Default::default() };
        let mut names = Vec::new();
        loop {
            let page = self.collections.list(request_as(user, request.clone())).await.unwrap().into_inner();
            assert!(page.collections.len() <= 1 && page.total == 0);
            names.extend(page.collections.into_iter().map(|c| c.spec.unwrap().name));
            if page.next_after.is_empty() {
                return names;
            }
            request.after = page.next_after;
        }
    }

    async fn count_records(&mut self, user: &str, name: &str) -> Result<u64, Status> {
        let request = v1::CountRequest { collection: name.into(), ..Default::default() };
        Ok(self.records.count(request_as(user, request)).await?.into_inner().count)
    }
}

#[tokio::test]
async fn tenants_have_separate_namespaces() {
    let mut harness = new_harness(Isolation::Collection).await;
    for user in ["acme", "beta"] {
        let collection = harness.create_collection(user, "vms").await.unwrap();
        assert_eq!(collection.spec.unwrap().name, "vms");
    }
    harness.create_collection("beta", "only").await.unwrap();
    harness.records.upsert(request_as("acme", upsert((0..7).map(record)))).await.unwrap();
    assert_eq!(
        (
            harness.count_records("acme", "vms").await.unwrap(),
            harness.count_records("beta", "vms").await.unwrap()
        ),
        (7, 0)
    );
    assert_eq!(harness.collection_names("acme").await, ["vms"]);
    assert_eq!(harness.collection_names("beta").await, ["only", "vms"]);
    assert_eq!(harness.collection_names("ops").await, ["acme/vms", "beta/only", "beta/vms"]);
    for (user, prefix, total) in [("ops", "", 3), ("ops", "beta/", 2), ("beta", "o", 1), ("acme", "beta", 0)]
    {
        let request = v1::ListCollectionsRequest { prefix: prefix.into(), limit: 1, ..Default::default() };
        let page = harness.collections.list(request_as(user, request)).await.unwrap().into_inner();
        assert_eq!((page.total, page.next_after.is_empty()), (total, total <= 1));
    }
    assert_eq!(harness.count_records("ops", "acme/vms").await.unwrap(), 7);

    // An error contains the caller's own name, and does not depend on other tenants' collections.
    let mut messages = Vec::new();
    for name in ["only", "none"] {
        let error = harness.count_records("acme", name).await.unwrap_err();
        assert_eq!(error.code(), Code::NotFound);
        messages.push(format!("{error:?}").replace(name, "NAME"));
        assert!(!format!("{error:?}").contains("acme"), "{error:?}");
    }
    assert_eq!(messages[0], messages[1]);
    let error = harness.create_collection("acme", "vms").await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::AlreadyExists, "collection `vms` already exists"));
    for name in ["beta/vms", "acme/vms", "/vms", "../beta/vms"] {
        assert_eq!(
            harness.count_records("acme", name).await.unwrap_err().code(),
            Code::InvalidArgument,
            "{name}"
        );
        assert_eq!(
            harness.create_collection("acme", name).await.unwrap_err().code(),
            Code::InvalidArgument,
            "{name}"
        );
    }

    let map = harness
        .cluster
        .describe(request_as("acme", v1::DescribeRequest::default()))
        .await
        .unwrap()
        .into_inner();
    let placement = format!("{:?}", map.placement.unwrap().collections);
    assert!(
        placement.contains("\"vms\"") && !placement.contains("beta") && !placement.contains("acme/"),
        "{placement}"
    );
    let request = v1::DeleteCollectionRequest { name: "vms".into(), ..Default::default() };
    harness.collections.delete(request_as("beta", request)).await.unwrap();
    assert_eq!(harness.count_records("acme", "vms").await.unwrap(), 7);
}

#[tokio::test]
async fn streams_are_scoped_like_calls() {
    let mut harness = new_harness(Isolation::Storage).await;
    harness.create_collection("acme", "vms").await.unwrap();
    let batches = || futures::stream::iter([upsert((0..5).map(record)), upsert((5..9).map(record))]);
    harness.records.upsert_stream(request_as("acme", batches())).await.unwrap();
    assert_eq!(harness.count_records("acme", "vms").await.unwrap(), 9);
    let error = harness.records.upsert_stream(request_as("beta", batches())).await.unwrap_err();
    assert!(error.code() == Code::NotFound && error.message().contains("`vms`"), "{error:?}");
    let mut pages = harness.records.scan_stream(request_as("acme", scan(0))).await.unwrap().into_inner();
    let mut count = 0;
    while let Some(page) = pages.message().await.unwrap() {
        count += page.records.len();
    }
    assert_eq!(count, 9);
    assert_eq!(
        harness.records.scan_stream(request_as("beta", scan(0))).await.unwrap_err().code(),
        Code::NotFound
    );
}

#[tokio::test]
async fn callers_without_tenant_need_admin_rights() {
    let mut harness = new_harness(Isolation::Collection).await;
    let error = harness
        .collections
        .list(request_as("guest", v1::ListCollectionsRequest::default()))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
    let error = harness
        .collections
        .list(request_as("No Tenant", v1::ListCollectionsRequest::default()))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
    let error = harness.cluster.plan(request_as("acme", v1::PlanRequest::default())).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
    let error = harness.cluster.verify(request_as("acme", v1::VerifyRequest::default())).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
    // The fake node does not implement plans. This error proves that the administrator's request reached it.
    let error = harness.cluster.plan(request_as("ops", v1::PlanRequest::default())).await.unwrap_err();
    assert_eq!(error.code(), Code::Unimplemented);
}

#[tokio::test]
async fn tenants_without_isolation_share_a_namespace() {
    let mut harness = new_harness(Isolation::None).await;
    harness.create_collection("acme", "vms").await.unwrap();
    assert_eq!(harness.count_records("beta", "vms").await.unwrap(), 0);
    harness.fake.change(true, |map| {
        let mut tenant_collection = map.collections.first().unwrap().clone();
        tenant_collection.id = uuid::Uuid::from_u128(77);
        tenant_collection.spec.name = "acme/own".into();
        map.collections.insert_shared(tenant_collection);
        map.epoch.0 += 1;
    });
    let epoch = harness.fake.map().epoch;
    harness.router.placement().wait_for(epoch, crate::nodes::deadline::Deadline::after(SOON)).await.unwrap();
    assert_eq!(harness.collection_names("ops").await, ["acme/own", "vms"]);
    assert_eq!(harness.collection_names("beta").await, ["vms"]);
    assert_eq!(harness.count_records("beta", "acme/own").await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn rate_limit_applies_per_tenant() {
    let mut harness = new_harness(Isolation::Collection).await;
    harness.fake.set_limits(Limits { max_requests_per_minute: 60, ..TenantClass::Default.limits() });
    let mut error = None;
    for _ in 0..20 {
        if let Err(status) =
            harness.collections.list(request_as("acme", v1::ListCollectionsRequest::default())).await
        {
            error = Some(status);
        }
    }
    let error = error.unwrap();
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert_eq!(tenant_limit(&error).as_deref(), Some("max_requests_per_minute"));
    assert!(error.message().contains("tenant `acme`") && error.message().contains("60"), "{error:?}");
    assert_eq!(harness.collection_names("beta").await, [""; 0]);
    assert_eq!(harness.collection_names("ops").await, [""; 0]);
    let text = harness.router.metrics.page.render(&Default::default()).unwrap().1;
    assert!(text.contains("flotilla_tenant_requests_total{tenant=\"beta\"} 1\n"), "{text}");
    assert!(
        text.contains("flotilla_tenant_rejected_total{limit=\"max_requests_per_minute\",tenant=\"acme\"}")
    );
}

#[tokio::test]
async fn tenant_concurrency_is_limited() {
    let mut harness = new_harness(Isolation::Collection).await;
    harness.create_collection("acme", "vms").await.unwrap();
    harness.create_collection("beta", "vms").await.unwrap();
    // The tenant gets three of four permits. Two requests may wait, and the sixth is rejected.
    // Each count calls all partitions, and each call consumes one fault.
    for _ in 0..64 {
        harness.fake.fault("count", crate::tests::fake_node::Fault::Hang);
    }
    let spawn_count = |records: &RecordsClient<Channel>| {
        let mut records = records.clone();
        let request = v1::CountRequest { collection: "vms".into(), ..Default::default() };
        tokio::spawn(async move { records.count(request_as("acme", request)).await.map(drop) })
    };
    let counts = Vec::from_iter((0..6).map(|_| spawn_count(&harness.records)));
    let (rejected, _, others) = futures::future::select_all(counts).await;
    let error = rejected.unwrap().unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "{error:?}");
    assert!(error.message().contains("2 requests of tenant `acme` are waiting"), "{error:?}");
    until(|| harness.fake.seen("count").len() >= 3).await;
    harness.search.search(request_as("beta", nearest(0.0, 1))).await.unwrap();
    others.iter().for_each(|count| count.abort());
}

/// Waits until the condition is true.
async fn until(condition: impl Fn() -> bool) {
    tokio::time::timeout(SOON, async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn usage_is_visible_to_tenant_and_admins() {
    let mut harness = new_harness(Isolation::Collection).await;
    harness.create_collection("acme", "vms").await.unwrap();
    harness.create_collection("beta", "vms").await.unwrap();
    harness.records.upsert(request_as("acme", upsert((0..7).map(record)))).await.unwrap();
    let mut usage = async |user: &str, tenant: &str| {
        let request = v1::UsageRequest { tenant: tenant.into(), ..Default::default() };
        Ok::<_, Status>(harness.cluster.usage(request_as(user, request)).await?.into_inner().tenants)
    };
    let acme_usage = usage("acme", "").await.unwrap();
    assert_eq!((acme_usage.len(), acme_usage[0].tenant.as_str(), acme_usage[0].collections), (1, "acme", 1));
    assert_eq!((acme_usage[0].records, acme_usage[0].vectors), (7, 7));
    assert_eq!(acme_usage[0].limits.unwrap().max_collections, 100);
    assert!(acme_usage[0].requests_last_minute >= 3);
    assert_eq!(usage("ops", "").await.unwrap().len(), 2);
    assert_eq!(usage("ops", "beta").await.unwrap()[0].records, 0);
    assert_eq!(usage("acme", "beta").await.unwrap_err().code(), Code::PermissionDenied);
    // A sum without one of the partitions would be too low.
    harness.fake.fault("status", Fault::Refuse(ApiError::Internal("broken".into())));
    let request = request_as("acme", v1::UsageRequest::default());
    let error = harness.cluster.usage(request).await.unwrap_err();
    assert!(error.message().starts_with("the usage is unknown, because partition "), "{error:?}");
}

#[tokio::test]
async fn tenant_lists_and_cancels_only_its_own_requests() {
    for isolation in [Isolation::Collection, Isolation::None] {
        let mut harness = new_harness(isolation).await;
        harness.create_collection("acme", "vms").await.unwrap();
        harness.fake.fault("count", Fault::Hang);
        // It holds the only permit of its tenant.
        let count = v1::CountRequest { collection: "vms".into(), ..Default::default() };
        let mut records = harness.records.clone();
        let call = tokio::spawn(async move { records.count(request_as("acme", count)).await });
        let list = async |user: &str| {
            let request = request_as(user, v1::ListRequestsRequest {});
            harness.cluster.clone().list_requests(request).await.unwrap().into_inner().requests
        };
        let running = loop {
            assert!(!call.is_finished());
            if let Some(running) = list("acme").await.pop().filter(|running| running.stage == "execute") {
                break running;
            }
        };
        assert_eq!(
            [running.caller, running.tenant, running.operation, running.collection],
            ["acme", "acme", "count", "vms"]
        );
        assert!(list("beta").await.is_empty());
        assert_eq!(list("ops").await[0].id, running.id);

        let cancel = v1::CancelRequestRequest { id: running.id };
        let mut cluster = harness.cluster.clone();
        for user in ["beta", "acme"] {
            let response = cluster.cancel_request(request_as(user, cancel.clone())).await.unwrap();
            assert_eq!(response.into_inner().was_running, user == "acme");
        }
        let error = call.await.unwrap().unwrap_err();
        assert!(
            error.code() == Code::Cancelled && error.metadata().contains_key("flotilla-cost"),
            "{error:?}"
        );
        assert!(list("ops").await.is_empty());
    }
}
