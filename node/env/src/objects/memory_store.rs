//! An object store in memory that answers at once, for tests and the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::store::{ObjectError, ObjectResult, ObjectStore};

/// See the module.
#[derive(Debug, Default)]
pub struct MemoryStore {
    /// The content by name.
    pub objects: Mutex<BTreeMap<String, Bytes>>,
}

impl ObjectStore for MemoryStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> ObjectResult<'a, ()> {
        self.objects.lock().insert(name.to_owned(), content);
        std::future::ready(Ok(())).boxed()
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> ObjectResult<'a, Bytes> {
        let content =
            self.objects.lock().get(name).cloned().ok_or_else(|| ObjectError::Missing(name.to_owned()));
        let [start, end] = [range.start, range.end].map(|offset| offset as usize);
        let part = content.map(|content| content.slice(start.min(content.len())..end.min(content.len())));
        std::future::ready(part).boxed()
    }

    fn list<'a>(&'a self, folder: &'a str) -> ObjectResult<'a, Vec<String>> {
        let objects = self.objects.lock();
        let below = objects.keys().filter_map(|name| name.strip_prefix(folder)?.strip_prefix('/'));
        let names: BTreeSet<&str> = below.filter_map(|name| name.split('/').next()).collect();
        std::future::ready(Ok(names.into_iter().map(str::to_owned).collect())).boxed()
    }

    fn delete(&self, names: Vec<String>) -> ObjectResult<'_, ()> {
        self.objects.lock().retain(|name, _| !names.contains(name));
        std::future::ready(Ok(())).boxed()
    }
}
