//! The files in a collection, and the folders that own them.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use flotilla_client::{Client, Scan};
use flotilla_documents::{PART_DELIMITER, PartState, STATE_FIELD, content_hash};
use flotilla_platform::names::with_slashes;
use futures::TryStreamExt as _;
use itertools::Itertools as _;

use super::listing::FolderListing;
use crate::json;

/// The records of one file, by key.
#[derive(Clone, Default)]
pub struct StoredFile(pub BTreeMap<String, PartState>);

impl StoredFile {
    pub fn state(&self) -> Option<&PartState> {
        self.0.values().next()
    }

    /// Returns `None` if a run has stopped within this file.
    pub fn complete_state(&self) -> Option<&PartState> {
        let has_one_version = self.0.values().map(|part| &part.file_hash).all_equal();
        self.state().filter(|state| has_one_version && state.parts == self.0.len())
    }
}

/// The files by their names, which are a prefix and the path within their folder.
pub struct StoredFiles {
    pub own: BTreeMap<String, StoredFile>,
    /// The files of other folders and writers. A run never changes them.
    pub foreign: BTreeMap<String, StoredFile>,
    pub keys_by_text_hash: HashMap<String, String>,
    /// The own files as they were before this run, by their hash.
    pub by_file_hash: HashMap<String, Vec<StoredFile>>,
    /// The names of the files of a moved folder, by their path.
    pub moved_by_path: HashMap<String, String>,
}

impl StoredFiles {
    /// Widens the listing if an earlier run has stored its files as a part of a larger folder.
    pub async fn read(
        client: &Client,
        collection: &str,
        listing: &mut FolderListing,
    ) -> anyhow::Result<Self> {
        let mut files = BTreeMap::<String, StoredFile>::new();
        let mut keys_by_text_hash = HashMap::new();
        let mut records = Box::pin(client.scan_all(collection, Scan::new().fields([STATE_FIELD])).await?);
        while let Some(record) = records.try_next().await? {
            let state = record.payload.get(STATE_FIELD).map(json::value_to).unwrap_or_default();
            let state: PartState = serde_json::from_value(state).unwrap_or_default();
            let key = record.key.to_string();
            keys_by_text_hash.insert(state.text_hash.clone(), key.clone());
            let name = key.split(PART_DELIMITER).next().unwrap_or_default();
            files.entry(name.to_owned()).or_default().0.insert(key, state);
        }
        let place = |state: &PartState| Path::new(&state.folder).join(&state.path);
        let is_outer = |state: &&PartState| {
            Path::new(&listing.root).starts_with(&state.folder) && place(state).starts_with(&listing.source)
        };
        if let Some(root) =
            files.values().filter_map(StoredFile::state).filter(is_outer).map(|state| &state.folder).min()
        {
            listing.widen(root);
        }
        let mut folders =
            files.values().filter_map(StoredFile::state).into_group_map_by(|state| &state.folder);
        folders.retain(|folder, states| **folder == listing.root || has_moved(folder, states, listing));
        let own_folders: Vec<String> = folders.into_keys().cloned().collect();
        // A file from a run for an inner folder moves into this one.
        let listed_path = |state: &PartState| {
            let path = with_slashes(place(state).strip_prefix(&listing.root).ok()?.to_str()?);
            listing.files.contains_key(&path).then_some(path)
        };
        let mut own = BTreeMap::new();
        let mut foreign = BTreeMap::new();
        for (name, mut file) in files {
            let is_own = file.state().is_some_and(|state| own_folders.contains(&state.folder));
            let inner_path = file.state().filter(|_| !is_own).and_then(listed_path);
            if let Some(path) = &inner_path {
                file.0.values_mut().for_each(|state| state.path.clone_from(path));
            }
            if is_own || inner_path.is_some() {
                own.insert(name, file);
            } else {
                foreign.insert(name, file);
            }
        }
        let states =
            own.iter().filter_map(|(name, file): (&String, &StoredFile)| Some((file.state()?, name.clone())));
        let hashed = own.values().filter_map(|file| Some((file.state()?.file_hash.clone(), file.clone())));
        let by_file_hash = hashed.into_group_map();
        let moved = states.filter(|(state, _)| state.folder != listing.root);
        let moved_by_path = moved.map(|(state, name)| (state.path.clone(), name)).collect();
        Ok(StoredFiles { own, foreign, keys_by_text_hash, by_file_hash, moved_by_path })
    }

    /// Returns the prefix of earlier runs, or else the shortest end of `root` that no other folder uses.
    pub fn prefix(&self, root: &str) -> String {
        let earlier = self.own.iter().find_map(|(name, file)| {
            name.strip_suffix(&file.state().filter(|state| state.folder == root)?.path)
        });
        let root = with_slashes(root);
        let mut ends = root.rmatch_indices('/').map(|(slash, _)| format!("{}/", &root[slash + 1..]));
        earlier
            .map(str::to_owned)
            .or_else(|| ends.find(|end| !self.foreign.keys().any(|name| name.starts_with(end))))
            .unwrap_or_else(|| format!("{root}/"))
    }
}

/// Returns whether the listed folder is `folder` at a new place. That `folder` is missing does not suffice,
/// because it can be on another machine.
fn has_moved(folder: &str, files: &[&PartState], listing: &FolderListing) -> bool {
    let equal_files = files.iter().filter(|state| {
        listing.files.get(&state.path).is_some_and(|file| file.size == state.size)
            && listing.content(&state.path).is_ok_and(|content| content_hash(&content) == state.file_hash)
    });
    matches!(Path::new(folder).try_exists(), Ok(false)) && 2 * equal_files.count() > files.len()
}
