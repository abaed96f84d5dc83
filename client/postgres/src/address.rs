//! The URL of a server and its password, with the names, the variables and the meanings of libpq.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use flotilla_proto::syncs::check_source;
use itertools::Itertools as _;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::keys::split_escaped;

const ANY: Option<&[&str]> = None;
const TLS_VERSIONS: Option<&[&str]> = Some(&["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"]);
const AUTHENTICATIONS: [&str; 7] = ["password", "md5", "scram-sha-256", "none", "gss", "sspi", "oauth"];

/// Each parameter with its variable and its supported values. To ignore another value would be less strict
/// than libpq.
const PARAMETERS: [(&str, &str, Option<&[&str]>); 23] = [
    ("host", "PGHOST", ANY),
    ("hostaddr", "PGHOSTADDR", ANY),
    ("port", "PGPORT", ANY),
    ("user", "PGUSER", ANY),
    ("dbname", "PGDATABASE", ANY),
    ("options", "PGOPTIONS", ANY),
    ("connect_timeout", "PGCONNECT_TIMEOUT", ANY),
    ("sslmode", "PGSSLMODE", Some(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])),
    ("sslrootcert", "PGSSLROOTCERT", ANY),
    ("sslcert", "PGSSLCERT", ANY),
    ("sslkey", "PGSSLKEY", ANY),
    ("channel_binding", "PGCHANNELBINDING", Some(&["disable", "prefer", "require"])),
    ("require_auth", "PGREQUIREAUTH", ANY),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", TLS_VERSIONS),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", Some(&["TLSv1.3"])),
    ("gssencmode", "PGGSSENCMODE", Some(&["disable", "prefer"])),
    ("sslnegotiation", "PGSSLNEGOTIATION", Some(&["postgres"])),
    ("sslcertmode", "PGSSLCERTMODE", Some(&["allow"])),
    ("target_session_attrs", "PGTARGETSESSIONATTRS", Some(&["any"])),
    ("sslcrl", "PGSSLCRL", Some(&[])),
    ("sslcrldir", "PGSSLCRLDIR", Some(&[])),
    ("requirepeer", "PGREQUIREPEER", Some(&[])),
    ("service", "PGSERVICE", Some(&[])),
];

/// The parameters of a connection, by name.
#[derive(Debug)]
pub(crate) struct Address(BTreeMap<&'static str, String>);

/// Returns the URL with the parameters that it takes from this process: its variables, and the default file
/// of authorities if `sslmode` relies on that. So another process that uses it is as strict. That process has
/// its own default certificate, like its own password.
///
/// # Errors
/// If the URL is invalid.
pub fn complete_url(url: &str) -> anyhow::Result<String> {
    let stated = stated_parameters(url)?;
    let address = Address::parse(url)?;
    let requires_tls = !matches!(address.get("sslmode"), "disable" | "allow" | "prefer");
    let inherited = inherited_parameters(|name| requires_tls && name == "sslrootcert");
    Ok(inherited.filter(|(name, _)| !stated.contains_key(name)).fold(url.to_owned(), |url, (name, value)| {
        let separator = if url.contains('?') { '&' } else { '?' };
        format!("{url}{separator}{name}={}", utf8_percent_encode(&value, NON_ALPHANUMERIC))
    }))
}

/// Returns the path of a file in the folder of libpq, if it exists.
pub(crate) fn default_file(name: &str) -> Option<String> {
    let folder = match std::env::var_os("APPDATA") {
        Some(folder) => PathBuf::from(folder).join("postgresql"),
        None => std::env::home_dir()?.join(".postgresql"),
    };
    Some(folder.join(name)).filter(|path| path.exists())?.into_os_string().into_string().ok()
}

fn inherited_parameters(
    has_default_file: impl Fn(&str) -> bool,
) -> impl Iterator<Item = (&'static str, String)> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    PARAMETERS.into_iter().filter_map(move |(name, variable_name, _)| {
        let default = || match name {
            "sslmode" => variable("PGREQUIRESSL").filter(|on| on.starts_with('1')).map(|_| "require".into()),
            _ if !has_default_file(name) => None,
            "sslrootcert" => default_file("root.crt"),
            "sslcert" => default_file("postgresql.crt"),
            "sslkey" => default_file("postgresql.key"),
            _ => None,
        };
        Some((name, variable(variable_name).or_else(default)?))
    })
}

fn stated_parameters(url: &str) -> anyhow::Result<BTreeMap<&'static str, String>> {
    check_source(url)?;
    let (_, rest) = url.split_once("://").unwrap_or_default();
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (rest, database) = rest.split_once('/').unwrap_or((rest, ""));
    let (user, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (host, port) = rest.rsplit_once(':').filter(|_| !rest.ends_with(']')).unwrap_or((rest, ""));
    let mut pairs =
        vec![("host", host.trim_matches(['[', ']'])), ("port", port), ("user", user), ("dbname", database)];
    for pair in query.split_terminator('&') {
        pairs.push(pair.split_once('=').context("source: each parameter must have the form NAME=VALUE")?);
    }
    // The name is fixed, because the check of synchronous standbys relies on it.
    pairs.retain(|(name, value)| !value.is_empty() && *name != "application_name");
    let decoded = pairs.into_iter().map(|(name, value)| {
        let known = PARAMETERS.iter().map(|(known, ..)| *known).find(|known| *known == name);
        let known =
            known.with_context(|| format!("source: parameter `{name}` is not supported: remove it"))?;
        Ok((known, percent_decode_str(value).decode_utf8_lossy().into_owned()))
    });
    decoded.collect()
}

impl Address {
    pub fn parse(url: &str) -> anyhow::Result<Address> {
        let mut address = Address(inherited_parameters(|_| true).chain(stated_parameters(url)?).collect());
        let trusts_system = address.get("sslrootcert") == "system";
        let defaults = [
            ("host", address.0.get("hostaddr").map_or("localhost", String::as_str).to_owned()),
            ("port", "5432".to_owned()),
            ("dbname", address.0.get("user").map_or("postgres", String::as_str).to_owned()),
            ("user", "postgres".to_owned()),
            ("sslmode", if trusts_system { "verify-full" } else { "prefer" }.to_owned()),
        ];
        address.0 = defaults.into_iter().chain(address.0).collect();
        for (name, variable, supported) in PARAMETERS {
            let value = address.get(name);
            match supported.filter(|supported| !value.is_empty() && !supported.contains(&value)) {
                Some([]) => bail!("source: {name} is not supported: remove it, or unset {variable}"),
                Some(values) => {
                    bail!("source: {name} or {variable} must be one of {}, got `{value}`", values.join(", "))
                }
                None => {}
            }
        }
        let host = address.get("host");
        ensure!(!host.contains(','), "source: must have one host, which leads to the primary; got `{host}`");
        ensure!(
            !trusts_system || address.get("sslmode") == "verify-full",
            "source: sslrootcert=system requires sslmode=verify-full"
        );
        Ok(address)
    }

    /// Checks `require_auth` and `channel_binding`, before a password is sent.
    pub fn check_authentication(&self, method: &str, is_bound: bool) -> anyhow::Result<()> {
        ensure!(
            is_bound || self.get("channel_binding") != "require",
            "channel_binding=require needs TLS and SCRAM with channel binding, which this server does not offer: \
             enable both, or use sslmode=verify-full instead"
        );
        let required = self.get("require_auth");
        let is_negated = required.is_empty() || required.starts_with('!');
        let listed =
            required.split_terminator(',').map(|name| name.strip_prefix(["", "!"][usize::from(is_negated)]));
        let listed: Vec<_> = listed
            .map(|name| name.filter(|name| AUTHENTICATIONS.contains(name)))
            .collect::<Option<_>>()
            .with_context(|| format!("require_auth must list some of {}", AUTHENTICATIONS.join(", ")))?;
        ensure!(
            listed.contains(&method) != is_negated,
            "the server uses the authentication `{method}`: change that in pg_hba.conf, or allow it in require_auth"
        );
        Ok(())
    }

    /// Divides `options` into settings and the rest, such as the endpoint for a proxy.
    pub fn options(&self) -> (Vec<(String, String)>, String) {
        let mut words = vec![String::new()];
        let mut characters = self.get("options").chars();
        while let (Some(character), Some(word)) = (characters.next(), words.last_mut()) {
            match character {
                '\\' => word.extend(characters.next()),
                _ if !character.is_ascii_whitespace() => word.push(character),
                _ if word != "-c" => words.push(String::new()),
                _ => {}
            }
        }
        words.retain(|word| !word.is_empty());
        let (settings, rest): (_, Vec<_>) = words.into_iter().partition_map(|word| {
            match word.strip_prefix("-c").or(word.strip_prefix("--")).and_then(|pair| pair.split_once('=')) {
                Some((name, value)) => itertools::Either::Left((name.replace('-', "_"), value.to_owned())),
                None => itertools::Either::Right(word),
            }
        });
        (settings, rest.join(" "))
    }

    /// Returns an empty text for a missing parameter.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Reads the password again for each connection, so that a changed file needs no restart.
    pub fn password(&self) -> anyhow::Result<String> {
        if let Some(password) = std::env::var("PGPASSWORD").ok().filter(|password| !password.is_empty()) {
            return Ok(password);
        }
        let lines = match std::env::var_os("PGPASSFILE").map(PathBuf::from) {
            Some(file) => {
                std::fs::read_to_string(&file).with_context(|| format!("PGPASSFILE {}", file.display()))?
            }
            None => std::fs::read_to_string(std::env::home_dir().unwrap_or_default().join(".pgpass"))
                .unwrap_or_default(),
        };
        self.find_password(&lines).context(
            "a password is required: set PGPASSWORD, or add HOST:PORT:DATABASE:USER:PASSWORD to the file PGPASSFILE",
        )
    }

    fn find_password(&self, lines: &str) -> Option<String> {
        lines.lines().map(split_escaped).find_map(|fields| {
            let mut pairs = ["host", "port", "dbname", "user"].into_iter().zip(&fields);
            pairs
                .all(|(name, field)| field == "*" || field == self.get(name))
                .then(|| fields.get(4).cloned())?
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_line_has_the_password() {
        let address = Address::parse("postgres://a%40b@[::1]/shop").unwrap();
        let lines = "other:*:*:*:wrong\n*:5433:*:*:wrong\n\\:\\:1:5432:*:a@b:se\\:cret\n*:*:*:*:wrong";
        assert_eq!(address.find_password(lines).unwrap(), "se:cret");
    }

    #[test]
    fn options_are_divided_into_settings_and_the_rest() {
        let url = r"postgres://a/b?options=-c  role=a\ b endpoint=e --work-mem=1MB -csearch_path=x=y";
        let settings = [("role", "a b"), ("work_mem", "1MB"), ("search_path", "x=y")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        assert_eq!(Address::parse(url).unwrap().options(), (settings, "endpoint=e".to_owned()));
    }

    #[test]
    fn errors_omit_the_password() {
        for url in [
            "postgres://a:secret@b/c",
            "postgres://a:x/?secret@b",
            "postgres://b?password=secret",
            "password=secret",
        ] {
            assert!(!format!("{:#}", Address::parse(url).unwrap_err()).contains("secret"));
        }
    }
}
