//! The expected state of a collection, and the effect of each write on it. No I/O, and no code of the server.
//!
//! Each write is a function of one key and its row. Two cases have two possible results, and the next scan
//! selects one:
//!
//! - A record that is due may or may not exist.
//! - A replacement may write an equal record that was pending or different when the replacement began.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use flotilla_proto::v1::WriteMode;
use serde_json::{Value, json};

use super::endpoint::DerivedVector;

/// All records have one of these keys.
pub const KEYS: Range<u64> = 0..160;
/// The fields of the derived vectors.
pub const TEXT_FIELDS: [&str; 2] = ["title", "body"];

/// The parts of a record that users write.
#[derive(Clone, Default, PartialEq)]
pub struct Content {
    pub payload: BTreeMap<String, Value>,
    pub vectors: BTreeMap<String, Vec<f32>>,
    pub expires_at_ms: Option<u64>,
}

impl Content {
    /// Returns the input of the models.
    pub fn text(&self) -> Option<String> {
        let texts: Vec<&str> = TEXT_FIELDS.iter().filter_map(|f| self.payload.get(*f)?.as_str()).collect();
        (!texts.is_empty()).then(|| texts.join("\n"))
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|expiry| expiry <= now_ms)
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?} expiry {:?}", json!(self.payload), self.vectors, self.expires_at_ms)
    }
}

/// A record that the server has returned.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    pub content: Content,
    pub derived: BTreeMap<DerivedVector, Vec<f32>>,
    pub version: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    pub content: Content,
    /// The number of the last write. Fills, moves and other work of the server do not change it.
    pub write: u64,
    pub is_from_replacement: bool,
    /// Known from the first scan after the write, and constant until the next write.
    pub version: Option<u64>,
    /// The derived vectors that the record must have if it has a text. The others may still be pending.
    pub embedded: BTreeSet<DerivedVector>,
}

#[derive(Clone, Debug)]
pub enum Predicate {
    Between(&'static str, Range<i64>),
    TitleWord(&'static str),
    Exists(&'static str),
    HasVector(&'static str),
    Keys(Vec<u64>),
    Not(Box<Predicate>),
    All(Vec<Predicate>),
}

impl Predicate {
    pub fn matches(&self, key: u64, content: &Content) -> bool {
        let field = |name: &str| content.payload.get(name);
        match self {
            Predicate::Between(name, range) => {
                field(name).and_then(Value::as_i64).is_some_and(|number| range.contains(&number))
            }
            Predicate::TitleWord(word) => {
                field("title").and_then(Value::as_str).is_some_and(|text| text.split(' ').any(|w| w == *word))
            }
            Predicate::Exists(name) => field(name).is_some(),
            Predicate::HasVector(name) => content.vectors.contains_key(*name),
            Predicate::Keys(keys) => keys.contains(&key),
            Predicate::Not(inner) => !inner.matches(key, content),
            Predicate::All(parts) => parts.iter().all(|part| part.matches(key, content)),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Edit {
    /// The fields and vectors to set.
    pub set: Content,
    pub unset: Vec<&'static str>,
    pub unset_vectors: Vec<&'static str>,
}

/// The change of one key. `version` is a condition: 0 requires that the key does not exist.
#[derive(Clone, Debug)]
pub struct Item<T> {
    pub key: u64,
    pub change: T,
    pub version: Option<u64>,
}

#[derive(Clone, Debug)]
pub enum Write {
    Upsert { mode: WriteMode, condition: Option<Predicate>, records: Vec<Item<Content>> },
    Patch { condition: Option<Predicate>, patches: Vec<Item<Edit>> },
    PatchMatching(Predicate, Edit),
    Delete(Vec<u64>),
    DeleteMatching(Predicate),
    Replace(Predicate, Vec<Item<Content>>),
}

/// The state of the model when the server received a write.
#[derive(Clone, Debug)]
pub struct Arrival {
    last_write: u64,
    derived: BTreeSet<DerivedVector>,
    /// The keys of the records that had all their derived vectors.
    complete_keys: BTreeSet<u64>,
}

/// The numbers of a response, by name. Conflicts count by key.
pub type Counts = BTreeMap<String, u64>;

/// The state of one key during a write.
struct KeyState<'a> {
    key: u64,
    row: Option<Row>,
    counts: Counts,
    write: u64,
    arrival: &'a Arrival,
    rewrites_equal_record: bool,
}

impl KeyState<'_> {
    fn apply(&mut self, write: &Write) {
        let key = self.key;
        match write {
            Write::Upsert { mode, condition, records } => {
                for record in records.iter().filter(|record| record.key == key) {
                    let is_allowed = match mode {
                        WriteMode::InsertOnly => self.row.is_none(),
                        WriteMode::UpdateOnly => self.row.is_some(),
                        WriteMode::Upsert | WriteMode::IfVersion | WriteMode::Merge => true,
                    };
                    if is_allowed && self.satisfies(condition.as_ref(), record.version) {
                        self.put(&record.change, false);
                    } else {
                        self.count(&format!("conflict {key}"));
                    }
                }
                // Without a condition, only the last record of a key counts.
                if *mode == WriteMode::Upsert && condition.is_none() {
                    self.counts.values_mut().for_each(|count| *count = 1);
                }
            }
            Write::Patch { condition, patches } => {
                for patch in patches.iter().filter(|patch| patch.key == key) {
                    if self.row.is_some() && self.satisfies(condition.as_ref(), patch.version) {
                        self.edit(&patch.change);
                    } else {
                        self.count(&format!("conflict {key}"));
                    }
                }
            }
            Write::PatchMatching(filter, edit) if self.matches(filter) => self.edit(edit),
            Write::Delete(keys) if keys.contains(&key) => self.remove(),
            Write::DeleteMatching(filter) if self.matches(filter) => self.remove(),
            Write::PatchMatching(..) | Write::Delete(_) | Write::DeleteMatching(_) => {}
            Write::Replace(filter, records) => {
                self.replace(filter, records.iter().find(|record| record.key == key).map(|new| &new.change));
            }
        }
    }

    fn replace(&mut self, filter: &Predicate, new: Option<&Content>) {
        let old = self.row.as_ref();
        let is_newer = old.is_some_and(|row| row.write > self.arrival.last_write && !row.is_from_replacement);
        let may_rewrite = !self.arrival.complete_keys.contains(&self.key)
            || old.is_some_and(|row| row.write > self.arrival.last_write);
        match new {
            None if !self.matches(filter) => {}
            _ if is_newer => self.count("kept"),
            None => self.remove(),
            Some(new)
                if old.is_some_and(|row| row.content == *new)
                    && !(self.rewrites_equal_record && may_rewrite) =>
            {
                self.count("unchanged")
            }
            Some(new) => self.put(new, true),
        }
    }

    fn matches(&self, filter: &Predicate) -> bool {
        self.row.as_ref().is_some_and(|row| filter.matches(self.key, &row.content))
    }

    fn satisfies(&self, condition: Option<&Predicate>, version: Option<u64>) -> bool {
        let stored = self.row.as_ref().map_or(Some(0), |row| row.version);
        (self.row.is_none() || condition.is_none_or(|filter| self.matches(filter)))
            && (version.is_none() || version == stored)
    }

    fn put(&mut self, content: &Content, is_from_replacement: bool) {
        self.count("written");
        if self.row.is_none() {
            self.count("inserted");
        }
        let content = content.clone();
        let embedded = self.arrival.derived.clone();
        self.row = Some(Row { content, write: self.write, is_from_replacement, version: None, embedded });
    }

    fn edit(&mut self, edit: &Edit) {
        self.count("written");
        let Row { mut content, mut embedded, .. } = self.row.take().unwrap();
        let old_text = content.text();
        content.payload.extend(edit.set.payload.clone());
        content.payload.retain(|field, _| !edit.unset.contains(&field.as_str()));
        content.vectors.extend(edit.set.vectors.clone());
        content.vectors.retain(|name, _| !edit.unset_vectors.contains(&name.as_str()));
        if content.text() != old_text {
            embedded.clear();
        }
        self.row =
            Some(Row { content, write: self.write, is_from_replacement: false, version: None, embedded });
    }

    fn remove(&mut self) {
        if self.row.take().is_some() {
            self.count("removed");
        }
    }

    fn count(&mut self, name: &str) {
        *self.counts.entry(name.to_owned()).or_default() += 1;
    }
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub rows: BTreeMap<u64, Row>,
    pub derived: BTreeSet<DerivedVector>,
    /// Other possible results of the last write.
    pub alternatives: BTreeMap<u64, Vec<Option<Row>>>,
    /// The number of the last write.
    pub last_write: u64,
}

impl Model {
    pub fn arrival(&self) -> Arrival {
        let complete_keys = self.rows.iter().filter(|(_, row)| self.is_complete(row)).map(|(key, _)| *key);
        Arrival {
            last_write: self.last_write,
            derived: self.derived.clone(),
            complete_keys: complete_keys.collect(),
        }
    }

    /// Whether the record needs no fill.
    pub fn is_complete(&self, row: &Row) -> bool {
        row.content.text().is_none() || row.embedded.is_superset(&self.derived)
    }

    /// Applies a write. Panics if the server's `response` is impossible.
    pub fn apply(&mut self, write: &Write, arrival: &Arrival, response: Option<&Counts>, now_ms: u64) {
        self.last_write += 1;
        let mut bounds: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        for key in KEYS {
            let result_for = |row, rewrites_equal_record| {
                let write_number = self.last_write;
                let mut state = KeyState {
                    key,
                    row,
                    counts: Counts::new(),
                    write: write_number,
                    arrival,
                    rewrites_equal_record,
                };
                state.apply(write);
                state
            };
            let row = self.rows.remove(&key);
            let mut results = vec![result_for(row.clone(), false)];
            if matches!(write, Write::Replace(..)) {
                results.push(result_for(row.clone(), true));
            }
            if row.is_some_and(|row| row.content.is_due(now_ms)) {
                results.push(result_for(None, false));
            }
            for name in BTreeSet::from_iter(results.iter().flat_map(|state| state.counts.keys())) {
                let counts = results.iter().map(|state| state.counts.get(name).copied().unwrap_or(0));
                let (min, max) = bounds.entry(name.clone()).or_default();
                *min += counts.clone().min().unwrap();
                *max += counts.max().unwrap();
            }
            self.rows.extend(results.remove(0).row.map(|row| (key, row)));
            self.alternatives.insert(key, results.into_iter().map(|state| state.row).collect());
        }
        let Some(response) = response else { return };
        for name in response.keys().chain(bounds.keys()) {
            let (min, max) = bounds.get(name).copied().unwrap_or_default();
            let count = response.get(name).copied().unwrap_or(0);
            assert!(
                (min..=max).contains(&count),
                "{name}: {count}, expected {min} to {max}; all: {bounds:?}"
            );
        }
    }

    /// Compares the records of a key. Returns the row with the version and the derived vectors that the
    /// server has shown.
    pub fn explain(
        &self,
        key: u64,
        stored: Option<&StoredRecord>,
        now_ms: u64,
    ) -> Result<Option<Row>, String> {
        let expected = self.rows.get(&key);
        let mut alternatives = self.alternatives.get(&key).into_iter().flatten();
        let result = self.compare(expected, stored, now_ms).or_else(|error| {
            alternatives.find_map(|row| self.compare(row.as_ref(), stored, now_ms).ok()).ok_or(error)
        });
        result.map_err(|error| format!("key {key}: {error}\n  model:  {expected:?}\n  server: {stored:?}"))
    }

    fn compare(
        &self,
        expected: Option<&Row>,
        stored: Option<&StoredRecord>,
        now_ms: u64,
    ) -> Result<Option<Row>, &'static str> {
        let Some(stored) = stored else {
            let is_gone = expected.is_none_or(|row| row.content.is_due(now_ms));
            return if is_gone { Ok(None) } else { Err("the record is lost") };
        };
        let row = expected.ok_or("the record must not exist")?;
        if row.content != stored.content {
            return Err("the record has another content");
        }
        if row.version.is_some_and(|version| version != stored.version) {
            return Err("the version has changed without a write");
        }
        let text = row.content.text();
        for (vector, values) in &stored.derived {
            if !self.derived.contains(vector)
                || text.as_ref().is_none_or(|text| vector.of_text(text) != *values)
            {
                return Err("a derived vector does not belong to the text");
            }
        }
        let embedded: BTreeSet<DerivedVector> = stored.derived.keys().copied().collect();
        if text.is_some() && !(&row.embedded & &self.derived).is_subset(&embedded) {
            return Err("a derived vector is missing");
        }
        Ok(Some(Row { version: Some(stored.version), embedded, ..row.clone() }))
    }
}
