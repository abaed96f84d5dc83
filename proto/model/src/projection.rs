//! Selects the payload fields that a read returns.
//!
//! A path steps through maps by name and fans out over lists, as in a filter. The result contains the
//! selected values within their maps and lists. It omits list elements without a selected value.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;

use crate::Violation;
use crate::limits::PROJECTION_MAX;
use crate::record::{Payload, Value, names_on_path};
use crate::schema::{check_max, check_path};

/// Up to this many fields, a linear search is faster than a lookup in the map.
const LINEAR_SEARCH_MAX: usize = 8;

/// The selected paths of a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Projection {
    root: PathTree,
    /// The names of top-level fields on the selected paths, sorted. A name can consist of several steps.
    fields: Vec<String>,
    has_whole_fields_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PathTree {
    /// A path ends here: the whole value is selected.
    is_end: bool,
    children: BTreeMap<String, PathTree>,
}

impl Projection {
    /// Selects these paths. Returns `None` for an empty list, which selects the whole payload.
    ///
    /// # Errors
    /// There are too many paths, or one is not a dotted path.
    pub fn new(paths: &[String]) -> Result<Option<Projection>, Violation> {
        if paths.is_empty() {
            return Ok(None);
        }
        check_max("fields", "paths", PROJECTION_MAX, paths.len())?;
        let mut root = PathTree::default();
        for path in paths {
            check_path("fields", path)?;
            meter::charge(50 * path.len());
            let mut node = &mut root;
            for step in path.split('.') {
                node = node.children.entry(step.to_owned()).or_default();
            }
            node.is_end = true;
        }
        let fields: BTreeSet<&str> = paths.iter().flat_map(|path| names_on_path(path)).collect();
        let fields: Vec<String> = fields.into_iter().map(str::to_owned).collect();
        let has_whole_fields_only = fields.iter().all(|name| root.find(name).is_some_and(|tree| tree.is_end));
        Ok(Some(Projection { root, fields, has_whole_fields_only }))
    }

    /// Selects these top-level fields.
    pub fn of_fields<'a>(names: impl IntoIterator<Item = &'a str>) -> Projection {
        let children: BTreeMap<String, PathTree> = names
            .into_iter()
            .map(|name| (name.to_owned(), PathTree { is_end: true, children: BTreeMap::new() }))
            .collect();
        let fields = children.keys().cloned().collect();
        Projection { root: PathTree { is_end: false, children }, fields, has_whole_fields_only: true }
    }

    /// Returns whether only whole top-level fields are selected, so that [`Projection::selects`] is
    /// sufficient.
    pub fn has_whole_fields_only(&self) -> bool {
        self.has_whole_fields_only
    }

    /// Returns the maximum number of top-level fields with a selected value.
    pub fn count(&self) -> usize {
        self.fields.len()
    }

    /// Returns the names of the top-level fields on the selected paths, sorted.
    pub fn names(&self) -> &[String] {
        &self.fields
    }

    /// Returns whether any value of the top-level field `name` is selected.
    pub fn selects(&self, name: &str) -> bool {
        match self.fields.len() {
            // For a few fields, a linear search is faster.
            0..=LINEAR_SEARCH_MAX => self.fields.iter().any(|field| field == name),
            _ => self.fields.binary_search_by(|field| field.as_str().cmp(name)).is_ok(),
        }
    }

    /// Returns the selected parts of `payload`.
    pub fn apply(&self, payload: Payload) -> Payload {
        self.root.map(payload)
    }
}

impl PathTree {
    fn map(&self, fields: Payload) -> Payload {
        let parts = fields.into_iter().filter_map(|(name, value)| {
            meter::charge(50);
            let part = self.find(&name)?.value(value)?;
            Some((name, part))
        });
        parts.collect()
    }

    /// Returns the tree below a field. The name can consist of several steps.
    fn find(&self, name: &str) -> Option<&PathTree> {
        self.children
            .get(name)
            .or_else(|| name.split('.').try_fold(self, |tree, step| tree.children.get(step)))
    }

    fn value(&self, value: Value) -> Option<Value> {
        meter::charge(10);
        match value {
            value if self.is_end => Some(value),
            Value::Map(fields) => Some(self.map(fields)).filter(|part| !part.is_empty()).map(Value::Map),
            Value::List(items) => {
                let items: Vec<Value> = items.into_iter().filter_map(|item| self.value(item)).collect();
                (!items.is_empty()).then_some(Value::List(items))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map<const N: usize>(fields: [(&str, Value); N]) -> Payload {
        fields.map(|(name, value)| (name.to_owned(), value)).into()
    }

    fn of(paths: &[&str], payload: &Payload) -> Payload {
        let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
        Projection::new(&paths).unwrap().unwrap().apply(payload.clone())
    }

    #[test]
    fn selected_paths_are_kept() {
        let disks = Value::List(vec![
            Value::Map(map([("size", 10.into()), ("name", "a".into())])),
            Value::Map(map([("name", "b".into())])),
            7.into(),
        ]);
        let payload = map([
            ("host", Value::Map(map([("name", "h".into()), ("cpu", 8.into())]))),
            ("disks", disks.clone()),
            ("note", Value::Null),
        ]);
        assert_eq!(of(&["host.cpu"], &payload), map([("host", Value::Map(map([("cpu", 8.into())])))]));
        let sizes = Value::List(vec![Value::Map(map([("size", 10.into())]))]);
        assert_eq!(of(&["disks.size", "note"], &payload), map([("disks", sizes), ("note", Value::Null)]));
        assert_eq!(of(&["disks.size", "disks"], &payload), map([("disks", disks)]));
        assert_eq!(of(&["host.name.first", "none", "note.x"], &payload), Payload::new());
        assert_eq!(Projection::new(&[]), Ok(None));
        let dotted = map([
            ("http.status_code", 200.into()),
            ("http.request", Value::Map(map([("id", 1.into()), ("size.bytes", 2.into())]))),
            ("http", Value::Map(map([("status_code", 404.into()), ("method", "GET".into())]))),
        ]);
        let status = Value::Map(map([("status_code", 404.into())]));
        assert_eq!(
            of(&["http.status_code"], &dotted),
            map([("http.status_code", 200.into()), ("http", status)])
        );
        let size = Value::Map(map([("size.bytes", 2.into())]));
        assert_eq!(of(&["http.request.size.bytes"], &dotted), map([("http.request", size)]));
        for (paths, is_whole) in
            [(&["a", "b", "a.c"][..], true), (&["a", "b.c"], false), (&["a", "a.b.c"], false)]
        {
            let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
            let projection = Projection::new(&paths).unwrap().unwrap();
            assert_eq!(projection.has_whole_fields_only(), is_whole);
            assert!(projection.selects("a") && !projection.selects("c") && !projection.selects("a.c.d"));
            assert_eq!(projection.selects("b"), paths.iter().any(|path| path.starts_with('b')));
        }
    }

    #[test]
    fn fields_are_selected_by_name() {
        let names: Vec<String> = (0..3 * LINEAR_SEARCH_MAX).map(|n| format!("f{n}")).collect();
        for count in [0, 1, LINEAR_SEARCH_MAX, LINEAR_SEARCH_MAX + 1, 3 * LINEAR_SEARCH_MAX] {
            let projection = Projection::of_fields(names.iter().take(count).map(String::as_str));
            let selected = names.iter().filter(|name| projection.selects(name)).count();
            assert_eq!((projection.count(), selected, projection.selects("g")), (count, count, false));
        }
    }

    #[test]
    fn invalid_paths_are_rejected() {
        assert!(Projection::new(&["a..b".to_owned()]).unwrap_err().description.contains("a..b"));
        let many: Vec<String> = (0..=PROJECTION_MAX).map(|n| format!("f{n}")).collect();
        assert!(Projection::new(&many).unwrap_err().description.contains("the limit is 64"));
    }
}
