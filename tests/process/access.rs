//! Access rules on the real ports: every method of the descriptors is available on its own port and refused
//! on all others. Empty messages neither crash a process nor change data.

use std::time::Duration;

use flotilla_proto::access::{RULES, Right};
use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::cluster::{Cluster, ClusterOptions};
use flotilla_tests::rpc;
use flotilla_tests::seed::unit_vector;
use tonic::{Code, Status};

const COLLECTION: &str = "kept";
const DIMS: usize = 4;
/// A stream that stays silent this long counts as available.
const STREAM_TIMEOUT: Duration = Duration::from_secs(2);

const HEALTH: &str = "grpc.health.v1.";

/// A port and the prefixes of the services that it provides.
struct Port {
    name: &'static str,
    api: Api,
    services: &'static [&'static str],
}

impl Port {
    /// Calls the method with an empty message. Returns a description of the error if the answer is wrong.
    async fn check_method(&self, method: &str) -> Option<String> {
        let response = rpc::call(&self.api.channel(), method, vec![], STREAM_TIMEOUT).await;
        let is_served = self.services.iter().any(|service| method.starts_with(service));
        let is_expected = match response.as_ref().map_err(Status::code) {
            Err(Code::Unimplemented | Code::PermissionDenied) => !is_served,
            // A handler that panics ends the stream without its own status.
            Err(Code::Internal | Code::Unknown | Code::Cancelled) => false,
            _ => is_served,
        };
        let expected = if is_served { "must be available" } else { "must be refused" };
        (!is_expected).then(|| format!("{method} on the {}: {expected}, got {response:?}", self.name))
    }
}

/// Returns all data that an empty message must not change.
async fn data_snapshot(client: &Api) -> Vec<String> {
    let mut request = api::search(COLLECTION, unit_vector(77, DIMS), 10);
    request.exact = true;
    request.with_payload = true;
    vec![
        format!("{:?}", client.list(v1::ListCollectionsRequest::default()).await.unwrap()),
        format!("{:?}", client.scan_all(COLLECTION, None).await.unwrap()),
        format!("{:?}", client.search(request).await.unwrap().hits),
        format!("{:?}", client.placement().await.unwrap()),
        format!("{:?}", client.moves(v1::MovesRequest {}).await.unwrap()),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn methods_are_available_only_on_their_own_port() {
    let mut cluster = Cluster::start(crate::binary(), ClusterOptions::with_members(1, 0, 1)).await.unwrap();
    let client = cluster.client().await.unwrap();
    let spec = Some(api::collection(COLLECTION, DIMS as u32, vec![("n", v1::FieldType::Integer)]));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    cluster.wait_for_leaders(COLLECTION, &[]).await.unwrap();
    let row = |n: u64| api::record(api::number_key(n), unit_vector(n, DIMS), vec![("n", api::int(n as i64))]);
    client.upsert_records(COLLECTION, (0..30).map(row).collect()).await.unwrap();

    let node = cluster.node(0);
    let peers = format!("http://{}", node.peer_address());
    let ports = [
        Port {
            name: "router's port",
            api: client.clone(),
            services: &["flotilla.v1.", HEALTH, "grpc.reflection.v1.", "grpc.reflection.v1alpha."],
        },
        Port {
            name: "node's data port",
            api: Api::connect(&node.url()).await.unwrap(),
            services: &["flotilla.shard.v2.", HEALTH],
        },
        Port {
            name: "node's peer port",
            api: Api::connect(&peers).await.unwrap(),
            services: &["flotilla.peer.v2.Peer/", "flotilla.peer.v2.Raft/"],
        },
    ];
    let before = data_snapshot(&client).await;
    let mut methods = rpc::methods().unwrap();
    methods
        .extend(RULES.iter().filter(|(_, right)| *right == Right::Open).map(|(name, _)| (*name).to_owned()));
    let mut failures = Vec::new();
    for port in &ports {
        for method in &methods {
            failures.extend(port.check_method(method).await);
        }
        for unknown in ["flotilla.v1.Records/Nothing", "flotilla.v2.Records/Upsert", "x"] {
            let response = rpc::call(&port.api.channel(), unknown, vec![], STREAM_TIMEOUT).await;
            if response.as_ref().map_err(Status::code) != Err(Code::Unimplemented) {
                failures.push(format!("{unknown} on the {}: must be unimplemented: {response:?}", port.name));
            }
        }
    }
    assert!(
        failures.is_empty(),
        "{} of {} calls:\n{}",
        failures.len(),
        methods.len() * 3,
        failures.join("\n")
    );
    assert_eq!(before, data_snapshot(&client).await, "an empty message changed something");
    println!("{} methods on {} ports", methods.len(), ports.len());
    drop((client, ports));
    cluster.terminate(0).await.unwrap();
}
