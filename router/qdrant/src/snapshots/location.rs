//! The `location` of a recovery. It only selects a snapshot of the store: the server calls no host, and opens
//! no other file.

use std::path::Path;

use axum::http::StatusCode;
use flotilla_platform::names::path_of_url;
use flotilla_proto::api_error::ApiError;
use percent_encoding::percent_decode_str;
use tonic::Status;

use crate::failure::Failure;
use crate::names::stored_collection;
use crate::snapshot_store::{FileContent, SnapshotStore};

/// The folder in Qdrant's image. It is another name for the folder of the store, so that scripts work.
const QDRANT_FOLDER: &str = "/qdrant/snapshots";
const LOCATION_BYTES_MAX: usize = 4_096;

pub(super) async fn open(store: &dyn SnapshotStore, location: &str) -> Result<FileContent, Failure> {
    if location.len() > LOCATION_BYTES_MAX {
        let reason = format!("must have at most {LOCATION_BYTES_MAX} bytes, got {}", location.len());
        return Err(Failure::invalid("location", reason));
    }
    let (scheme, rest) = location.split_once("://").unwrap_or_default();
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let path = percent_decode_str(path.split(['?', '#']).next().unwrap_or_default()).decode_utf8_lossy();
    let (names, reason) = match (scheme, host) {
        ("file", "" | "localhost") => {
            (names_in_folder(store.folder(), &path)?, format!("Snapshot file {path:?} does not exist"))
        }
        ("file", _) => (None, "Invalid snapshot URI, file path must be absolute or on localhost".to_owned()),
        _ => {
            let reason = "location: must be the URL of a snapshot of this server, because Flotilla fetches \
                no URLs. Send other files to /collections/{name}/snapshots/upload";
            let names = path.split_once("/collections/").and_then(|(_, rest)| {
                rest.split_once("/shards/0/snapshots/").or(rest.split_once("/snapshots/"))
            });
            (names.and_then(with_stored_name), reason.to_owned())
        }
    };
    let (collection, name) = names.ok_or_else(|| Failure::bad_request(&reason))?;
    match store.read(&collection, name).await {
        Ok((_, content)) => Ok(content),
        Err(ApiError::NotFound(..)) => Err(Failure::bad_request(&reason)),
        Err(error) => Err(Status::from(error).into()),
    }
}

/// Returns the stored name of the collection, and the name of the snapshot.
fn names_in_folder<'a>(folder: &Path, path: &'a str) -> Result<Option<(String, &'a str)>, Failure> {
    let own = Path::new(path_of_url(path)).strip_prefix(folder).ok();
    let Some(rest) = own.or(Path::new(path).strip_prefix(QDRANT_FOLDER).ok()).and_then(Path::to_str) else {
        let reason = "Snapshot file path must be inside the snapshots directory, see qdrant.snapshots_dir";
        // The status must not show whether a file exists.
        if path.ends_with(".snapshot") {
            return Err(Failure::bad_request(reason));
        }
        return Err(Failure::new(StatusCode::FORBIDDEN, format!("Forbidden: {reason}")));
    };
    Ok(match rest.split_once(std::path::is_separator) {
        None => Some((String::new(), rest)),
        Some((folder, name)) if own.is_some() => {
            // Some collections have the folder `~NAME-NUMBER`.
            let escaped = folder.strip_prefix('~').and_then(|rest| rest.rsplit_once('-'));
            Some((escaped.map_or(folder, |(collection, _)| collection).to_owned(), name))
        }
        Some(names) => with_stored_name(names),
    })
}

fn with_stored_name<'a>((collection, name): (&str, &'a str)) -> Option<(String, &'a str)> {
    Some((stored_collection(collection).ok()?.into_owned(), name))
}
