//! Tests of TLS connections: accepted clients, identities and reloaded certificates.

use std::io;
use std::net::SocketAddr;

use flotilla_proto::api_error::ApiError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tonic::codegen::http::Uri;
use tonic::transport::server::Connected as _;
use tower::Service as _;

use super::*;
use crate::tls::{
    CertificateRole, ClientCertificates, Stream, TlsClient, TlsClientOptions, TlsServer, accept,
};
use crate::{ClusterTrust, ConnectionProbe, Secret};

/// Starts a server that answers each byte with the identity of the client.
pub(super) async fn echo(server: Option<TlsServer>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let server = server.clone();
            tokio::spawn(async move {
                let mut connection = accept(socket, server.as_ref()).await?;
                let name = connection
                    .identity()
                    .map_or("-".to_owned(), |identity| format!("{} {:?}", identity.name, identity.role));
                let mut byte = [0];
                while connection.read_exact(&mut byte).await.is_ok() {
                    connection.write_all(format!("{name}\n").as_bytes()).await?;
                    connection.flush().await?;
                }
                io::Result::Ok(())
            });
        }
    });
    address
}

async fn request_identity(stream: &mut Stream) -> io::Result<String> {
    stream.write_all(b"?").await?;
    stream.flush().await?;
    let mut response = Vec::new();
    while response.last() != Some(&b'\n') {
        response.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&response).trim().to_owned())
}

async fn dial(dialer: &TlsClient, to: SocketAddr) -> io::Result<Stream> {
    let uri: Uri = format!("https://{to}").parse().unwrap();
    dialer.clone().call(uri).await.map(hyper_util::rt::TokioIo::into_inner)
}

fn dialer(folder: &TestFolder, authority: &TestAuthority, own: Option<CertificatePair>) -> TlsClient {
    let ca_file = folder.put("authority.pem", &authority.pem);
    TlsClient::new(&TlsClientOptions { ca_file, own, expected_role: None }).unwrap()
}

#[tokio::test]
async fn invalid_handshakes_are_rejected_without_blocking_others() {
    let folder = TestFolder::new();
    let ours = TestAuthority::new();
    let theirs = TestAuthority::new();
    let own = ours.sign(&folder, "server", None);
    let server =
        TlsServer::new(&own, &ClientCertificates::Required(folder.put("ca.pem", &ours.pem)), metrics())
            .unwrap();
    let address = echo(Some(server)).await;

    let mut silent = TcpStream::connect(address).await.unwrap();
    let mut plain = TcpStream::connect(address).await.unwrap();
    plain.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let tls_client = |authority: &TestAuthority, own| dialer(&folder, authority, own);
    let client = ours.sign(&folder, "client", Some("flotilla://router"));
    let mut good = dial(&tls_client(&ours, Some(client)), address).await.unwrap();
    assert_eq!(request_identity(&mut good).await.unwrap(), "client Some(Router)");
    assert!(good.connect_info().remote.is_some());

    // With TLS 1.3, a client learns only from the first response that its certificate was rejected.
    let stranger = theirs.sign(&folder, "stranger", None);
    for own in [None, Some(stranger)] {
        let request =
            async { request_identity(&mut dial(&tls_client(&ours, own.clone()), address).await?).await };
        request.await.unwrap_err();
    }
    let result = dial(&tls_client(&theirs, None), address).await;
    assert!(result.unwrap_err().to_string().contains("certificate"));
    let mut rest = Vec::new();
    let _ = plain.read_to_end(&mut rest).await;
    assert!(!rest.windows(2).any(|pair| pair == b"- "), "the server answered plain text: {rest:?}");
    assert!(silent.try_read(&mut [0]).is_err(), "an idle client is still in its handshake");
    silent.shutdown().await.unwrap();
    assert_eq!(request_identity(&mut good).await.unwrap(), "client Some(Router)");
}

#[tokio::test]
async fn changed_certificates_are_used_for_new_connections() {
    let folder = TestFolder::new();
    let first = TestAuthority::new();
    let second = TestAuthority::new();
    let own = first.sign(&folder, "server", None);
    let server = TlsServer::new(&own, &ClientCertificates::NotRequested, metrics()).unwrap();
    let address = echo(Some(server.clone())).await;
    let reloaded = server.watched();
    let metrics = metrics();
    let client = dialer(&folder, &first, None);
    let mut old = dial(&client, address).await.unwrap();
    assert_eq!(request_identity(&mut old).await.unwrap(), "-");

    folder.put("server.key", "no key");
    reloaded.refresh(&metrics);
    assert_eq!(metrics.reload_failures("certificates"), 1);
    dial(&client, address).await.unwrap();
    // A certificate with the key of another one is rejected like a damaged file.
    let pair = second.sign(&folder, "server", None);
    let key = text(&pair.key_file);
    let other = first.sign(&folder, "other", None);
    folder.put("server.key", text(&other.key_file));
    reloaded.refresh(&metrics);
    dial(&client, address).await.unwrap();
    folder.put("server.key", key);
    reloaded.refresh(&metrics);
    dial(&client, address).await.unwrap_err();
    dial(&dialer(&folder, &second, None), address).await.unwrap();
    assert_eq!(request_identity(&mut old).await.unwrap(), "-", "the existing connection continues");
}

#[tokio::test]
async fn connections_to_nodes_require_the_node_role() {
    let folder = TestFolder::new();
    let authority = TestAuthority::new();
    let ca_file = folder.put("ca.pem", &authority.pem);
    let node = TlsClientOptions { ca_file, own: None, expected_role: Some(CertificateRole::Node) };
    for (uri, is_node) in [(Some("flotilla://node"), true), (Some("flotilla://router"), false), (None, false)]
    {
        let server =
            TlsServer::new(&authority.sign(&folder, "x", uri), &ClientCertificates::NotRequested, metrics())
                .unwrap();
        let address = echo(Some(server)).await;
        assert_eq!(dial(&TlsClient::new(&node).unwrap(), address).await.is_ok(), is_node, "{uri:?}");
    }
    let plain = echo(None).await;
    assert!(dial(&TlsClient::new(&node).unwrap(), plain).await.is_err());
}

#[tokio::test]
async fn probe_rejects_other_programs_but_no_proxy_without_a_server() {
    for (response, is_rejected) in [
        ("SSH-2.0-OpenSSH_9.2\r\n", true),
        ("HTTP/1.1 400 Bad Request\r\n\r\n", true),
        ("HTTP/1.1 503 Service Unavailable\r\n\r\n", false),
        ("HTTP/1.0 502 Bad Gateway\r\n\r\n", false),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await?;
            socket.write_all(response.as_bytes()).await?;
            socket.read_to_end(&mut Vec::new()).await
        });
        let rejection = ConnectionProbe::new(&url, None).rejection().await;
        assert_eq!(rejection.is_some(), is_rejected, "{response}: {rejection:?}");
    }
}

/// Calls a port for nodes with this key and identity. Returns the name of the caller or the error.
fn member(
    trust: &ClusterTrust,
    key: Option<&str>,
    identity: Option<(&str, Option<CertificateRole>)>,
) -> Result<String, ApiError> {
    let mut headers = HeaderMap::new();
    if let Some(key) = key {
        headers.insert("authorization", HeaderValue::from_str(&format!("Bearer {key}")).unwrap());
    }
    let identity =
        identity.map(|(name, role)| Arc::new(crate::tls::Identity { name: name.to_owned(), role }));
    let mut extensions = Extensions::new();
    extensions.insert(crate::tls::Connection { remote: None, identity });
    trust.node_authenticator().unwrap().caller(&headers, &extensions).map(|caller| caller.name.clone())
}

#[tokio::test]
async fn members_need_all_configured_credentials() {
    let folder = TestFolder::new();
    let authority = TestAuthority::new();
    let one = "cluster-key-one-0123";
    let keys = ClusterTrust::load_key(folder.put("key", format!("{one}\ncluster-key-two-0123"))).unwrap();
    let dialer = dialer(&folder, &authority, Some(authority.sign(&folder, "n1", Some("flotilla://node"))));
    let recorder = || AuditRecorder::new(None, metrics());
    assert!(
        ClusterTrust::default().node_authenticator().is_none()
            && ClusterTrust::new(None, None, recorder()).node_authenticator().is_none()
    );

    let by_key = ClusterTrust::new(Some(keys.clone()), None, recorder());
    assert_eq!(member(&by_key, Some("cluster-key-two-0123"), None).unwrap(), "member");
    for wrong in [None, Some(""), Some("cluster-key-one-012"), Some("cluster-key-one-01234"), Some("x")] {
        assert!(matches!(member(&by_key, wrong, None), Err(ApiError::Unauthenticated(_))), "{wrong:?}");
    }
    let node = Some(("n2", Some(CertificateRole::Node)));
    let router = Some(("r1", Some(CertificateRole::Router)));
    let by_both = ClusterTrust::new(Some(keys), Some(dialer.clone()), recorder());
    assert_eq!(member(&by_both, Some(one), node).unwrap(), "member n2");
    assert!(matches!(member(&by_both, Some(one), None), Err(ApiError::Unauthenticated(_))));
    assert!(matches!(member(&by_both, None, node), Err(ApiError::Unauthenticated(_))));
    let by_certificate = ClusterTrust::new(None, Some(dialer), recorder());
    assert_eq!(member(&by_certificate, None, node).unwrap(), "member n2");
    for other in [router, Some(("client", None))] {
        assert!(
            matches!(member(&by_certificate, None, other), Err(ApiError::PermissionDenied(_))),
            "{other:?}"
        );
    }
    assert_eq!(by_certificate.url("h:1"), "https://h:1");
    assert_eq!(by_key.url("h:1"), "http://h:1");
    assert!(!format!("{by_key:?} {:?}", Secret::new(one.to_owned())).contains(one));
}
