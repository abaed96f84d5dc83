//! Opens the object store of a URL. Credentials, region and endpoint come from the standard environment variables of each
//! provider, or from the identity of the machine or the pod.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, RetryConfig};

enum Location<'a> {
    Folder(&'a str),
    Bucket { scheme: &'a str, bucket: &'a str, prefix: Path },
}

fn parse(url: &str) -> anyhow::Result<Location<'_>> {
    match url.split_once("://") {
        Some(("file", path)) if !path.is_empty() => Ok(Location::Folder(path)),
        Some((scheme @ ("s3" | "gs" | "az"), rest)) => {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() || !bucket.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
            {
                // The value can contain credentials, so the message omits it.
                bail!(
                    "the bucket name must consist of letters, digits and . _ -; set credentials in environment variables"
                );
            }
            Ok(Location::Bucket {
                scheme,
                bucket,
                prefix: Path::parse(prefix).context("invalid path in the bucket")?,
            })
        }
        _ => bail!(
            "must be file:///FOLDER, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, got `{url}`"
        ),
    }
}

/// Checks the form of a repository's URL, without any call.
pub fn check_location(url: &str) -> anyhow::Result<()> {
    parse(url).map(drop)
}

/// Returns the store and the path in it. `retry_time` limits the retries of one request. Creates a folder only with `may_create`.
pub(crate) fn open(
    url: &str,
    may_create: bool,
    retry_time: Duration,
) -> anyhow::Result<(Arc<dyn ObjectStore>, Path)> {
    let (scheme, bucket, prefix) = match parse(url)? {
        Location::Folder(path) => {
            if may_create {
                std::fs::create_dir_all(path).with_context(|| format!("cannot create the folder {path}"))?;
            }
            let folder = LocalFileSystem::new_with_prefix(path)
                .with_context(|| format!("{url} contains no backups"))?;
            return Ok((Arc::new(folder.with_fsync(true)), Path::default()));
        }
        Location::Bucket { scheme, bucket, prefix } => (scheme, bucket, prefix),
    };
    // An error means that the process has a provider already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let retry = RetryConfig { retry_timeout: retry_time, ..RetryConfig::default() };
    let store: Arc<dyn ObjectStore> = match scheme {
        "s3" => Arc::new(AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry).build()?),
        "gs" => Arc::new(
            GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket).with_retry(retry).build()?,
        ),
        _ => {
            Arc::new(MicrosoftAzureBuilder::from_env().with_container_name(bucket).with_retry(retry).build()?)
        }
    };
    Ok((store, prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_urls_are_rejected_without_their_credentials() {
        for url in ["file:///tmp/b", "file://./b", "s3://b", "gs://b/x/y/", "az://c/x"] {
            check_location(url).unwrap();
        }
        for url in
            ["/tmp/b", "http://localhost:15002", "file://", "s3:///x", "s3://b/../x", "s3://id:hidden@b/x"]
        {
            assert!(!format!("{:#}", check_location(url).unwrap_err()).contains("hidden"), "{url}");
        }
    }
}
