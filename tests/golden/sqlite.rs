//! Compares random filters with SQLite.
//!
//! SQL has no conditions on words and distances, so the filters contain none. In Flotilla a condition on a
//! null or missing value is false and its negation is true. Each SQL condition is therefore wrapped in
//! `coalesce(.., 0)`, which gives two-valued logic. Values are comparable only within their type class, so
//! each comparison first checks the class. The columns have no type affinity, because affinity would change
//! values. Timestamps are microseconds.
//!
//! Between the queries the test writes rows and deletes rows by filter, on both sides. A failure prints the
//! seed and the query.

use flotilla_client::{
    Client, CollectionSpec, Distance, FieldType, Filter, IndexKind, Key, Record, Scan, Value, VectorSpec,
};
use flotilla_model::filter::generator::{self, Vocabulary};
use flotilla_model::filter::{Bounds, CompiledFilter, Scalar};
use flotilla_tests::seed;
use futures::TryStreamExt as _;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rusqlite::types::Value as Sql;
use rusqlite::{Connection, params_from_iter};

use super::open;

const KEYS: u64 = 400;
const ROUNDS: usize = 12;
const QUERIES: usize = 60;
const DEPTH_MAX: usize = 4;
const VECTOR: &str = "default";
const COLLECTION: &str = "random";

/// The type class of a column.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Integer,
    Float,
    Text,
    Bool,
    Time,
    /// A datetime as text, in an undeclared field.
    TimeText,
    /// A list of integers, as JSON in SQL.
    List,
    /// A point, as JSON in SQL.
    Point,
    /// Integers, floats and text in an undeclared field.
    Any,
}

const COLUMNS: [(&str, Class); 10] = [
    ("i", Class::Integer),
    ("f", Class::Float),
    ("t", Class::Text),
    ("b", Class::Bool),
    ("d", Class::Time),
    ("u", Class::Any),
    ("v", Class::Text),
    ("w", Class::TimeText),
    ("l", Class::List),
    ("p", Class::Point),
];

const INTEGERS: [i64; 11] =
    [i64::MIN, i64::MIN + 1, -(1 << 53) - 1, -7, -1, 0, 1, 8, (1 << 53) + 1, i64::MAX - 1, i64::MAX];
const FLOATS: [f64; 14] = [
    -f64::MAX,
    -9_223_372_036_854_775_808.0,
    -1.5,
    -0.0,
    0.0,
    f64::MIN_POSITIVE,
    5e-324,
    0.1,
    1.0,
    8.0,
    9_007_199_254_740_992.0,
    9_223_372_036_854_775_808.0,
    1e300,
    f64::MAX,
];
const TEXTS: [&str; 14] =
    ["", " ", "a", "A", "ab", "abc", "a*b", "a?c", "a[b]c", "ä", "a\u{308}", "ß", "中文", "\u{1f600}x"];
const TIMES: [&str; 7] = [
    "0000-01-01T00:00:00Z",
    "1969-12-31T23:59:59.999999Z",
    "1970-01-01T00:00:00Z",
    "2026-02-28T23:30:00-01:00",
    "2026-03-01T00:30:00Z",
    "2026-03-01T00:30:00.000001Z",
    "9999-12-31T23:59:59Z",
];
const PATTERNS: [&str; 12] =
    ["*", "?", "a*", "*b", "a?c", "a\\*b", "a\\?c", "a[b]c", "*[*", "??", "ä*", "*\u{1f600}*"];

fn value(rng: &mut SmallRng, class: Class) -> Value {
    match class {
        Class::Integer if rng.random_bool(0.2) => Value::Int(rng.random()),
        Class::Integer => Value::Int(*INTEGERS.choose(rng).unwrap()),
        Class::Float if rng.random_bool(0.3) => Value::Int(*INTEGERS.choose(rng).unwrap()),
        Class::Float => Value::Float(*FLOATS.choose(rng).unwrap()),
        Class::Text => Value::Text((*TEXTS.choose(rng).unwrap()).to_owned()),
        Class::Bool => Value::Bool(rng.random()),
        // Numbers from 1,000 are years, which cover a period in a filter. `dates.test` contains them.
        Class::Time if rng.random_bool(0.2) => Value::Int(rng.random_range(-5_000..1_000)),
        Class::Time => Value::Text((*TIMES.choose(rng).unwrap()).to_owned()),
        Class::TimeText => Value::Text((*TIMES.choose(rng).unwrap()).to_owned()),
        Class::List => {
            Value::List((0..rng.random_range(0..4)).map(|_| Value::Int(rng.random_range(0..4))).collect())
        }
        // Random fractions keep the points off the edges of polygons.
        Class::Point => {
            Value::List(vec![rng.random_range(-180.0..180.0).into(), rng.random_range(-90.0..90.0).into()])
        }
        Class::Any => {
            let class = *[Class::Integer, Class::Float, Class::Text].choose(rng).unwrap();
            value(rng, class)
        }
    }
}

fn kind(class: Class) -> Option<FieldType> {
    match class {
        Class::Integer => Some(FieldType::Integer),
        Class::Float => Some(FieldType::Float),
        Class::Text => Some(FieldType::Keyword),
        Class::Bool => Some(FieldType::Bool),
        Class::Time | Class::TimeText => Some(FieldType::Datetime),
        Class::List => Some(FieldType::Integer),
        Class::Point => Some(FieldType::Geo),
        Class::Any => None,
    }
}

/// Returns the SQL value for a value of a column.
fn sql(value: &Value, class: Class) -> Sql {
    if let Value::List(_) = value {
        return Sql::Text(crate::json::value_to(value).to_string());
    }
    match Scalar::of(value, kind(class).as_ref()) {
        Some(Scalar::Bool(truth)) => Sql::Integer(truth.into()),
        // The test contains only integers that SQLite can store.
        Some(Scalar::Int(number)) => Sql::Integer(number.try_into().unwrap()),
        Some(Scalar::Time(micros)) => Sql::Integer(micros),
        Some(Scalar::Float(float)) => Sql::Real(float),
        Some(Scalar::Text(text)) => Sql::Text(text),
        None => Sql::Null,
    }
}

fn record(rng: &mut SmallRng) -> Record {
    let mut record = Record::new(rng.random_range(0..KEYS));
    for (name, class) in COLUMNS {
        match rng.random_range(0..10) {
            0 => {}
            1 => record = record.field(name, Value::Null),
            _ => record = record.field(name, value(rng, class)),
        }
    }
    if rng.random() { record.vector(VECTOR, vec![1.0]) } else { record }
}

fn class_of(name: &str) -> Class {
    COLUMNS.iter().find(|(column, _)| *column == name).unwrap().1
}

fn spec(partitions: u32) -> CollectionSpec {
    let declared = COLUMNS.iter().filter(|(name, _)| !["v", "w"].contains(name));
    CollectionSpec {
        name: COLLECTION.into(),
        vectors: [(VECTOR.into(), VectorSpec::new(1, Distance::Dot, IndexKind::Flat))].into(),
        fields: declared.filter_map(|(name, class)| Some(((*name).to_owned(), kind(*class)?))).collect(),
        partitions,
        ..CollectionSpec::default()
    }
}

struct ColumnArguments<'a>(&'a mut SmallRng);

impl Vocabulary for ColumnArguments<'_> {
    fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    fn path(&mut self) -> String {
        COLUMNS.choose(self.0).unwrap().0.to_owned()
    }

    fn value(&mut self, path: &str) -> Value {
        match class_of(path) {
            Class::List | Class::Point => Value::Int(self.0.random_range(0..4)),
            class => value(self.0, class),
        }
    }

    fn key(&mut self) -> Key {
        Key::Number(self.0.random_range(0..KEYS))
    }

    fn prefix(&mut self) -> String {
        (*TEXTS.choose(self.0).unwrap()).to_owned()
    }

    fn pattern(&mut self) -> String {
        (*PATTERNS.choose(self.0).unwrap()).to_owned()
    }

    fn words(&mut self) -> String {
        String::new()
    }

    fn vector(&mut self) -> String {
        VECTOR.to_owned()
    }

    fn datetime(&mut self) -> Value {
        value(self.0, Class::TimeText)
    }

    fn accepts(&self, condition: &Filter) -> bool {
        let has_sql = match condition {
            Filter::Match { .. }
            | Filter::Phrase(..)
            | Filter::Regex(..)
            | Filter::Slice(_)
            | Filter::Within { .. } => false,
            Filter::WithinBox { field, .. } | Filter::WithinPolygon(field, _) => {
                class_of(field) == Class::Point
            }
            Filter::DatetimeRange(name, _) => matches!(class_of(name), Class::Time | Class::TimeText),
            // The SQL table contains these texts as numbers.
            Filter::Equal(name, _)
            | Filter::In(name, _)
            | Filter::Except(name, _)
            | Filter::Range(name, _)
            | Filter::Prefix(name, _)
            | Filter::Glob(name, _)
            | Filter::GlobIgnoringCase(name, _) => class_of(name) != Class::TimeText,
            _ => true,
        };
        has_sql && CompiledFilter::new(condition, &spec(1)).is_ok()
    }
}

/// A condition in SQL and the values of its parameters.
struct Condition {
    text: String,
    values: Vec<Sql>,
    /// The column that contains one element of its list, in a subquery.
    list: Option<String>,
}

impl Condition {
    fn of(filter: &Filter) -> Condition {
        let mut condition = Condition { text: String::new(), values: Vec::new(), list: None };
        condition.add(filter);
        condition
    }

    fn add(&mut self, filter: &Filter) {
        match filter {
            Filter::All(parts) => self.join(parts, " and ", "1"),
            Filter::Any(parts) => self.join(parts, " or ", "0"),
            Filter::Not(part) => {
                self.text.push_str("(not ");
                self.add(part);
                self.text.push(')');
            }
            Filter::Keys(keys) => {
                let number = |key: &Key| match key {
                    Key::Number(number) => Sql::Integer(*number as i64),
                    Key::Text(text) => panic!("unexpected text key {text}"),
                };
                self.values.extend(keys.iter().map(number));
                self.text.push_str(&format!("key in ({})", vec!["?"; keys.len()].join(", ")));
            }
            Filter::AtLeast(count, parts) => {
                self.text.push('(');
                self.join(parts, " + ", "0");
                self.text.push_str(&format!(" >= {count})"));
            }
            Filter::Regex(..) | Filter::Words(..) => panic!("SQLite has no such condition"),
            Filter::Slice(_) => panic!("SQLite cannot hash keys"),
            Filter::ValueAt(..) => panic!("the generator creates no JSON paths"),
            Filter::HasVector(_) => self.text.push_str("has_vector"),
            Filter::HasNull(name) if self.list.is_none() => {
                self.text.push_str(&format!("instr(nulls, '{name}') > 0"))
            }
            Filter::HasNull(_) => self.text.push('0'),
            Filter::ValueCount { field, min, max } => {
                let count = if self.is_list(field) {
                    format!("coalesce(json_array_length({field}), 0)")
                } else {
                    format!("({field} is not null)")
                };
                self.text.push_str(&format!("{count} between {min} and {}", max.unwrap_or(99)));
            }
            Filter::Element { field, index, filter } => self.add_element(field, *index, filter),
            Filter::WithinBox { field, top, left, bottom, right } => {
                let (lon, lat) = coordinates(field);
                let word = if left <= right { "and" } else { "or" };
                self.text.push_str(&format!("coalesce({lat} between {bottom} and {top} and ({lon} >= {left} {word} {lon} <= {right}), 0)"));
            }
            Filter::WithinPolygon(field, rings) => {
                let tests = rings
                    .iter()
                    .enumerate()
                    .map(|(n, ring)| format!("{} % 2 = {}", crossings(field, ring), u8::from(n == 0)));
                self.text.push_str(&format!(
                    "coalesce({field} is not null and {}, 0)",
                    tests.collect::<Vec<_>>().join(" and ")
                ));
            }
            // All further conditions hold for a list if they hold for one of its values.
            Filter::Exists(name)
            | Filter::Equal(name, _)
            | Filter::In(name, _)
            | Filter::Except(name, _)
            | Filter::Range(name, _)
                if self.is_list(name) =>
            {
                self.add_element(name, None, filter);
            }
            Filter::Except(name, values) => {
                let is_other = Filter::Not(Box::new(Filter::In(name.clone(), values.clone())));
                self.join(&[Filter::Exists(name.clone()), is_other], " and ", "1");
            }
            Filter::Exists(name) => self.text.push_str(&format!("{name} is not null")),
            Filter::Equal(name, value) => self.compare(name, &[("=", value)]),
            Filter::In(name, values) => {
                let parts: Vec<Filter> =
                    values.iter().map(|value| Filter::Equal(name.clone(), value.clone())).collect();
                self.join(&parts, " or ", "0");
            }
            Filter::Range(name, bounds) | Filter::DatetimeRange(name, bounds) => {
                let sign = |word| match word {
                    "gt" => ">",
                    "gte" => ">=",
                    "lt" => "<",
                    _ => "<=",
                };
                let tests: Vec<(&str, &Value)> =
                    bounds.set().map(|(word, value)| (sign(word), value)).collect();
                self.compare(name, &tests);
            }
            // SQLite converts empty byte strings to null.
            Filter::Prefix(name, prefix) if prefix.is_empty() => {
                self.text.push_str(&format!("typeof({name}) = 'text'"));
            }
            Filter::Prefix(name, prefix) => {
                // Compares bytes, like text comparisons.
                self.text.push_str(&format!(
                    "coalesce(typeof({name}) = 'text' and substr(cast({name} as blob), 1, {}) = cast(? as blob), 0)",
                    prefix.len()
                ));
                self.values.push(Sql::Text(prefix.clone()));
            }
            Filter::Glob(name, pattern) => {
                self.text.push_str(&format!("coalesce(typeof({name}) = 'text' and {name} glob ?, 0)"));
                self.values.push(Sql::Text(glob(pattern)));
            }
            // SQLite converts only ASCII letters. The other letters of the texts and patterns are in lower
            // case.
            Filter::GlobIgnoringCase(name, pattern) => {
                self.text.push_str(&format!("coalesce(typeof({name}) = 'text' and lower({name}) glob ?, 0)"));
                self.values.push(Sql::Text(glob(&pattern.to_ascii_lowercase())));
            }
            _ => panic!("unexpected filter: {filter:?}"),
        }
    }

    fn is_list(&self, name: &str) -> bool {
        matches!(class_of(name), Class::List | Class::Point) && self.list.is_none()
    }

    fn add_element(&mut self, name: &str, index: Option<u32>, filter: &Filter) {
        if !self.is_list(name) {
            return self.text.push('0');
        }
        let position = index.map_or("1".to_owned(), |index| format!("e.key = {index}"));
        self.text.push_str(&format!("exists (select 1 from (select e.value as {name} from json_each(r.{name}) e where {position}) where "));
        self.list = Some(name.to_owned());
        self.add(filter);
        self.list = None;
        self.text.push(')');
    }

    fn join(&mut self, parts: &[Filter], word: &str, empty: &str) {
        if parts.is_empty() {
            return self.text.push_str(empty);
        }
        self.text.push('(');
        for (i, part) in parts.iter().enumerate() {
            self.text.push_str(if i > 0 { word } else { "" });
            // `+` binds more tightly than the operators of conditions.
            self.text.push_str(if word == " + " { "(" } else { "" });
            self.add(part);
            self.text.push_str(if word == " + " { ")" } else { "" });
        }
        self.text.push(')');
    }

    fn compare(&mut self, name: &str, tests: &[(&str, &Value)]) {
        let class = class_of(name);
        let parts = tests.iter().map(|(sign, value)| {
            let value = sql(value, class);
            let classes = if matches!(value, Sql::Text(_)) { "'text'" } else { "'integer', 'real'" };
            self.values.push(value);
            format!("typeof({name}) in ({classes}) and {name} {sign} ?")
        });
        let parts: Vec<String> = parts.collect();
        self.text.push_str(&format!("coalesce({}, 0)", parts.join(" and ")));
    }
}

/// Returns the longitude and the latitude of a point.
fn coordinates(name: &str) -> (String, String) {
    (format!("({name} ->> 0)"), format!("({name} ->> 1)"))
}

/// Returns the number of edges of a ring that lie east of a point.
fn crossings(name: &str, ring: &[[f64; 2]]) -> String {
    let (lon, lat) = coordinates(name);
    let edges = ring.iter().zip(ring.iter().cycle().skip(1)).filter(|(from, to)| from[0] != to[0]);
    let crossed = edges.map(|([lat_a, lon_a], [lat_b, lon_b])| {
        let slope = (lon_b - lon_a) / (lat_b - lat_a);
        format!(" + ((({lat_a} > {lat}) != ({lat_b} > {lat})) and {lon} < {lon_a} + ({slope}) * ({lat} - ({lat_a})))")
    });
    format!("(0{})", crossed.collect::<String>())
}

/// Converts a glob pattern to the syntax of SQLite, which escapes characters with brackets.
fn glob(pattern: &str) -> String {
    let mut text = String::new();
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => text.extend(["[", &chars.next().unwrap().to_string(), "]"]),
            '[' => text.push_str("[[]"),
            c => text.push(c),
        }
    }
    text
}

/// A Flotilla database and a SQLite database with the same records.
struct Databases {
    client: Client,
    sqlite: Connection,
}

impl Databases {
    async fn new(client: Client, partitions: u32) -> Databases {
        client.create_collection(&spec(partitions)).await.unwrap();
        let sqlite = Connection::open_in_memory().unwrap();
        let names: Vec<&str> = COLUMNS.iter().map(|(name, _)| *name).collect();
        sqlite
            .execute(
                &format!("create table r (key integer primary key, has_vector, nulls, {})", names.join(", ")),
                [],
            )
            .unwrap();
        Databases { client, sqlite }
    }

    async fn upsert(&self, records: Vec<Record>) {
        for record in &records {
            let Key::Number(key) = record.key else { panic!("expected a number key") };
            let to_sql = |(name, class): &(&str, Class)| {
                record.payload.get(*name).map_or(Sql::Null, |value| sql(value, *class))
            };
            let nulls = record
                .payload
                .iter()
                .filter(|(_, value)| **value == Value::Null)
                .map(|(name, _)| name.as_str());
            let has_vector = Sql::Integer(record.vectors.len() as i64);
            let values = [Sql::Integer(key as i64), has_vector, Sql::Text(nulls.collect())]
                .into_iter()
                .chain(COLUMNS.iter().map(to_sql));
            let placeholders = vec!["?"; COLUMNS.len() + 3].join(", ");
            self.sqlite
                .execute(
                    &format!("insert or replace into r values ({placeholders})"),
                    params_from_iter(values),
                )
                .unwrap();
        }
        self.client.upsert(COLLECTION, records).await.unwrap();
    }

    async fn delete(&self, filter: &Filter) -> (u64, u64) {
        let Condition { text, values, .. } = Condition::of(filter);
        let in_sqlite =
            self.sqlite.execute(&format!("delete from r where {text}"), params_from_iter(values)).unwrap();
        let in_flotilla = self.client.delete_filter(COLLECTION, filter).await.unwrap().deleted;
        (in_flotilla, in_sqlite as u64)
    }

    /// Returns the keys that match a filter in Flotilla and in SQLite, and the count of Flotilla.
    async fn query(&self, filter: &Filter) -> (Vec<u64>, Vec<u64>, u64) {
        let Condition { text, values, .. } = Condition::of(filter);
        let mut statement =
            self.sqlite.prepare(&format!("select key from r where {text} order by key")).unwrap();
        let rows = statement.query_map(params_from_iter(values), |row| row.get::<_, i64>(0)).unwrap();
        let in_sqlite = rows.map(|key| key.unwrap() as u64).collect();
        let scan = Scan::new().filter(filter.clone());
        let records: Vec<Record> =
            self.client.scan_all(COLLECTION, scan).await.unwrap().try_collect().await.unwrap();
        let number = |record: &Record| if let Key::Number(key) = record.key { key } else { u64::MAX };
        let counted = self.client.count(COLLECTION, Some(filter)).await.unwrap().count;
        (records.iter().map(number).collect(), in_sqlite, counted)
    }
}

async fn compare(seed: u64, partitions: u32, seal_rows: usize) {
    let replay = format!("replay: {}={seed} cargo test --workspace --lib golden::sqlite", seed::VARIABLE);
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path(), seal_rows).await;
    let databases = Databases::new(database.client(), partitions).await;
    let mut rng = seed::generator(seed ^ u64::from(partitions));
    let mut matches = 0;
    for round in 0..ROUNDS {
        databases.upsert((0..rng.random_range(1..60)).map(|_| record(&mut rng)).collect()).await;
        for n in 0..QUERIES {
            let filter = generator::filter(&mut ColumnArguments(&mut rng), DEPTH_MAX);
            let (in_flotilla, in_sqlite, counted) = databases.query(&filter).await;
            let context = format!("round {round}, query {n}: {filter:?}\n{replay}");
            assert_eq!(in_flotilla, in_sqlite, "{context}\nas SQL: {}", Condition::of(&filter).text);
            assert_eq!(counted, in_flotilla.len() as u64, "{context}");
            matches += in_flotilla.len();
        }
        // Deletes only a few keys, so that most rows remain.
        let few = Filter::Keys((0..40).map(|_| Key::Number(rng.random_range(0..KEYS))).collect());
        let deleted = Filter::All(vec![few, generator::filter(&mut ColumnArguments(&mut rng), DEPTH_MAX)]);
        let (in_flotilla, in_sqlite) = databases.delete(&deleted).await;
        assert_eq!(in_flotilla, in_sqlite, "round {round}: delete {deleted:?}\n{replay}");
    }
    assert!(matches > ROUNDS * QUERIES, "the filters matched too few rows: {matches}");
    drop(databases);
    database.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_filters_match_sqlite_with_growing_segments() {
    compare(seed::from_environment(), 1, 1 << 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_filters_match_sqlite_with_sealed_segments() {
    compare(seed::from_environment(), 4, 16).await;
}

#[test]
fn filter_is_converted_to_sql() {
    let bounds = Bounds { gt: Some(1.into()), ..Bounds::default() };
    let parts = vec![Filter::Exists("t".into()), Filter::Range("i".into(), bounds), Filter::Any(Vec::new())];
    let filter = Filter::Not(Box::new(Filter::All(parts)));
    let expected = "(not (t is not null and coalesce(typeof(i) in ('integer', 'real') and i > ?, 0) and 0))";
    assert_eq!(Condition::of(&filter).text, expected);
    assert_eq!(glob("a\\*[x]?"), "a[*][[]x]?");
}
