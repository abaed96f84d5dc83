//! Tests of the checks of a member's own certificate.

use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};
use tonic::{Code, Status};
use tower::Service as _;

use super::tls_connections::echo;
use super::*;
use crate::ClusterTrust;
use crate::tls::{
    CertificateReport, CertificateRole, ClientCertificates, MemberCertificate, TlsClient, TlsClientOptions,
    TlsServer, role_in_file,
};

const NODE: CertificateRole = CertificateRole::Node;
const ROUTER: CertificateRole = CertificateRole::Router;

fn params(names: &[&str], role: Option<CertificateRole>) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.subject_alt_names.extend(role.map(|role| SanType::URI(role.uri().try_into().unwrap())));
    params
}

/// Checks a certificate of `signer`, if the members trust `authority`.
fn check(
    signer: &TestAuthority,
    authority: &TestAuthority,
    params: CertificateParams,
    role: CertificateRole,
    host: Option<&str>,
) -> CertificateReport {
    let folder = TestFolder::new();
    let own = signer.sign_params(&folder, "own", params);
    let ca_file = folder.put("ca.pem", &authority.pem);
    MemberCertificate { own: &own, ca_file: &ca_file, role, host }.check().unwrap()
}

/// Returns the problems of a certificate that a trusted authority has signed.
fn problems(
    authority: &TestAuthority,
    params: CertificateParams,
    role: CertificateRole,
    host: Option<&str>,
) -> Vec<String> {
    let CertificateReport { problems, warning } = check(authority, authority, params, role, host);
    assert_eq!(warning, None);
    problems
}

#[test]
fn certificate_must_contain_the_address_of_the_node() {
    let authority = TestAuthority::new();
    let check = |names: &[&str], host| problems(&authority, params(names, Some(NODE)), NODE, host);
    for (names, host) in [
        (&["db-0.db", "127.0.0.1"][..], "db-0.db"),
        (&["db-0.db", "127.0.0.1"], "127.0.0.1"),
        (&["*.db.test"], "db-0.db.test"),
        (&["::1"], "::1"),
    ] {
        assert_eq!(check(names, Some(host)), Vec::<String>::new(), "{names:?}, {host}");
        assert_eq!(check(names, None), Vec::<String>::new(), "{names:?}");
    }
    for (names, host) in [
        (&["db-0.db", "127.0.0.1"][..], "db-1.db"),
        (&["db-0.db", "127.0.0.1"], "10.0.0.7"),
        (&["*.db.test"], "a.db-0.db.test"),
    ] {
        let found = check(names, Some(host)).concat();
        for part in [host, &names.join(", "), "--advertise"] {
            assert!(found.contains(part), "{part}: {found}");
        }
    }
    assert!(check(&[], None).concat().contains("no host name"));
    assert!(check(&["a"], Some("a b")).concat().contains("got `a b`"));
}

#[test]
fn all_problems_of_a_certificate_are_returned() {
    let ours = TestAuthority::new();
    let theirs = TestAuthority::new();
    let mut expired = params(&["a"], None);
    expired.not_before = date_time_ymd(2020, 1, 1);
    expired.not_after = date_time_ymd(2021, 1, 1);
    let CertificateReport { problems: found, warning } = check(&theirs, &ours, expired, NODE, Some("b"));
    assert!(warning.unwrap().contains("no authority in "));
    let expected = ["expired on 2021-01-01T00:00:00Z", "flotilla://node", "not valid for b"];
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (problem, part) in found.iter().zip(expected) {
        assert!(problem.contains(part), "{problem}");
    }
    let mut future = params(&["a"], Some(NODE));
    future.not_before = date_time_ymd(4000, 1, 1);
    assert!(problems(&ours, future, NODE, None).concat().contains("not valid before 4000-01-01"));
}

#[test]
fn members_can_trust_another_authority_than_the_own_one() {
    let ours = TestAuthority::new();
    let theirs = TestAuthority::new();
    let CertificateReport { problems, warning } =
        check(&theirs, &ours, params(&[], Some(ROUTER)), ROUTER, None);
    assert!(problems.is_empty() && warning.is_some(), "{problems:?}");
}

#[test]
fn node_needs_both_key_usages_and_router_only_one() {
    let authority = TestAuthority::new();
    let check = |usage: &ExtendedKeyUsagePurpose, role| {
        let mut params = params(&["a"], Some(role));
        params.extended_key_usages = vec![usage.clone()];
        problems(&authority, params, role, None).len()
    };
    let client = ExtendedKeyUsagePurpose::ClientAuth;
    let server = ExtendedKeyUsagePurpose::ServerAuth;
    assert_eq!((check(&client, NODE), check(&server, NODE)), (1, 1));
    assert_eq!((check(&client, ROUTER), check(&server, ROUTER)), (0, 1));
    // Others connect only to nodes, so a router needs no name.
    assert!(problems(&authority, params(&[], Some(ROUTER)), ROUTER, None).is_empty());
    assert!(problems(&authority, params(&[], Some(NODE)), ROUTER, None).is_empty());
    assert!(problems(&authority, params(&[], None), ROUTER, None).concat().contains("flotilla://router"));
}

#[tokio::test]
async fn rejected_certificate_is_a_permanent_reason() {
    let folder = TestFolder::new();
    let ours = TestAuthority::new();
    let theirs = TestAuthority::new();
    let own = ours.sign(&folder, "own", Some(NODE.uri()));
    assert_eq!((role_in_file(&own.cert_file), role_in_file(&own.key_file)), (Some(NODE), None));
    let metrics = metrics();
    let clients = ClientCertificates::Required(folder.put("theirs.pem", &theirs.pem));
    let server = TlsServer::new(&own, &clients, metrics.clone()).unwrap();
    let address = echo(Some(server)).await.to_string();
    let trust = |authority: &TestAuthority| {
        let ca_file = folder.put("ca.pem", &authority.pem);
        let options = TlsClientOptions { ca_file, own: Some(own.clone()), expected_role: Some(NODE) };
        ClusterTrust::new(
            None,
            Some(TlsClient::new(&options).unwrap()),
            AuditRecorder::new(None, metrics.clone()),
        )
    };
    // The client accepts the server. The server rejects the client after the handshake, and the call fails
    // with another reason.
    let mut closed = Status::new(Code::Unknown, "broken pipe");
    closed.set_source(Arc::new(std::io::Error::from(std::io::ErrorKind::BrokenPipe)));
    let reason = trust(&ours).certificate_rejection(&address, &closed).await.unwrap();
    assert!(reason.contains("the server rejects the client certificate"), "{reason}");
    assert_eq!(trust(&ours).certificate_rejection(&address, &Status::unavailable("x")).await, None);
    assert_eq!(ClusterTrust::default().certificate_rejection(&address, &closed).await, None);

    let endpoint = tonic::transport::Endpoint::from_shared(trust(&theirs).url(&address)).unwrap();
    let mut channel = trust(&theirs).connect_lazy(&endpoint);
    let ready = std::future::poll_fn(|context| channel.poll_ready(context)).await;
    ready.unwrap();
    let request = tonic::codegen::http::Request::new(tonic::body::Body::empty());
    let error = channel.call(request).await.unwrap_err();
    let status = Status::from_error(Box::new(error));
    let reason = trust(&theirs).certificate_rejection(&address, &status).await.unwrap();
    assert_eq!(reason, "no authority in the CA file has signed the certificate of the server");
}
