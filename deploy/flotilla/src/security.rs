//! Creates authentication, TLS and trust of a server from the keys `security.*`.
//!
//! `up` and `router` serve the public API: they authenticate its callers, and `security.tls` encrypts it.
//! Only members of the cluster call a `node`: `security.peer_tls` encrypts both of its ports. The peer port
//! requires a client certificate; the data port answers health probes without one, and serves metrics to
//! callers with an API key or a token. Routers also use `security.peer_tls` and the cluster key for their
//! calls to nodes.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use flotilla_proto::access::Authenticator;
use flotilla_router::{Router, server as front};
use flotilla_security::audit::{AuditLog, AuditRecorder};
use flotilla_security::cluster_keys::ClusterKeys;
use flotilla_security::credentials::Keys;
use flotilla_security::jwt::TokenValidator;
use flotilla_security::reload::{Reload, ReloadTask, ReloadTrigger, start_reloading};
use flotilla_security::tls::{
    CertificateRole, ClientCertificates, MemberCertificate, TlsClient, TlsClientOptions, TlsServer,
};
use flotilla_security::{ClientAuthenticator, ClusterTrust, Reloaded, SecurityMetrics};
use prometheus::Registry;

use crate::config::ProblemList;
pub use crate::config::security::MemberIdentity;
use crate::config::security::{Jwt, Options, TlsFiles, parse_issuers};
use crate::login::Login;

/// Returns an error for a non-loopback address without credentials and TLS, unless `is_allowed`.
pub fn check_bind_address(bind: IpAddr, is_protected: bool, is_allowed: bool) -> anyhow::Result<()> {
    if !bind.is_loopback() && !is_protected && !is_allowed {
        anyhow::bail!(
            "refusing to listen on {bind} without credentials and TLS: anyone on the network would have full access, and \
             the traffic would not be encrypted; set security.api_keys_file and security.tls (for a node: \
             security.peer_tls), bind to 127.0.0.1, or use --insecure-bind"
        );
    }
    Ok(())
}

/// Authentication and TLS of a server. Reloads changed files until it is dropped.
#[derive(Debug)]
pub struct Security {
    /// Authenticates the callers of the public API. On a node, which does not serve it, the readers of
    /// `/metrics`.
    pub callers: Option<Arc<dyn Authenticator>>,
    /// TLS of the public API.
    pub public_tls: Option<TlsServer>,
    /// Credentials for calls to other cluster members, and the checks of their credentials.
    pub trust: ClusterTrust,
    /// TLS of the ports for members.
    pub member_tls: MemberTls,
    /// Whether `/metrics` is served without credentials.
    pub metrics_open: bool,
    metrics: SecurityMetrics,
    login: Option<Arc<Login>>,
    cluster_keys: ClusterKeys,
    reload_task: ReloadTask,
}

impl Security {
    /// Reads all files. `member` is the identity of the process in a cluster, if it belongs to one. Must be
    /// called within a tokio runtime.
    ///
    /// # Errors
    /// If a file is damaged, a required key is missing, or the other members would reject the certificate.
    /// Contains all problems.
    pub fn open(options: &Options, member: Option<&MemberIdentity>) -> anyhow::Result<Security> {
        let metrics = SecurityMetrics::new()?;
        let mut problems = ProblemList::default();
        let audit = options.audit_file.as_deref();
        let audit = audit.map(|path| AuditLog::open(path, options.audit_bytes_max, &metrics)).transpose();
        let audit = problems.record(audit.context("security.audit_file")).flatten().map(Arc::new);
        let watched = Vec::from_iter(audit.clone().map(|audit| audit as Arc<dyn Reload>));
        let recorder = AuditRecorder::new(audit, metrics.clone());
        let mut loader = CredentialLoader {
            cluster_keys: ClusterKeys::default(),
            login: None,
            recorder,
            metrics: metrics.clone(),
            watched,
        };
        let is_public = member.is_none_or(|member| member.role != CertificateRole::Node);
        let callers = if is_public { loader.callers(options) } else { loader.metrics_readers(options) };
        let callers = problems.record(callers).flatten();
        let public_tls = if is_public { loader.public_tls(options) } else { Ok(None) };
        let public_tls = problems.record(public_tls).flatten();
        let (trust, member_tls) = match member {
            Some(member) => loader.members(options, member, &mut problems),
            None => (ClusterTrust::default(), None),
        };
        problems.into_result()?;
        let metrics_open = options.metrics_open;
        let reload_task = start_reloading(loader.watched, metrics.clone());
        Ok(Security {
            cluster_keys: loader.cluster_keys,
            login: loader.login,
            callers,
            public_tls,
            trust,
            member_tls,
            metrics_open,
            metrics,
            reload_task,
        })
    }

    /// Returns the trigger that reloads all keys and certificates, and opens the audit log again.
    pub fn reload_trigger(&self) -> ReloadTrigger {
        self.reload_task.trigger()
    }

    /// Registers the metrics.
    ///
    /// # Errors
    /// If the registry already contains them.
    pub fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        registry.register(Box::new(self.metrics.clone()))
    }

    /// Also accepts the API keys in the placement map of `router`.
    pub fn accept_keys_of(&self, router: &Arc<Router>) {
        let router = Arc::downgrade(router);
        self.cluster_keys.follow(move || router.upgrade()?.placement().map());
    }

    /// Protects the public API: copies authentication and TLS into the server options.
    pub fn guard(&self, options: &mut front::Options) {
        options.authenticator = self.callers.clone();
        options.tls = self.public_tls.clone();
        options.metrics_open = self.metrics_open;
        if let Some(login) = &self.login {
            login.issuers.iter().for_each(|issuer| issuer.request_download());
            options.login = Some(login.clone());
        }
    }
}

/// Returns the file if it exists. Otherwise adds its path to `missing`.
fn existing_file(file: &Option<PathBuf>, missing: &mut Vec<String>) -> Option<PathBuf> {
    let file = file.clone()?;
    if file.exists() {
        return Some(file);
    }
    missing.push(file.display().to_string());
    None
}

/// TLS of a node's data port and of its peer port. `None` for a router, and without certificates.
pub type MemberTls = Option<(TlsServer, TlsServer)>;

/// Returns the URL scheme: `https` with TLS, else `http`.
pub fn scheme(tls: Option<&TlsServer>) -> &'static str {
    if tls.is_some() { "https" } else { "http" }
}

/// Opens the files with keys and certificates, and collects them for later reloads.
struct CredentialLoader {
    cluster_keys: ClusterKeys,
    login: Option<Arc<Login>>,
    recorder: AuditRecorder,
    metrics: SecurityMetrics,
    watched: Vec<Arc<dyn Reload>>,
}

impl CredentialLoader {
    /// Returns the authenticator of the public API, or `None` if neither credentials nor an audit log are
    /// configured.
    fn callers(&mut self, options: &Options) -> anyhow::Result<Option<Arc<dyn Authenticator>>> {
        let keys = options.api_keys_file.clone().map(|file| {
            Reloaded::open("keys", vec![file], |bytes| {
                Keys::parse(bytes.first().map_or(&[], |bytes| bytes.as_slice()))
            })
        });
        let mut problems = ProblemList::default();
        let keys = problems.record(keys.transpose().context("security.api_keys_file")).flatten();
        self.watched.extend(keys.clone().map(|keys| keys as Arc<dyn Reload>));
        let tokens = problems.record(self.tokens(options)).flatten();
        problems.into_result()?;
        self.watched.extend(tokens.as_ref().map(TokenValidator::watched));
        let needs_certificate = options.tls.client_ca_file.is_some();
        if keys.is_none() && tokens.is_none() && !needs_certificate && options.audit_file.is_none() {
            return Ok(None);
        }
        let recorder = self.recorder.clone();
        let cluster_keys = self.cluster_keys.clone();
        Ok(Some(Arc::new(ClientAuthenticator { keys, cluster_keys, tokens, needs_certificate, recorder })))
    }

    /// Returns `None` if neither keys for tokens nor issuers are configured.
    fn tokens(&mut self, options: &Options) -> anyhow::Result<Option<TokenValidator>> {
        let jwt = options.jwt();
        if !jwt.is_configured() && options.oidc.is_none() {
            return Ok(None);
        }
        let validator = TokenValidator::open(&jwt).context("security.jwt")?;
        let Some(text) = &options.oidc else { return Ok(Some(validator)) };
        let issuers = parse_issuers(text).map_err(anyhow::Error::msg).context("security.oidc")?;
        let has_tls = options.tls.cert_file.is_some();
        let login = Login::open(issuers, has_tls, &self.metrics).context("security.oidc")?;
        let validator = validator.with_issuers(login.issuers.clone());
        self.login = Some(Arc::new(login));
        Ok(Some(validator))
    }

    /// Returns the authenticator for the metrics page of a node: the API keys and tokens of the public API.
    /// `None` if none are configured, if none of their files exists on this node, or if `/metrics` is open.
    fn metrics_readers(&mut self, options: &Options) -> anyhow::Result<Option<Arc<dyn Authenticator>>> {
        if options.metrics_open || !options.identifies_callers() {
            return Ok(None);
        }
        let mut missing = Vec::new();
        let readers = Options {
            api_keys_file: existing_file(&options.api_keys_file, &mut missing),
            jwt: Jwt {
                hs_secret_file: existing_file(&options.jwt.hs_secret_file, &mut missing),
                rs_public_key_file: existing_file(&options.jwt.rs_public_key_file, &mut missing),
                es_public_key_file: existing_file(&options.jwt.es_public_key_file, &mut missing),
                ..options.jwt.clone()
            },
            // The node checks client certificates with another authority than the public API.
            tls: TlsFiles::default(),
            ..options.clone()
        };
        if !missing.is_empty() {
            let files = missing.join(", ");
            tracing::warn!(
                files,
                "/metrics does not accept the credentials in files that do not exist on this node"
            );
        }
        if readers.identifies_callers() { self.callers(&readers) } else { Ok(None) }
    }

    /// Returns the TLS configuration of the public API, if there is one.
    fn public_tls(&mut self, options: &Options) -> anyhow::Result<Option<TlsServer>> {
        let Some(certificate) = options.tls.certificate()? else { return Ok(None) };
        let ca_file = options.tls.client_ca_file.clone();
        let clients = ca_file.map_or(ClientCertificates::NotRequested, ClientCertificates::Optional);
        let server = TlsServer::new(&certificate, &clients, self.metrics.clone()).context("security.tls")?;
        self.watched.push(server.watched());
        Ok(Some(server))
    }

    /// Returns the credentials of a cluster member and, for a node, the TLS configuration of its ports.
    fn members(
        &mut self,
        options: &Options,
        member: &MemberIdentity,
        problems: &mut ProblemList,
    ) -> (ClusterTrust, MemberTls) {
        let key = options.cluster_key_file.clone().map(ClusterTrust::load_key).transpose();
        let key = problems.record(key.context("security.cluster_key_file")).flatten();
        self.watched.extend(key.clone().map(|key| key as Arc<dyn Reload>));
        let tls = problems.record(self.member_tls(options, member)).flatten();
        let (client, servers) = tls.unzip();
        (ClusterTrust::new(key, client, self.recorder.clone()), servers.flatten())
    }

    /// Returns the TLS configuration of a cluster member for its calls and, for a node, for its ports. `None`
    /// without certificates.
    fn member_tls(
        &mut self,
        options: &Options,
        member: &MemberIdentity,
    ) -> anyhow::Result<Option<(TlsClient, MemberTls)>> {
        let Some((certificate, ca_file)) = options.peer_certificate()? else { return Ok(None) };
        let client_options = TlsClientOptions {
            ca_file: ca_file.clone(),
            own: Some(certificate.clone()),
            expected_role: Some(CertificateRole::Node),
        };
        let mut problems = ProblemList::default();
        let client = problems.record(TlsClient::new(&client_options).context("security.peer_tls"));
        let role = member.role;
        let host = member.host.as_deref();
        let requirements = MemberCertificate { own: &certificate, ca_file: &ca_file, role, host };
        // If a file is missing or damaged, the client has returned the same error.
        for problem in requirements.check().unwrap_or_default().problems {
            problems
                .add(format!("security.peer_tls.cert_file: {}: {problem}", certificate.cert_file.display()));
        }
        problems.into_result()?;
        let Some(client) = client else { return Ok(None) };
        if let Some(warning) = options.certificate_warning() {
            tracing::warn!("{warning}");
        }
        self.watched.push(client.watched());
        if role == CertificateRole::Router {
            return Ok(Some((client, None)));
        }
        let server = |clients| {
            TlsServer::new(&certificate, &clients, self.metrics.clone()).context("security.peer_tls")
        };
        let data = server(ClientCertificates::Optional(ca_file.clone()))?;
        let peers = server(ClientCertificates::Required(ca_file))?;
        self.watched.extend([data.watched(), peers.watched()]);
        Ok(Some((client, Some((data, peers)))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Settings};

    fn options(set: &[&'static str]) -> Options {
        let flags: Vec<_> = set.iter().map(|key| (*key, "--flag", "/x".to_owned())).collect();
        Config::from(&Settings::load(None, std::iter::empty(), &flags).unwrap()).security
    }

    #[test]
    fn port_requires_credentials_and_tls() {
        let keys = "security.api_keys_file";
        let cert = "security.tls.cert_file";
        let ca = "security.tls.client_ca_file";
        for (set, is_public, is_member) in [
            (&[][..], false, false),
            (&[keys], false, false),
            (&[cert], false, false),
            (&[keys, cert], true, false),
            (&[cert, ca], true, false),
            (&["security.jwt.es_public_key_file", cert], true, false),
            (&["security.audit_file", cert], false, false),
            (&["security.cluster_key_file"], false, false),
            (&["security.peer_tls.cert_file"], false, true),
        ] {
            let options = options(set);
            assert_eq!(
                (options.is_public_api_protected(), options.is_peer_port_protected()),
                (is_public, is_member),
                "{set:?}"
            );
        }
    }

    #[test]
    fn unprotected_port_requires_insecure_bind() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let any_address = IpAddr::from([0, 0, 0, 0]);
        check_bind_address(loopback, false, false).unwrap();
        check_bind_address(any_address, true, false).unwrap();
        check_bind_address(any_address, false, true).unwrap();
        let error = check_bind_address(any_address, false, false).unwrap_err().to_string();
        assert!(error.contains("--insecure-bind") && error.contains("security.tls"), "{error}");
    }
}
