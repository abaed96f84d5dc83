//! Protects the data of shard nodes from a Kubernetes scale-in.
//!
//! The chart installs a ValidatingAdmissionPolicy without a validation, so an installation that has not
//! formed a cluster can be corrected freely. The leader of the meta group adds the validation: a new
//! StatefulSet, or a reduced one, needs the minimum number of pods without data loss. It repeats this
//! periodically, so the validation follows each change of the cluster, and returns if someone removes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::body::{Body, to_bytes};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Method, Request};
use flotilla_node::server::Node;
use flotilla_security::tls::{TlsClient, TlsClientOptions};
use serde_json::{Value, json};
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};

/// Folder with the credentials of the pod's service account.
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A policy, and the API server that stores it.
#[derive(Debug)]
pub struct ScaleInPolicy {
    server: String,
    path: String,
    account_dir: PathBuf,
}

impl ScaleInPolicy {
    /// Returns the policy of this name in the Kubernetes cluster of this pod.
    ///
    /// # Errors
    /// If the process does not run in a pod.
    pub fn in_cluster(name: String) -> anyhow::Result<ScaleInPolicy> {
        let host = pod_variable("KUBERNETES_SERVICE_HOST")?;
        let port = pod_variable("KUBERNETES_SERVICE_PORT")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        Ok(ScaleInPolicy::new(&name, format!("https://{host}:{port}"), Path::new(ACCOUNT_DIR)))
    }

    fn new(name: &str, server: String, account_dir: &Path) -> ScaleInPolicy {
        ScaleInPolicy { server, path: format!("{POLICIES}/{name}"), account_dir: account_dir.to_owned() }
    }

    /// Updates the validation while `node` leads the meta group. Runs until it is dropped.
    pub async fn follow(self, node: Arc<Node>) {
        let mut published = 0;
        let mut last_error = String::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            // Nodes that do not lead the meta group return an error. The minimum is 0 until the first node
            // has registered.
            let Ok(nodes_min @ 1..) = node.shard_nodes_min().await else { continue };
            let updated = tokio::time::timeout(TIMEOUT, self.update(nodes_min)).await;
            match updated.unwrap_or_else(|_| Err(anyhow::anyhow!("no response within {TIMEOUT:?}"))) {
                Ok(()) => {
                    if published != nodes_min {
                        tracing::info!(nodes_min, "Kubernetes rejects fewer shard nodes than this");
                    }
                    published = nodes_min;
                    last_error = String::new();
                }
                Err(error) => {
                    node.record_policy_failure();
                    let error = format!("{error:#}");
                    if error != last_error {
                        tracing::warn!(
                            error,
                            nodes_min,
                            "could not update the policy for the minimum number of shard nodes: retrying"
                        );
                    }
                    last_error = error;
                }
            }
        }
    }

    /// Lets the policy reject fewer pods than `nodes_min`.
    async fn update(&self, nodes_min: u32) -> anyhow::Result<()> {
        let file = self.account_dir.join("token");
        // Kubernetes replaces the token every hour.
        let token = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        let request = Request::builder()
            .method(Method::PATCH)
            .uri(self.path.as_str())
            .header(AUTHORIZATION, format!("Bearer {}", token.trim()))
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(tonic::body::Body::new(Body::from(patch(nodes_min).to_string())))?;
        let mut channel = self.connect()?;
        std::future::poll_fn(|context| channel.poll_ready(context)).await?;
        let response = channel.call(request).await?;
        let status = response.status();
        if !status.is_success() {
            let body = to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX).await?;
            let reason: Value = serde_json::from_slice(&body).unwrap_or_default();
            bail!("{} returned {status}: {}", self.server, reason["message"].as_str().unwrap_or_default());
        }
        Ok(())
    }

    /// Connects with the present certificate of the API server's authority.
    fn connect(&self) -> anyhow::Result<Channel> {
        let ca_file = self.account_dir.join("ca.crt");
        let client = TlsClient::new(&TlsClientOptions { ca_file, own: None, expected_role: None })?;
        Ok(Endpoint::from_shared(self.server.clone())?.connect_with_connector_lazy(client))
    }
}

fn pod_variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name)
        .with_context(|| format!("--scale-in-policy works only in a Kubernetes pod: {name} is not set"))
}

/// The chart defines the variables `wanted` and `present`: the new and the former number of pods.
fn patch(nodes_min: u32) -> Value {
    // A set that is already too small may still grow, and change in other ways.
    let expression = format!(
        "variables.wanted >= {nodes_min} || (oldObject != null && variables.wanted >= variables.present)"
    );
    let message = format!(
        "'data would be lost with ' + string(variables.wanted) + ' shard nodes, the minimum is {nodes_min}: \
         first run flotilla ctl scale --nodes ' + string(variables.wanted) + ' --wait'"
    );
    // Nodes of version 0.1.0 published a match condition, which would hide the validation from some requests.
    json!({"spec": {"matchConditions": null, "validations": [{"expression": expression, "messageExpression": message}]}})
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing;
    use flotilla_port::{PortKind, PortLimits, Ports};
    use flotilla_security::SecurityMetrics;
    use flotilla_security::tls::{CertificatePair, ClientCertificates, TlsServer};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn policy_is_patched_with_the_token_of_the_pod() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let own = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(file("ca.crt"), own.cert.pem()).unwrap();
        std::fs::write(file("key"), own.signing_key.serialize_pem()).unwrap();
        std::fs::write(file("token"), "secret\n").unwrap();

        let (sender, mut received) = mpsc::unbounded_channel();
        let api = move |headers: HeaderMap, body: String| async move {
            let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
            sender.send((header(AUTHORIZATION), header(CONTENT_TYPE), body)).unwrap();
            StatusCode::OK
        };
        let denied = || async { (StatusCode::FORBIDDEN, r#"{"message": "cannot patch"}"#) };
        let routes = axum::Router::new()
            .route(&format!("{POLICIES}/prod-db-shard"), routing::patch(api))
            .route(&format!("{POLICIES}/other"), routing::patch(denied));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("https://{}", listener.local_addr().unwrap());
        let pair = CertificatePair { cert_file: file("ca.crt"), key_file: file("key") };
        let metrics = SecurityMetrics::new().unwrap();
        let tls = TlsServer::new(&pair, &ClientCertificates::NotRequested, metrics).unwrap();
        let port = Ports::new(PortLimits::default()).unwrap().port(PortKind::CLIENTS).with_tls(Some(tls));
        tokio::spawn(async move { port.listen(listener, routes, std::future::pending()).await });

        ScaleInPolicy::new("prod-db-shard", server.clone(), dir.path()).update(3).await.unwrap();
        let (token, kind, body) = received.recv().await.unwrap();
        assert_eq!(token.as_deref(), Some("Bearer secret"));
        assert_eq!(kind.as_deref(), Some("application/merge-patch+json"));
        let spec = &serde_json::from_str::<Value>(&body).unwrap()["spec"];
        let expression =
            "variables.wanted >= 3 || (oldObject != null && variables.wanted >= variables.present)";
        assert_eq!(spec["validations"][0]["expression"], expression);
        assert_eq!(spec.get("matchConditions"), Some(&Value::Null));

        let error = ScaleInPolicy::new("other", server, dir.path()).update(3).await.unwrap_err().to_string();
        assert!(error.contains("403") && error.contains("cannot patch"), "{error}");
    }
}
