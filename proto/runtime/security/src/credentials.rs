//! The API key file: the hashes of the keys, and their owners, grants and expiry times.
//!
//! A key has the form `fl_ID_SECRET`. The id selects the entry, and the secret consists of 256 random bits.
//! Such a secret cannot be guessed, so a fast hash (SHA-256) is sufficient. It is compared in constant time.
//! Several keys can have the same name: to replace a key, create a new one, distribute it, and revoke the old
//! one. The file also contains the ids (`jti`) of revoked tokens.
//!
//! `flotilla keys` writes the file ([`KeyFile`]). Servers read it ([`Keys`]) and reload it when it changes.

mod wire;

use std::collections::{HashMap, HashSet};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use flotilla_model::restriction::RestrictionRule;
use flotilla_model::tenant::{TenantClass, check_collection, check_tenant};
use flotilla_proto::access::{Caller, Collections, Grant, Role};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;

use crate::reload::{FILE_BYTES_MAX, read_bounded};
use crate::secret::hex;
use crate::{FileError, Secret};

/// Version of the file format.
const VERSION: u32 = 1;
/// Maximum number of keys per file.
pub const KEYS_MAX: usize = 10_000;
/// Maximum number of revoked tokens per file.
pub const REVOKED_TOKENS_MAX: usize = 100_000;
/// Maximum number of grants per key, and of collections per grant.
pub const GRANTS_MAX: usize = 64;
/// Maximum size of a name, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
pub(crate) const PREFIX: &str = "fl_";
const ID_BYTES: usize = 8;
const SECRET_BYTES: usize = 32;

/// The content of the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyFile {
    version: u32,
    /// The keys, oldest first.
    #[serde(default)]
    pub keys: Vec<KeyRow>,
    /// Ids of revoked tokens.
    #[serde(default)]
    pub revoked_tokens: Vec<String>,
}

/// An entry for a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRow {
    /// Public part of the key.
    pub id: String,
    /// Name of the owner.
    pub name: String,
    /// SHA-256 of the secret part, in hexadecimal.
    sha256: String,
    /// Verifies [derived tokens](crate::derived_token); in hexadecimal. Only keys of a cluster have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) public_key: Option<String>,
    /// In a copy of a key of a cluster: the [`KEY_ORIGIN_ENTRY`] of that cluster.
    ///
    /// [`KEY_ORIGIN_ENTRY`]: flotilla_model::stored_key::KEY_ORIGIN_ENTRY
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<String>,
    /// The caller that has created a key of a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) creator: Option<String>,
    /// Roles, each with the collections that it covers.
    pub grants: Vec<GrantRow>,
    /// The tenant of the owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The class of the tenant; absent: `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// The condition for the records that the key may use. Its claims are `name` and `tenant`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub row_filter: Option<String>,
    /// Dotted paths of the fields that the key may neither read nor write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hidden_fields: Vec<String>,
    /// Creation time, in seconds since 1970.
    pub created: u64,
    /// Expiry time, in seconds since 1970; absent: never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// Whether the server rejects the key, even before its expiry time.
    #[serde(default)]
    pub revoked: bool,
}

/// The properties of a new key.
#[derive(Clone, Debug, Default)]
pub struct NewKey {
    /// Name of the owner.
    pub name: String,
    /// Roles, each with the collections that it covers.
    pub grants: Vec<GrantRow>,
    /// The tenant of the owner.
    pub tenant: Option<String>,
    /// The class of the tenant; `None`: `default`.
    pub class: Option<String>,
    /// See [`KeyRow::row_filter`].
    pub row_filter: Option<String>,
    /// See [`KeyRow::hidden_fields`].
    pub hidden_fields: Vec<String>,
    /// Expiry time, in seconds since 1970; `None`: never.
    pub expires: Option<u64>,
}

impl NewKey {
    /// Checks the properties, and returns the entry and the whole key.
    pub(crate) fn generate(self) -> Result<(KeyRow, Secret), String> {
        let NewKey { name, grants, tenant, class, row_filter, hidden_fields, expires } = self;
        let id = Secret::random(ID_BYTES)?.expose().to_owned();
        let secret = Secret::random(SECRET_BYTES)?;
        let row = KeyRow {
            sha256: hex(&sha256(secret.expose())),
            public_key: None,
            origin: None,
            creator: None,
            id: id.clone(),
            name,
            grants,
            tenant,
            class,
            row_filter,
            hidden_fields,
            created: crate::unix_seconds(),
            expires,
            revoked: false,
        };
        row.check_hidden_fields()?;
        row.to_entry()?;
        Ok((row, Secret::new(format!("{PREFIX}{id}_{}", secret.expose()))))
    }
}

/// A grant in the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRow {
    /// `monitor`, `read`, `backup`, `write` or `admin`.
    pub role: String,
    /// Names of collections, or prefixes followed by `*`; absent: all collections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collections: Option<Vec<String>>,
}

impl GrantRow {
    /// Parses `ROLE` or `ROLE:NAME,PREFIX*`. Ignores spaces around the role and the names.
    ///
    /// # Errors
    /// The role is unknown, or no collection can have one of the names.
    pub fn parse(text: &str) -> Result<GrantRow, String> {
        let (role, names) = match text.split_once(':') {
            Some((role, names)) => (role, Some(names.split(',').map(|name| name.trim().to_owned()))),
            None => (text, None),
        };
        let row = GrantRow { role: role.trim().to_owned(), collections: names.map(Iterator::collect) };
        row.collections.iter().flatten().try_for_each(|name| check_pattern(name))?;
        row.grant().map(|_| row)
    }

    /// Converts the grant.
    ///
    /// # Errors
    /// The role is unknown, or the collections are invalid.
    pub fn grant(&self) -> Result<Grant, String> {
        let role = Role::from_name(&self.role);
        let role = role.ok_or_else(|| {
            format!("role: must be monitor | read | backup | write | admin, got `{}`", self.role)
        })?;
        let collections = match &self.collections {
            None => Collections::All,
            Some(names) => {
                check_count("collections", names.len(), GRANTS_MAX)?;
                for name in names {
                    check_text("collections", name)?;
                }
                Collections::Named(names.clone())
            }
        };
        Ok(Grant { rights: role.rights(), collections })
    }
}

fn check_count(field: &str, count: usize, max: usize) -> Result<(), String> {
    if count == 0 || count > max { Err(format!("{field}: must be 1 to {max}, got {count}")) } else { Ok(()) }
}

/// Rejects a name, or a prefix followed by `*`, that matches no valid name of a collection.
fn check_pattern(pattern: &str) -> Result<(), String> {
    let shortest_match = match pattern.strip_suffix('*') {
        Some(prefix) => format!("{prefix}a"),
        None => pattern.to_owned(),
    };
    check_collection("collections", &shortest_match).map_err(|error| error.to_string())
}

pub(crate) fn check_text(field: &str, name: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return Err(format!(
            "{field}: must be 1 to {NAME_BYTES_MAX} printable bytes, got {} bytes",
            name.len()
        ));
    }
    Ok(())
}

/// Returns the class of a tenant. Rejects a class without a tenant.
pub(crate) fn tenant_class(tenant: Option<&str>, class: Option<&str>) -> Result<TenantClass, String> {
    if let Some(tenant) = tenant {
        check_tenant("tenant", tenant).map_err(|error| error.to_string())?;
    } else if class.is_some() {
        return Err("class: requires a tenant".to_owned());
    }
    TenantClass::from_name("class", class.unwrap_or_default()).map_err(|error| error.to_string())
}

impl Default for KeyFile {
    fn default() -> KeyFile {
        KeyFile { version: VERSION, keys: Vec::new(), revoked_tokens: Vec::new() }
    }
}

impl KeyFile {
    /// Reads the file. Returns an empty one if it does not exist.
    ///
    /// # Errors
    /// The file exists but cannot be read or is invalid.
    pub fn load(path: &Path) -> Result<KeyFile, FileError> {
        if !path.exists() {
            return Ok(KeyFile::default());
        }
        let file = KeyFile::parse(&read_bounded(path)?);
        let file = file.and_then(|file| Keys::new(&file).map(|_| file));
        file.map_err(|error| FileError::new(path, error))
    }

    /// Parses the content of a file.
    ///
    /// # Errors
    /// The content is not a key file of this version.
    pub fn parse(bytes: &[u8]) -> Result<KeyFile, String> {
        // The messages of the library can contain content of the file.
        let file: KeyFile = serde_json::from_slice(bytes).map_err(|error| {
            format!("is not a valid key file: line {}, column {}", error.line(), error.column())
        })?;
        if file.version != VERSION {
            return Err(format!("version: must be {VERSION}, got {}", file.version));
        }
        Ok(file)
    }

    /// Writes the file atomically. Keeps the permissions of an existing file. Only its owner can read a new
    /// one.
    ///
    /// # Errors
    /// Writing fails.
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        let text = serde_json::to_string_pretty(self).map_err(|error| FileError::new(path, error))?;
        if text.len() as u64 >= FILE_BYTES_MAX {
            let reason =
                format!("would have {} bytes, but servers read at most {FILE_BYTES_MAX}", text.len() + 1);
            return Err(FileError::new(path, reason));
        }
        replace_file(path, &text).map_err(|error| FileError::new(path, error))
    }

    /// Adds a key and returns it. This is the only time that the secret part is available.
    ///
    /// # Errors
    /// The properties are invalid, or there are too many keys.
    pub fn create(&mut self, key: NewKey) -> Result<Secret, String> {
        check_count("keys", self.keys.len() + 1, KEYS_MAX)?;
        let (row, secret) = key.generate()?;
        self.keys.push(row);
        Ok(secret)
    }

    /// Adds the keys of `other` that this file lacks, and returns their number. Existing keys keep their
    /// grants. A key or a token that either file has revoked stays revoked.
    ///
    /// # Errors
    /// A key is invalid, or there are too many keys.
    pub fn merge(&mut self, other: KeyFile) -> Result<usize, String> {
        let count = self.keys.len();
        for row in other.keys {
            match self.keys.iter_mut().find(|own| own.id == row.id) {
                Some(own) => own.revoked |= row.revoked,
                None => self.keys.push(row),
            }
        }
        self.revoked_tokens.extend(other.revoked_tokens);
        self.revoked_tokens.sort();
        self.revoked_tokens.dedup();
        Keys::new(self)?;
        Ok(self.keys.len() - count)
    }

    /// Revokes the key with this id, or all keys with this name. Returns how many.
    pub fn revoke(&mut self, id_or_name: &str) -> usize {
        let selected = self
            .keys
            .iter_mut()
            .filter(|row| !row.revoked && (row.id == id_or_name || row.name == id_or_name));
        selected.map(|row| row.revoked = true).count()
    }
}

/// Writes and syncs a temporary file and renames it, so that readers never see a partial file.
pub(crate) fn replace_file(path: &Path, text: &str) -> std::io::Result<()> {
    let temporary_path = path.with_extension("tmp");
    // The file of an interrupted call can have other permissions.
    let _ = std::fs::remove_file(&temporary_path);
    let mut options = std::fs::OpenOptions::new();
    let mut file = flotilla_platform::private::open(options.write(true).truncate(true), &temporary_path)?;
    file.write_all(text.as_bytes())?;
    file.write_all(b"\n")?;
    if path.exists() {
        flotilla_platform::private::copy_permissions(path, &temporary_path)?;
    }
    file.sync_all()?;
    flotilla_platform::file::rename(&temporary_path, path)
}

impl KeyRow {
    fn check_hidden_fields(&self) -> Result<(), String> {
        let rule = RestrictionRule { row_filter: None, hidden_fields: self.hidden_fields.clone() };
        rule.check().map_err(|error| error.to_string())
    }

    fn to_entry(&self) -> Result<KeyEntry, String> {
        check_text("name", &self.name)?;
        check_text("id", &self.id)?;
        let class = tenant_class(self.tenant.as_deref(), self.class.as_deref())?;
        check_count("grants", self.grants.len(), GRANTS_MAX)?;
        let grants = self.grants.iter().map(GrantRow::grant).collect::<Result<_, _>>()?;
        let hash = parse_hex(&self.sha256).ok_or("sha256: must be 64 hexadecimal digits")?;
        // Such a key must not invalidate the other keys of its file, nor prevent its own revocation.
        let has_invalid_fields = self.check_hidden_fields().is_err();
        let rule = RestrictionRule {
            row_filter: self.row_filter.clone(),
            hidden_fields: if has_invalid_fields { Vec::new() } else { self.hidden_fields.clone() },
        };
        let claims =
            [("name".into(), self.name.clone().into()), ("tenant".into(), self.tenant.clone().into())];
        let restriction = crate::restriction::narrow(&rule, None, &serde_json::Map::from_iter(claims))?;
        let name = format!("key {} ({})", self.id, self.name);
        let caller = Arc::new(Caller {
            name,
            tenant: self.tenant.clone(),
            class,
            grants,
            expires: self.expires,
            token_id: None,
            restriction,
        });
        let public_key = self
            .public_key
            .as_deref()
            .map(|text| parse_hex(text).ok_or("public_key: must be 64 hexadecimal digits"));
        Ok(KeyEntry {
            hash,
            public_key: public_key.transpose()?,
            origin: self.origin.clone(),
            caller,
            is_revoked: self.revoked,
            has_invalid_fields,
        })
    }
}

pub(crate) fn sha256(text: &str) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    let mut hash = [0; 32];
    hash.copy_from_slice(digest.as_ref());
    hash
}

fn parse_hex(text: &str) -> Option<[u8; 32]> {
    let mut hash = [0; 32];
    if text.len() != 64 || !text.is_ascii() {
        return None;
    }
    for (byte, offset) in hash.iter_mut().zip((0..64).step_by(2)) {
        *byte = u8::from_str_radix(text.get(offset..offset + 2)?, 16).ok()?;
    }
    Some(hash)
}

/// The keys in a form for lookups.
#[derive(Debug, Default)]
pub struct Keys {
    entries: HashMap<String, KeyEntry>,
    revoked_tokens: HashSet<String>,
}

#[derive(Debug)]
pub(crate) struct KeyEntry {
    hash: [u8; 32],
    pub(crate) public_key: Option<[u8; 32]>,
    pub(crate) origin: Option<String>,
    caller: Arc<Caller>,
    pub(crate) is_revoked: bool,
    has_invalid_fields: bool,
}

impl KeyEntry {
    /// Returns the caller if the key is valid at `now`, in seconds since 1970.
    pub(crate) fn caller_at(&self, now: u64) -> Result<Arc<Caller>, &'static str> {
        if self.is_revoked {
            return Err("the API key is revoked");
        }
        if self.has_invalid_fields {
            return Err("a hidden field of the API key is not one dotted path: create a new key");
        }
        if self.caller.expires.is_some_and(|expires| expires <= now) {
            return Err("the API key has expired");
        }
        Ok(self.caller.clone())
    }
}

/// Returns the id and the secret part of a key.
pub fn split_key(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix(PREFIX)?.split_once('_')
}

impl Keys {
    /// Parses the content of a file.
    ///
    /// # Errors
    /// The content is invalid. The message contains the entry.
    pub fn parse(bytes: &[u8]) -> Result<Keys, String> {
        Keys::new(&KeyFile::parse(bytes)?)
    }

    pub(crate) fn new(file: &KeyFile) -> Result<Keys, String> {
        if file.keys.len() > KEYS_MAX || file.revoked_tokens.len() > REVOKED_TOKENS_MAX {
            return Err(format!(
                "may contain at most {KEYS_MAX} keys and {REVOKED_TOKENS_MAX} revoked tokens, got {} and {}",
                file.keys.len(),
                file.revoked_tokens.len()
            ));
        }
        let mut entries = HashMap::with_capacity(file.keys.len());
        for (index, row) in file.keys.iter().enumerate() {
            let entry = row.to_entry().map_err(|error| format!("keys[{index}].{error}"))?;
            if entries.insert(row.id.clone(), entry).is_some() {
                return Err(format!("keys[{index}].id: another key has the same id"));
            }
        }
        Ok(Keys { entries, revoked_tokens: file.revoked_tokens.iter().cloned().collect() })
    }

    /// Returns the caller of a key at time `now`, in seconds since 1970.
    ///
    /// # Errors
    /// The key is invalid. Only callers with the right secret get a more specific reason than "unknown".
    pub fn find(&self, key: &str, now: u64) -> Result<Arc<Caller>, &'static str> {
        const UNKNOWN: &str = "the API key is unknown";
        let (id, secret) = split_key(key).ok_or(UNKNOWN)?;
        let hash = sha256(secret);
        let entry = self.entries.get(id);
        // Compare also for an unknown id, so that the response time does not reveal it.
        let expected = entry.map_or([0; 32], |entry| entry.hash);
        let is_match: bool = expected.ct_eq(&hash).into();
        entry.filter(|_| is_match).ok_or(UNKNOWN)?.caller_at(now)
    }

    pub(crate) fn entry(&self, id: &str) -> Option<&KeyEntry> {
        self.entries.get(id)
    }

    /// Returns whether the token with this id is revoked.
    pub fn is_revoked(&self, token: &str) -> bool {
        self.revoked_tokens.contains(token)
    }
}
