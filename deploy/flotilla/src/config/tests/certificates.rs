//! `config check` with certificates of cluster members.

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};

use super::*;

/// A folder with an authority and certificates that it has signed.
struct CertificateFolder {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateFolder {
    fn new() -> CertificateFolder {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        std::fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        CertificateFolder { dir, issuer: Issuer::new(params, key) }
    }

    /// Writes `NAME.pem` and `NAME.key`.
    fn sign(&self, name: &str, hosts: &[&str], uri: &str) {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.dir.path().join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(self.dir.path().join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    /// Checks a configuration with this certificate and this key.
    fn check(&self, cert: &str, key: &str, settings: &str, shard_id: Option<&str>) -> Result<String, String> {
        let path = |name: &str| self.dir.path().join(name).display().to_string();
        let cert = path(&format!("{cert}.pem"));
        let key = path(&format!("{key}.key"));
        let ca = path("ca.pem");
        let text = format!(
            "security: {{peer_tls: {{cert_file: {cert}, key_file: {key}, ca_file: {ca}}}}}\n{settings}"
        );
        let file = self.dir.path().join("f.yaml");
        std::fs::write(&file, text).unwrap();
        let variables = || shard_id.map(|id| ("SHARD_ID".to_owned(), id.to_owned())).into_iter();
        config_command::check(&file, false, variables).map_err(|error| format!("{error:#}"))
    }
}

#[test]
fn check_rejects_certificates_that_members_cannot_use() {
    let folder = CertificateFolder::new();
    folder.sign("n1", &["127.0.0.1"], "flotilla://node");
    folder.sign("n2", &["db-2"], "flotilla://node");
    folder.sign("router", &[], "flotilla://router");
    // `flotilla node` and `flotilla router` can use these files.
    folder.check("n1", "n1", "", None).unwrap();
    folder.check("router", "router", "", None).unwrap();
    // A flag can set the address of the node.
    let message = folder.check("n2", "n2", "server: {bind: 127.0.0.1}", None).unwrap();
    for part in [": valid, ", "also needs --advertise", "is not valid for 127.0.0.1", "db-2"] {
        assert!(message.contains(part) && message.lines().count() == 1, "{part}: {message}");
    }
    let error = folder.check("n1", "n2", "", None).unwrap_err();
    assert!(error.contains("the private key does not belong to the certificate"), "{error}");

    let cluster = "cluster: {enabled: true, shards: \"0=127.0.0.1:1,2=db-2:1\"}";
    folder.check("n2", "n2", cluster, Some("2")).unwrap();
    folder.check("n2", "n2", cluster, None).expect("the certificate can belong to any shard");
    let error = folder.check("n2", "n2", cluster, Some("0")).unwrap_err();
    for part in ["security.peer_tls.cert_file", "127.0.0.1", "db-2", "--advertise"] {
        assert!(error.contains(part) && error.lines().count() == 1, "{error}");
    }
    let error = folder.check("router", "router", "cluster: {enabled: true}", None).unwrap_err();
    assert!(error.contains("flotilla://node") && error.contains("no host name"), "{error}");
}

#[test]
fn certificate_of_a_separate_authority_is_a_note() {
    let folder = CertificateFolder::new();
    let other = CertificateFolder::new();
    folder.sign("router", &[], "flotilla://router");
    let valid = folder.check("router", "router", "", None).unwrap();
    assert!(!valid.contains("no authority"), "{valid}");
    std::fs::copy(other.dir.path().join("ca.pem"), folder.dir.path().join("ca.pem")).unwrap();
    let message = folder.check("router", "router", "", None).unwrap();
    for part in [": valid, ", "security.peer_tls.cert_file", "router.pem", "no authority in "] {
        assert!(message.contains(part) && message.lines().count() == 1, "{part}: {message}");
    }
}
