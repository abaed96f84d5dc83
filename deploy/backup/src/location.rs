//! Opens the object store of a URL. Credentials, region and endpoint come from the standard environment
//! variables of each provider, or from the identity of the machine or the pod.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use flotilla_env::names::path_of_url;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use crate::RepositoryOptions;
use crate::redaction::without_secrets;
use crate::store_client::ATTEMPTS;

enum Location<'a> {
    Folder(&'a str),
    Bucket { scheme: &'a str, bucket: &'a str, prefix: Path },
}

fn parse(url: &str) -> anyhow::Result<Location<'_>> {
    match url.split_once("://") {
        Some(("file", path)) if path.starts_with(['/', '.']) || is_absolute(path) => {
            Ok(Location::Folder(path_of_url(path)))
        }
        Some((scheme @ ("s3" | "gs" | "az"), rest)) => {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() || !bucket.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
            {
                // The value can contain credentials, so the message omits it.
                bail!(
                    "the bucket name must consist of letters, digits and . _ -; set credentials in environment variables"
                );
            }
            let prefix = Path::parse(prefix).context("invalid path in the bucket")?;
            Ok(Location::Bucket { scheme, bucket, prefix })
        }
        None if is_folder(url) => Ok(Location::Folder(url)),
        _ => bail!(
            "must be a folder, file:///FOLDER, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, got `{}`",
            without_secrets(url)
        ),
    }
}

/// Whether a text without a scheme is a path. A server's address, a mistyped URL such as `s3:/bucket`, and a
/// `~` that no shell has expanded must not become the name of a new folder.
fn is_folder(text: &str) -> bool {
    let first_part = text.split('/').next().unwrap_or_default();
    is_absolute(text) || !text.is_empty() && !first_part.contains(':') && !first_part.starts_with('~')
}

fn is_absolute(path: &str) -> bool {
    std::path::Path::new(path).is_absolute()
}

/// Checks the form of a repository's URL, without any call.
pub fn check_location(url: &str) -> anyhow::Result<()> {
    parse(url).map(drop)
}

/// Returns `None` for a bucket.
pub(crate) fn folder_of(url: &str) -> Option<&str> {
    if let Ok(Location::Folder(path)) = parse(url) { Some(path) } else { None }
}

/// Returns the path of the URL `other`, if it is in the bucket of `url`.
pub(crate) fn path_in_same_bucket(url: &str, other: &str) -> Option<Path> {
    let Location::Bucket { scheme, bucket, prefix } = parse(other).ok()? else { return None };
    let is_same =
        matches!(parse(url), Ok(Location::Bucket { scheme: s, bucket: b, .. }) if s == scheme && b == bucket);
    is_same.then_some(prefix)
}

/// Returns the store and the path in it.
pub(crate) fn open(url: &str, options: &RepositoryOptions) -> anyhow::Result<(Arc<dyn ObjectStore>, Path)> {
    let (scheme, bucket, prefix) = match parse(url)? {
        Location::Folder(path) => {
            if options.may_create {
                flotilla_env::fs::make_dir(path.as_ref())
                    .with_context(|| format!("cannot create the folder {path}"))?;
            }
            let exists = std::path::Path::new(path).is_dir();
            ensure!(exists, "{url} contains no backups: the folder does not exist");
            let folder = LocalFileSystem::new_with_prefix(path)?;
            return Ok((Arc::new(folder.with_fsync(true)), Path::default()));
        }
        Location::Bucket { scheme, bucket, prefix } => (scheme, bucket, prefix),
    };
    // An error means that the process has a provider already.
    let _ = flotilla_security::tls::crypto_provider().install_default();
    let prefixes: &[&str] = match scheme {
        "s3" => &["AWS_"],
        "gs" => &["GOOGLE_"],
        _ => &["AZURE_", "IDENTITY_"],
    };
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            check_variable(&name, &value.to_string_lossy())?;
            let is_endpoint = ["AWS_ENDPOINT", "AZURE_ENDPOINT", "AZURE_STORAGE_ENDPOINT"]
                .iter()
                .any(|start| name.starts_with(start));
            let flag = format!("{}ALLOW_HTTP", prefixes[0]);
            let is_http = is_endpoint && value.to_string_lossy().starts_with("http://");
            ensure!(!is_http || std::env::var_os(&flag).is_some(), "{name}: http:// requires {flag}=true");
        }
    }
    // `StoreClient` has the timeouts. These retries end earlier, so that errors contain the response of the
    // store.
    let retry_timeout = options.retry_time / (ATTEMPTS + 1);
    let max_backoff = (retry_timeout / 4).max(BackoffConfig::default().init_backoff * 2);
    let backoff = BackoffConfig { max_backoff, ..Default::default() };
    let retry = RetryConfig { retry_timeout, backoff, max_retries: 100 };
    macro_rules! build {
        ($builder:expr) => {
            $builder
                .with_retry(retry)
                .with_http_connector(options.ca.clone())
                .with_config("timeout".parse()?, "1day")
                .build()
                .map(|store| Arc::new(store) as _)
        };
    }
    let store = match scheme {
        "s3" => {
            let builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
            // Object Lock requires a checksum. The signature already needs this one.
            let checksum = builder.get_config_value(&AmazonS3ConfigKey::Checksum);
            let checksum = checksum.unwrap_or_else(|| Checksum::SHA256.to_string());
            build!(builder.with_config(AmazonS3ConfigKey::Checksum, checksum))
        }
        // Otherwise each delete would need the JSON API, although all other requests use the XML API.
        "gs" => build!(
            GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket).with_disable_bulk_delete(true)
        ),
        _ => build!(MicrosoftAzureBuilder::from_env().with_container_name(bucket)),
    };
    Ok((
        store.map_err(|error| anyhow::anyhow!("cannot open {url}: {}", configuration_error(&error)))?,
        prefix,
    ))
}

fn configuration_error(error: &object_store::Error) -> String {
    let text = error.to_string();
    // The JSON parser quotes an unexpected string, which can be a whole key.
    match text.split_once("invalid type: string") {
        Some((start, _)) => without_secrets(start) + "expected JSON, got a quoted string",
        None => without_secrets(&text),
    }
}

/// Checks an environment variable of a provider. The message omits the value, which can be a secret.
fn check_variable(name: &str, value: &str) -> anyhow::Result<()> {
    // The key of a Google service account is a JSON document.
    if !name.ends_with("SERVICE_ACCOUNT_KEY") && value.contains(char::is_control) {
        bail!("{name}: must not contain line breaks or other control characters");
    }
    let is_endpoint = ["_ENDPOINT", "_ENDPOINT_URL", "_ENDPOINT_URL_S3", "_ENDPOINT_URL_STS", "_BASE_URL"]
        .iter()
        .any(|end| name.ends_with(end));
    let has_scheme = value.starts_with("http://") || value.starts_with("https://");
    let is_flag = value.parse::<bool>().is_ok() && name.contains("_USE_");
    let is_url = has_scheme && !value.contains(' ') && value.parse().is_ok_and(has_no_credentials);
    if is_endpoint && !is_flag && !is_url {
        bail!("{name}: must be http://HOST or https://HOST, with an optional port and without credentials");
    }
    Ok(())
}

fn has_no_credentials(url: reqwest::Url) -> bool {
    url.username().is_empty() && url.password().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_urls_are_rejected_without_their_credentials() {
        for url in [
            "file:///tmp/b",
            "file://./b",
            "/tmp/b",
            "./b:1",
            "../b",
            "b",
            "s3://b",
            "gs://b/x/y/",
            "az://c/x",
        ] {
            check_location(url).unwrap();
        }
        for url in [
            "",
            "~/b",
            "s3:/b",
            "localhost:15002",
            "http://localhost:15002",
            "file://",
            "file://host/b",
            "S3://id:hidden@b/x",
            "s3:///x",
            "s3://b/../x",
            "s3://id:hidden@b/x",
        ] {
            assert!(!format!("{:#}", check_location(url).unwrap_err()).contains("hidden"), "{url}");
        }
    }

    #[test]
    fn error_omits_a_key_that_is_encoded_twice() {
        let builder =
            GoogleCloudStorageBuilder::new().with_bucket_name("b").with_service_account_key("\"hidden\"");
        let text = configuration_error(&builder.build().unwrap_err());
        assert!(text.contains("expected JSON") && !text.contains("hidden"), "{text}");
    }

    #[test]
    fn variables_of_providers_are_checked() {
        check_variable("AWS_ENDPOINT_URL", "http://127.0.0.1:9000").unwrap();
        check_variable("AWS_USE_FIPS_ENDPOINT", "true").unwrap();
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "ftp://hidden"),
            ("AWS_ENDPOINT", "http://a:hidden@b"),
            ("AWS_PAGER", "hidden\t"),
        ] {
            let error = check_variable(name, value).unwrap_err().to_string();
            assert!(error.starts_with(name) && !error.contains("hidden"), "{error}");
        }
    }
}
