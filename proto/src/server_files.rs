//! Names of the configuration files in backups.

/// The settings of the process that has taken the cut, as environment variables.
pub const SETTINGS_FILE: &str = "settings.env";
/// The settings of the routers, if a shard node has taken the cut.
pub const ROUTER_SETTINGS_FILE: &str = "router.env";
/// The hashes of the API keys.
pub const API_KEYS_FILE: &str = "keys.json";
/// The API keys that the meta group stores, in the same format.
pub const CLUSTER_KEYS_FILE: &str = "cluster-keys.json";
/// The folder in which a shard node stores the files of the routers, below its data folder.
pub const ROUTERS_FOLDER: &str = "routers";

/// Returns the contents of the files with API keys.
pub fn key_files(files: &std::collections::BTreeMap<String, String>) -> Vec<&String> {
    [API_KEYS_FILE, CLUSTER_KEYS_FILE].into_iter().filter_map(|name| files.get(name)).collect()
}
