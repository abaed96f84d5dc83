//! Checks that concern several keys. The commands that start a server and
//! `flotilla config check` share them.

use std::path::PathBuf;

use anyhow::Context as _;

use super::member::{MemberRole, check_addresses};
use super::problem_list::ProblemList;
use super::sections::Config;

impl Config {
    /// Whether the ports of a process with this role require credentials and are encrypted.
    pub fn is_protected(&self, role: MemberRole) -> bool {
        match role {
            MemberRole::Standalone | MemberRole::Router => self.security.is_public_api_protected(),
            MemberRole::Shard | MemberRole::Replica => self.security.is_peer_port_protected(),
        }
    }

    /// Returns the data folder, or an error that explains how to set it.
    pub fn data_dir(&self) -> anyhow::Result<PathBuf> {
        let folder = self.storage.data_dir.clone();
        folder.context("no data folder: set --data DIR, or storage.data_dir in the --config file")
    }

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
        problems.record(check_addresses("index.builders", &self.builder_addresses()));
        if let Some(url) = &self.storage.objects {
            problems.record(flotilla_backup::check_location(url).context("storage.objects"));
            if !flotilla_platform::file::CAN_PUNCH_HOLES {
                problems
                    .add("storage.objects: requires Linux; backups to an object store work on all systems");
            }
        }
        if let Some(schedule) = self.backup.schedule() {
            problems.record(flotilla_backup::check_location(&schedule.to).context("backup.to"));
            if matches!(role, MemberRole::Standalone | MemberRole::Shard) {
                problems.record(schedule.repository_options());
            }
        }
        problems.record(self.models.check_names());
        let serves_api = matches!(role, MemberRole::Standalone | MemberRole::Router);
        if serves_api && self.hub.enabled && !self.security.identifies_callers() {
            problems.add(
                "hub.enabled requires authentication: set security.api_keys_file, security.jwt or security.oidc",
            );
        }
        if serves_api && !self.hub.enabled && self.security.assigns_tenants() {
            problems
                .add("security.oidc: a rule with a tenant requires hub.enabled, which separates the tenants");
        }
        problems.record(self.security.check_keys(serves_api));
        problems.into_result()
    }
}
