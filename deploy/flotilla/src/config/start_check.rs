//! Checks that concern several keys or the files that they name. The commands that start a server and
//! `flotilla config check` share them.

use anyhow::Context as _;
use flotilla_cli::target;
use flotilla_security::tls::CertificateRole;

use super::member::{Member, MemberRole};
use super::{Config, ProblemList};
use crate::security::{self, MemberIdentity, Security};
use crate::telemetry::Telemetry;

impl Config {
    /// Checks combinations of keys for a process with this role.
    ///
    /// # Errors
    /// If keys contradict each other, or a key requires another one. Contains all problems.
    pub fn check_keys(&self, role: MemberRole) -> anyhow::Result<()> {
        let mut problems = ProblemList::default();
        let min = self.autoscale.nodes_min;
        let max = self.autoscale.nodes_max;
        if min > max {
            problems
                .add(format!("autoscale.nodes_min: must be at most autoscale.nodes_max ({max}), got {min}"));
        }
        if self.backup.continuous && self.backup.to.is_none() {
            problems.add("backup.continuous: requires backup.to");
        }
        if self.backup.continuous && self.backup.interval_seconds == 0 {
            problems.add("backup.continuous: requires a backup.interval_seconds of at least 1, got 0");
        }
        if let Some(schedule) = self.backup.schedule() {
            problems.record(flotilla_backup::check_location(&schedule.to).context("backup.to"));
            if matches!(role, MemberRole::Standalone | MemberRole::Shard) {
                problems.record(schedule.repository_options());
            }
        }
        problems.record(self.models.check_names());
        let serves_api = matches!(role, MemberRole::Standalone | MemberRole::Router);
        if serves_api {
            problems.record(security::check_tenant_authentication(self));
        }
        problems.record(self.security.check_keys(serves_api));
        problems.into_result()
    }

    /// Checks the address of the trace collector.
    ///
    /// # Errors
    /// If the address is invalid.
    pub(super) fn check_telemetry(&self) -> anyhow::Result<()> {
        target::run(1, async { Telemetry::open(&self.telemetry, "flotilla").map(drop) })
    }

    /// Loads the files with keys and certificates like a server with this role. `host` is the address of a
    /// node for other members, if it is known. Does not create the audit log.
    ///
    /// # Errors
    /// If a file is missing or damaged, or the other members would reject the certificate. Contains all
    /// problems.
    pub(super) fn check_files(&self, role: MemberRole, host: Option<&str>) -> anyhow::Result<()> {
        let mut problems = ProblemList::default();
        problems.record(self.models.check_files());
        let audit_folder = self.security.audit_file.as_deref().and_then(|file| file.parent());
        let audit_folder = audit_folder.filter(|folder| !folder.as_os_str().is_empty());
        if let Some(folder) = audit_folder.filter(|folder| !folder.is_dir()) {
            problems.add(format!("security.audit_file: the folder {} does not exist", folder.display()));
        }
        let options = security::Options { audit_file: None, ..self.security.clone() };
        let identities: Vec<Option<MemberIdentity>> = match role {
            // `flotilla node` and `flotilla router` also accept a file without a role.
            MemberRole::Standalone => {
                let configured =
                    options.configured_member().and_then(|identity| member_identity(identity.role, host));
                [None].into_iter().chain(configured.map(Some)).collect()
            }
            MemberRole::Router => vec![member_identity(CertificateRole::Router, host)],
            MemberRole::Shard | MemberRole::Replica => vec![member_identity(CertificateRole::Node, host)],
        };
        target::run(1, async {
            for identity in identities {
                problems.record(Security::open(&options, identity.as_ref()));
            }
            Ok(())
        })?;
        problems.into_result()
    }

    /// Returns why other members would reject the certificate of a node that does not set its address with a
    /// flag, if this is the only problem.
    pub(super) fn certificate_note(&self, role: MemberRole) -> Option<String> {
        let address = self.server.bind.to_string();
        Some(format!(
            "`flotilla node` also needs --advertise: {:#}",
            self.check_files(role, Some(&address)).err()?
        ))
    }

    /// Returns the settings that a valid configuration lacks, and that flags can provide.
    pub(super) fn missing_settings(&self, member: &Member) -> Vec<String> {
        let bind = self.server.bind;
        let security = &self.security;
        let (is_protected, missing) = match member.kind {
            MemberRole::Standalone => (security.is_public_api_protected(), None),
            MemberRole::Router => (
                security.is_public_api_protected(),
                member.nodes.is_empty().then_some("the router also needs cluster.shards or --node"),
            ),
            MemberRole::Shard => (security.is_peer_port_protected(), None),
            MemberRole::Replica => (
                security.is_peer_port_protected(),
                (member.seeds.is_empty() && member.router.is_none())
                    .then_some("the replica also needs replication.master_address or --seed"),
            ),
        };
        let is_refused = security::check_bind_address(bind, is_protected, false).is_err();
        let unprotected = is_refused
            .then(|| format!("the address {bind} also needs credentials and TLS, or --insecure-bind"));
        missing.map(str::to_owned).into_iter().chain(unprotected).collect()
    }
}

fn member_identity(role: CertificateRole, host: Option<&str>) -> Option<MemberIdentity> {
    Some(MemberIdentity { role, host: host.map(str::to_owned) })
}
