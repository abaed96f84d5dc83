//! Derives from PostgreSQL's own parse trees which rows of which tables each row of a view depends on.
//!
//! The **root** is the table with the key. Each other table gets one **link**: equalities that restrict it by
//! a table nearer to the root. So the links form a tree, and the rows of the view that a changed row can
//! affect are among those that its path to the root reaches.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context as _, anyhow, bail, ensure};
use itertools::Itertools as _;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::joins::{Equality, Joins, Origin};
use super::tree::Node;
use crate::connection::Connection;
use crate::dependency::{Dependency, KeyLookup};

/// The OIDs of types whose equal values have equal texts: integers, `text` and `varchar`, and `uuid`.
const KEY_TYPES: [&[u32]; 3] = [&[20, 21, 23], &[25, 1043], &[2950]];
const DEFAULT_COLLATION: u32 = 100;
/// PostgreSQL scans a smaller table within about a millisecond.
const SMALL_TABLE_BYTES: u64 = 1 << 20;

/// A table or a view in the query.
#[derive(Debug, Deserialize)]
pub(super) struct UsedRelation {
    oid: u32,
    pub name: String,
    has_hidden_rows: bool,
    bytes: u64,
    /// Includes the dropped ones, so that the positions match the numbers.
    columns: Vec<UsedColumn>,
    /// The primary key is the first.
    indexes: Vec<Index>,
}

#[derive(Debug, Deserialize)]
struct UsedColumn {
    name: String,
    is_required: bool,
    is_readable: Option<bool>,
    collation: u32,
}

#[derive(Debug, Deserialize)]
struct Index {
    is_unique: bool,
    is_key: bool,
    columns: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Function {
    oid: u32,
    name: String,
    is_own: bool,
    is_pure: bool,
}

/// The names of the catalog's objects in the equalities, by OID.
#[derive(Debug, Deserialize)]
struct CatalogNames {
    /// Only the operators of equality.
    operators: HashMap<u32, String>,
    types: HashMap<u32, String>,
    collations: HashMap<u32, String>,
}

/// An index that the reads of a sync need.
#[derive(Debug, PartialEq)]
pub(crate) struct MissingIndex {
    pub sql: String,
    pub is_small_table: bool,
}

/// See the module.
pub(super) struct Lineage {
    joins: Joins,
    relations: BTreeMap<u32, UsedRelation>,
    functions: Vec<Function>,
    names: CatalogNames,
}

/// The links of all tables but the root, by the index of the restricted table.
type Links<'a> = BTreeMap<usize, Vec<&'a Equality>>;

/// The result for one key.
pub(super) struct Derivation {
    /// The first one is the root.
    pub dependencies: Vec<Dependency>,
    pub missing_indexes: Vec<MissingIndex>,
    /// Whether a link passes a subquery with groups.
    pub has_grouped_link: bool,
}

/// The error for a query that a sync can only read at intervals.
pub(super) fn not_followable(reason: &str) -> anyhow::Error {
    anyhow!(
        "its rows depend on {reason}. PostgreSQL's stream cannot name those that change, so rewrite that part, \
         or pass --every DURATION to compare all rows at intervals"
    )
}

impl Lineage {
    /// `select` must return no row.
    pub async fn read(connection: &mut Connection, select: &str) -> anyhow::Result<Lineage> {
        // Unlike the text, the tree contains the functions behind operators, casts and overloaded names.
        let query =
            Node::parse(&connection.parse_tree(&format!("set transaction read only; {select}")).await?)?;
        let mut views = HashMap::new();
        let mut waiting = views_in(&query)?;
        while let Some(oid) = waiting.pop() {
            if views.contains_key(&oid) {
                continue;
            }
            let sql =
                format!("select ev_action from pg_rewrite where ev_class = {oid} and rulename = '_RETURN'");
            let text = connection.query_text(&sql).await?.context("a view was dropped")?;
            let view = Node::parse(text.trim_start_matches('('))?;
            waiting.extend(views_in(&view)?);
            views.insert(oid, view);
        }
        let sql = "select string_agg(aggfnoid::oid::text, ',') from pg_aggregate where aggsortop <> 0 and aggfnoid::oid < 16384";
        let extremes = connection
            .query_text(sql)
            .await?
            .unwrap_or_default()
            .split(',')
            .flat_map(str::parse)
            .collect_vec();
        let mut joins = Joins::of(&query, &views, &extremes)?;

        let oids = oid_array(joins.tables.iter().map(|table| table.oid).chain(views.into_keys()));
        let relations: Vec<UsedRelation> =
            connection.query_as(&include_str!("relations.sql").replace("$1", &oids)).await?;
        let relations: BTreeMap<_, _> =
            relations.into_iter().map(|relation| (relation.oid, relation)).collect();
        for table in &joins.tables {
            let columns = relations.get(&table.oid).context("a table was dropped")?.columns.len();
            ensure!(table.columns.iter().all(|number| *number <= columns), "a table was replaced");
        }
        let oids = oid_array(joins.functions.iter().copied());
        let functions = connection.query_as(&include_str!("functions.sql").replace("$1", &oids)).await?;
        let ids = joins.equalities.iter().flat_map(|equality| {
            [equality.operator, equality.collation, equality.target.value_type, equality.source.value_type]
        });
        let sql = include_str!("names.sql").replace("$1", &oid_array(ids));
        let names: CatalogNames = connection.query_as(&sql).await?.pop().context("the names are missing")?;
        joins.equalities.retain(|equality| names.operators.contains_key(&equality.operator));
        Ok(Lineage { joins, relations, functions, names })
    }

    /// Iterates over the names of all tables and views.
    pub fn relation_names(&self) -> impl Iterator<Item = &str> {
        self.relations.values().map(|relation| relation.name.as_str())
    }

    /// Iterates over the functions that a user can replace.
    pub fn own_functions(&self) -> impl Iterator<Item = u32> {
        self.functions.iter().filter(|function| function.is_own).map(|function| function.oid)
    }

    /// Returns the table and the column that an output contains.
    pub fn origin_of(&self, output: usize) -> Option<(&str, &str)> {
        let origin = self.output(output)?;
        Some((&self.relation(origin.table).name, &self.column(origin).name))
    }

    fn output(&self, output: usize) -> Option<Origin> {
        *self.joins.outputs.get(output)?
    }

    fn relation(&self, table: usize) -> &UsedRelation {
        &self.relations[&self.joins.tables[table].oid]
    }

    fn column(&self, origin: Origin) -> &UsedColumn {
        &self.relation(origin.table).columns[origin.column - 1]
    }

    /// Returns the outputs with the key of the root, if that is evident.
    pub fn find_key(&self) -> Option<Vec<usize>> {
        let outputs = (0..self.joins.outputs.len()).filter_map(|output| Some((output, self.output(output)?)));
        let candidates = (0..self.joins.tables.len()).filter_map(|table| {
            let find_output = |name: &String| {
                let mut of_table = outputs.clone().filter(|(_, origin)| origin.table == table);
                Some(of_table.find(|(_, origin)| self.column(*origin).name == *name)?.0)
            };
            let mut keys = self.relation(table).indexes.iter().filter(|index| index.is_key);
            Some((
                table,
                keys.find_map(|key| key.columns.iter().map(find_output).collect::<Option<Vec<_>>>())?,
            ))
        });
        let candidates = candidates.collect_vec();
        // A product has one brand, but a brand has many products.
        let determines_others = |root: usize| {
            let links = self.links(root);
            candidates.iter().all(|(table, _)| {
                let path = path_to_root(&links, *table);
                (*table == root || !path.is_empty()) && path.iter().all(|link| self.is_to_one(link))
            })
        };
        candidates.iter().find(|(root, _)| determines_others(*root)).map(|(_, key)| key.clone())
    }

    fn is_to_one(&self, link: &[&Equality]) -> bool {
        let names = link.iter().map(|equality| &self.column(equality.target).name).collect_vec();
        let mut indexes = self.relation(link[0].target.table).indexes.iter();
        indexes.any(|index| index.is_unique && index.columns.iter().all(|name| names.contains(&name)))
    }

    /// Adds one link at a time, so each one is a reduction by tables that are reduced already.
    fn links(&self, root: usize) -> Links<'_> {
        let mut links = Links::new();
        // The outermost condition that restricts each linked table. The key restricts the root.
        let mut depths = HashMap::from([(root, 0)]);
        loop {
            let usable = self.joins.equalities.iter().filter(|Equality { target, source, reach, .. }| {
                let is_inner = reach.other_side.clone().is_none_or(|mut tables| {
                    tables.any(|table| depths.get(&table).is_some_and(|depth| *depth < reach.depth))
                });
                let has_values =
                    !reach.requires_values || self.is_required(*target) && self.is_required(*source);
                depths.contains_key(&source.table)
                    && !depths.contains_key(&target.table)
                    && is_inner
                    && has_values
            });
            let mut choices: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for equality in usable {
                choices.entry((equality.target.table, equality.source.table)).or_default().push(equality);
            }
            // A link by a column such as a tenant alone would reach most rows.
            let has_id = |link: &[&Equality]| {
                link.iter().any(|equality| self.is_id(equality.target) || self.is_id(equality.source))
            };
            let Some(link) = choices.into_values().min_by_key(|link| !has_id(link)) else { return links };
            let table = link[0].target.table;
            depths.insert(table, link.iter().map(|equality| equality.reach.depth).min().unwrap_or(0));
            links.insert(table, link);
        }
    }

    fn is_required(&self, origin: Origin) -> bool {
        self.column(origin).is_required
            && !self.joins.tables[origin.table].is_nullable
            && origin.barrier.is_none()
    }

    /// Whether the column is the last one of a unique index.
    fn is_id(&self, origin: Origin) -> bool {
        let mut indexes = self.relation(origin.table).indexes.iter();
        indexes.any(|index| index.is_unique && index.columns.last() == Some(&self.column(origin).name))
    }

    /// Fails if a row can change without a write to one of the tables.
    pub fn check_inputs(&self) -> anyhow::Result<()> {
        if let Some(input) = &self.joins.outside_input {
            return Err(not_followable(input));
        }
        match self.functions.iter().find(|function| !function.is_pure) {
            Some(Function { name, is_own: true, .. }) => Err(not_followable(&format!(
                "the function {name}, which is not IMMUTABLE or can read tables or the time"
            ))),
            Some(Function { name, .. }) => Err(not_followable(&format!("the function {name}"))),
            None => Ok(()),
        }
    }

    /// `key` contains outputs, and is not empty. `role` is quoted for SQL.
    pub fn derive(&self, key: &[usize], role: &str) -> anyhow::Result<Derivation> {
        let key: Option<Vec<Origin>> = key.iter().map(|output| self.output(*output)).collect();
        let key = key.filter(|key| key.iter().map(|origin| origin.table).all_equal());
        let key = key.context("key: must be plain columns of one table, without a cast or an expression, unless you pass --every")?;
        if let Some(barrier) = key.iter().find_map(|origin| origin.barrier) {
            return Err(not_followable(&format!("other rows through {barrier}")));
        }
        let root = key[0].table;
        let links = self.links(root);
        let mut dependencies = vec![self.dependency(&key, None)];
        // The columns by which the reads find rows.
        let mut searched = vec![key.clone()];
        for table in (0..self.joins.tables.len()).filter(|table| *table != root) {
            let path = path_to_root(&links, table);
            let first = path.first().ok_or_else(|| self.missing_link(table))?;
            searched.push(targets(first));
            // The last link can contain the key itself.
            let (path, selected) = match self.key_before_link(path[path.len() - 1], &key) {
                Some(selected) => (&path[..path.len() - 1], selected),
                None => (&path[..], key.clone()),
            };
            if path.is_empty() {
                dependencies.push(self.dependency(&selected, None));
                continue;
            }
            searched.push(first.iter().map(|equality| equality.source).collect());
            let read = path
                .iter()
                .flat_map(|link| link.iter())
                .flat_map(|equality| [equality.source, equality.target]);
            self.check_rights(read.filter(|origin| origin.table != table).chain(selected.clone()), role)?;
            dependencies.push(self.dependency(&targets(first), Some(self.lookup(path, &selected))));
        }
        self.check_rights(key.iter().copied(), role)?;
        Ok(Derivation {
            dependencies,
            missing_indexes: searched.iter().filter_map(|columns| self.missing_index(columns)).collect(),
            has_grouped_link: links.values().flatten().any(|equality| equality.target.is_grouped),
        })
    }

    fn missing_link(&self, table: usize) -> anyhow::Error {
        let mut equalities = self.joins.equalities.iter();
        let cause =
            if equalities.any(|equality| equality.target.table == table && equality.reach.requires_values) {
                "a NULL in this `IN` concerns them all (write EXISTS or NOT EXISTS)"
            } else {
                "no join selects them by two equal columns, without a cast, an expression, an array or OR"
            };
        not_followable(&format!("all rows of {}, because {cause}", self.relation(table).name))
    }

    /// Returns the columns of the restricted table that have the text of the key, in its order.
    fn key_before_link(&self, link: &[&Equality], key: &[Origin]) -> Option<Vec<Origin>> {
        let columns = key.iter().map(|part| {
            let equality = link.iter().find(|equality| equality.source.column == part.column)?;
            let Equality { source, target, collation, .. } = equality;
            let types = [source.column_type, source.value_type, target.column_type, target.value_type];
            let has_equal_texts = KEY_TYPES.iter().any(|class| types.iter().all(|id| class.contains(id)));
            let is_bytewise =
                [*collation, self.column(*part).collation].iter().all(|id| *id <= DEFAULT_COLLATION);
            (has_equal_texts && is_bytewise).then_some(*target)
        });
        columns.collect()
    }

    fn dependency(&self, columns: &[Origin], lookup: Option<KeyLookup>) -> Dependency {
        let table = columns[0].table;
        let relation = self.relation(table);
        let used = self.joins.tables[table].columns.iter();
        Dependency {
            oid: relation.oid,
            name: relation.name.clone(),
            columns: columns.iter().map(|origin| self.column(*origin).name.clone()).collect(),
            used_columns: used
                .map(|number| Some(relation.columns[number.checked_sub(1)?].name.clone()))
                .collect(),
            lookup,
        }
    }

    fn lookup(&self, path: &[&[&Equality]], selected: &[Origin]) -> KeyLookup {
        let source_sql = |equality: &Equality| {
            let collation = self.names.collations.get(&equality.collation);
            let collation = collation.map(|name| format!(" collate {name}")).unwrap_or_default();
            format!("{}::{}{collation}", self.column_sql(equality.source), self.type_name(equality.source))
        };
        let tables = path.iter().map(|link| link[0].source.table);
        let tables = tables.map(|table| format!("{} t{table}", self.relation(table).name)).join(", ");
        let conditions = path[1..].iter().flat_map(|link| link.iter()).map(|equality| {
            let target = equality.target;
            format!("{} = {}::{} and ", source_sql(equality), self.column_sql(target), self.type_name(target))
        });
        let key = selected.iter().map(|origin| self.column_sql(*origin)).join(", ");
        let compared = path[0].iter().map(|equality| source_sql(equality)).join(", ");
        KeyLookup {
            sql: format!(
                "{key} from {tables} where ({key}) is not null and {}({compared})",
                conditions.collect::<String>()
            ),
            types: path[0].iter().map(|equality| self.type_name(equality.target).to_owned()).collect(),
            depth: path.len(),
        }
    }

    fn column_sql(&self, origin: Origin) -> String {
        format!("t{}.{}", origin.table, escape_identifier(&self.column(origin).name))
    }

    fn type_name(&self, origin: Origin) -> &str {
        self.names.types.get(&origin.value_type).map_or("unknown", String::as_str)
    }

    /// A view reads with the rights of its owner, unlike the lookups.
    fn check_rights(&self, columns: impl Iterator<Item = Origin>, role: &str) -> anyhow::Result<()> {
        for origin in columns {
            let UsedRelation { name, has_hidden_rows, .. } = self.relation(origin.table);
            if *has_hidden_rows {
                bail!("row-level security can hide rows of {name}. Run:\n  ALTER ROLE {role} BYPASSRLS;");
            }
            let column = self.column(origin);
            ensure!(
                column.is_readable == Some(true),
                "{role} may not read a key or join column of {name}. Run:\n  GRANT SELECT ({}) ON {name} TO {role};",
                escape_identifier(&column.name)
            );
        }
        Ok(())
    }

    fn missing_index(&self, columns: &[Origin]) -> Option<MissingIndex> {
        let relation = self.relation(columns[0].table);
        let names = columns.iter().map(|origin| &self.column(*origin).name).unique().collect_vec();
        let exists = relation
            .indexes
            .iter()
            .any(|index| index.columns.first().is_some_and(|name| names.contains(&name)));
        let list = names.iter().map(|name| escape_identifier(name)).join(", ");
        (!exists).then(|| MissingIndex {
            sql: format!("CREATE INDEX ON {} ({list});", relation.name),
            is_small_table: relation.bytes < SMALL_TABLE_BYTES,
        })
    }
}

/// Is empty for the root, and for a table without a link.
fn path_to_root<'a>(links: &'a Links<'a>, table: usize) -> Vec<&'a [&'a Equality]> {
    std::iter::successors(links.get(&table), |link| links.get(&link[0].source.table))
        .map(Vec::as_slice)
        .collect()
}

fn targets(link: &[&Equality]) -> Vec<Origin> {
    link.iter().map(|equality| equality.target).collect()
}

fn views_in(query: &Node) -> anyhow::Result<Vec<u32>> {
    let entries = query.find_all("RANGETBLENTRY").into_iter();
    entries.filter(|entry| entry.word("relkind") == "v").map(|entry| entry.number("relid")).collect()
}

pub(super) fn oid_array(oids: impl Iterator<Item = u32>) -> String {
    format!("'{{{}}}'::oid[]", oids.collect::<BTreeSet<_>>().iter().join(","))
}
