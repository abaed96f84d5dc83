//! Finds the tables of a parsed query, and the equalities between their columns.
//!
//! An equality `target = source` is recorded only if it **restricts** the table of its target: the result of
//! the query remains if that table loses all rows that match no row of the source. That is a semi-join
//! reduction (Bernstein and Chiu, "Using semi-joins to solve relational queries", 1981). An unknown part
//! of SQL yields no equality, so its tables count as read completely.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use anyhow::{Context as _, ensure};

use super::tree::Node;

/// PostgreSQL converts these texts to the present time.
pub(super) const RELATIVE_TIMES: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];
/// The OIDs of `date`, `time`, `timestamp`, `timestamptz` and `timetz`.
const TIME_TYPES: [&str; 5] = ["1082", "1083", "1114", "1184", "1266"];
/// Each reference to a view or to a `WITH` query counts again.
const QUERIES_MAX: usize = 500;
const NESTED_QUERIES_MAX: usize = 40;

// The values of `RTEKind`, `JoinType`, `SubLinkType` and `ParamKind` in PostgreSQL.
const RELATION_ENTRY: &str = "0";
const SUBQUERY_ENTRY: &str = "1";
const JOIN_ENTRY: &str = "2";
const WITH_ENTRY: &str = "6";
const LEFT_JOIN: &str = "1";
const FULL_JOIN: &str = "2";
const RIGHT_JOIN: &str = "3";
const EXISTS_SUBQUERY: &str = "0";
const IN_SUBQUERY: &str = "2";
const SCALAR_SUBQUERY: &str = "4";
const SUBQUERY_PARAMETER: &str = "2";

/// The result of the module.
#[derive(Debug, Default)]
pub(super) struct Joins {
    /// In the order of the query, so the tables of each part of it form a range.
    pub tables: Vec<Occurrence>,
    pub equalities: Vec<Equality>,
    /// One for each column of the result; `None` if it is computed.
    pub outputs: Vec<Option<Origin>>,
    pub functions: BTreeSet<u32>,
    /// Describes a part that can change without a write to the tables.
    pub outside_input: Option<String>,
}

/// One reference to a table.
#[derive(Debug, Default)]
pub(super) struct Occurrence {
    pub oid: u32,
    /// The numbers of the columns that the query reads. 0 is the whole row.
    pub columns: BTreeSet<usize>,
    /// Whether an outer join can replace its values by NULL.
    pub is_nullable: bool,
}

/// The column of a table that contains a value, unless it is NULL.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    /// An index of [`Joins::tables`].
    pub table: usize,
    pub column: usize,
    pub column_type: u32,
    /// The type of the value, which has the same bytes.
    pub value_type: u32,
    /// Why the rows with one value also depend on the rows with other values.
    pub barrier: Option<&'static str>,
    /// Whether the value has passed a subquery that PostgreSQL cannot merge into its outer query.
    pub is_grouped: bool,
}

#[derive(Debug)]
pub(super) struct Equality {
    pub target: Origin,
    pub source: Origin,
    /// Not checked yet: it can be any operator.
    pub operator: u32,
    pub collation: u32,
    pub reach: Reach,
}

/// Tables that a condition can restrict.
#[derive(Clone, Debug, Default)]
pub(super) struct Reach {
    tables: Range<usize>,
    /// The nesting of the join that has the condition.
    pub depth: usize,
    /// For the side of an outer join that keeps all of its rows: the other side. If a condition further out
    /// restricts one of these tables, it removes the rows without a match, so the join acts as an inner one.
    pub other_side: Option<Range<usize>>,
    /// Whether NULL differs from false, as in `NOT IN`. Then a NULL on either side concerns all rows.
    pub requires_values: bool,
}

/// The tables and the subqueries of one level of the query, by their numbers in its range table.
struct Scope<'a> {
    query: &'a Node,
    entries: HashMap<usize, ScopeEntry>,
}

enum ScopeEntry {
    Table(usize),
    Subquery(Vec<Option<Origin>>),
}

struct Walker<'a> {
    views: &'a HashMap<u32, Node>,
    extremes: &'a [u32],
    joins: Joins,
    scopes: Vec<Scope<'a>>,
    /// The outputs of the subquery in the comparison that is being visited.
    parameters: Vec<Option<Origin>>,
    depth: usize,
    queries: usize,
}

impl Joins {
    /// `views` contains the queries of all views within `query`. `extremes` are the aggregates that return
    /// one of their values, such as `max`.
    pub fn of(query: &Node, views: &HashMap<u32, Node>, extremes: &[u32]) -> anyhow::Result<Joins> {
        let mut walker = Walker {
            views,
            extremes,
            joins: Joins::default(),
            scopes: Vec::new(),
            parameters: Vec::new(),
            depth: 0,
            queries: 0,
        };
        let outputs = walker.query(query, &[])?;
        Ok(Joins { outputs, ..walker.joins })
    }
}

impl<'a> Walker<'a> {
    /// Returns the origins of the outputs. The rows of the `outer` tables require a row of this query.
    fn query(&mut self, query: &'a Node, outer: &[Reach]) -> anyhow::Result<Vec<Option<Origin>>> {
        self.queries += 1;
        ensure!(
            self.queries <= QUERIES_MAX && self.scopes.len() < NESTED_QUERIES_MAX,
            "the query has more than {QUERIES_MAX} subqueries, or more than {NESTED_QUERIES_MAX} levels of them"
        );
        let first_table = self.joins.tables.len();
        self.scopes.push(Scope { query, entries: HashMap::new() });
        // An aggregate returns a row even if no row matches.
        let is_aggregated = ["hasAggs", "havingQual", "groupingSets"].iter().any(|part| query.has(part));
        self.join(query.get("jointree"), if is_aggregated { &[] } else { outer })?;
        for branch in query.get("setOperations").find_all("RANGETBLREF") {
            self.join(branch, &[])?;
        }
        for entry in query.list("rtable") {
            self.visit(entry.get("groupexprs"), false)?;
        }
        for part in ["havingQual", "windowClause", "limitOffset", "limitCount"] {
            self.visit(query.get(part), false)?;
        }
        let mut outputs = Vec::new();
        for target in query.list("targetList") {
            let mut origin = self.visit(target.get("expr"), false)?.filter(|_| !query.has("setOperations"));
            if let Some(origin) = &mut origin {
                let of_outer_query = (origin.table < first_table).then_some("a lateral reference");
                origin.barrier = origin.barrier.or(of_outer_query).or(barrier(query, target));
                origin.is_grouped |=
                    ["groupClause", "distinctClause", "windowClause"].iter().any(|part| query.has(part));
            }
            outputs.push(origin);
        }
        self.scopes.pop();
        Ok(outputs)
    }

    /// Visits a part of `FROM` with its conditions.
    fn join(&mut self, node: &'a Node, outer: &[Reach]) -> anyhow::Result<()> {
        if node.kind() == "RANGETBLREF" {
            return self.add_entry(node.number("rtindex")?);
        }
        self.depth += 1;
        let depth = self.depth;
        let keeps_left = matches!(node.word("jointype"), LEFT_JOIN | FULL_JOIN);
        let keeps_right = matches!(node.word("jointype"), RIGHT_JOIN | FULL_JOIN);
        let outer = if keeps_left || keeps_right { &[] } else { outer };
        let start = self.joins.tables.len();
        for item in node.list("fromlist").iter().chain(node.has("larg").then(|| node.get("larg"))) {
            self.join(item, outer)?;
        }
        let left = start..self.joins.tables.len();
        if node.has("rarg") {
            self.join(node.get("rarg"), outer)?;
        }
        let right = left.end..self.joins.tables.len();
        let mut reaches = outer.to_vec();
        for (tables, other, is_kept) in
            [(left.clone(), right.clone(), keeps_left), (right, left, keeps_right)]
        {
            self.joins.tables[other.clone()].iter_mut().for_each(|table| table.is_nullable |= is_kept);
            reaches.push(Reach {
                tables,
                depth,
                other_side: is_kept.then_some(other),
                requires_values: false,
            });
        }
        self.condition(node.get("quals"), &reaches, true)?;
        self.depth -= 1;
        Ok(())
    }

    fn add_entry(&mut self, number: usize) -> anyhow::Result<()> {
        let level = self.level(0)?;
        let entry = self.scopes[level].query.item("rtable", number)?;
        let added = match entry.word("rtekind") {
            RELATION_ENTRY => {
                let oid = entry.number("relid")?;
                if entry.has("tablesample") {
                    self.found_outside_input("a sample of all rows");
                }
                if let Some(view) = self.views.get(&oid) {
                    ScopeEntry::Subquery(self.query(view, &[])?)
                } else {
                    self.joins.tables.push(Occurrence { oid, ..Default::default() });
                    ScopeEntry::Table(self.joins.tables.len() - 1)
                }
            }
            SUBQUERY_ENTRY => ScopeEntry::Subquery(self.query(entry.get("subquery"), &[])?),
            WITH_ENTRY if entry.has("self_reference") => {
                self.found_outside_input("a recursive query");
                return Ok(());
            }
            WITH_ENTRY => {
                // The query sees the levels around its definition, not those around this reference.
                let level = self.level(entry.number("ctelevelsup")?)?;
                let mut definitions = self.scopes[level].query.list("cteList").iter();
                let definition = definitions.find(|with| with.word("ctename") == entry.word("ctename"));
                let inner = self.scopes.split_off(level + 1);
                let outputs =
                    self.query(definition.context("a WITH query is missing")?.get("ctequery"), &[])?;
                self.scopes.extend(inner);
                ScopeEntry::Subquery(outputs)
            }
            // Functions and lists of values.
            _ => return self.visit(entry, false).map(drop),
        };
        self.scopes[level].entries.insert(number, added);
        Ok(())
    }

    /// Visits a condition that the rows of the `reaches` must satisfy.
    fn condition(&mut self, node: &'a Node, reaches: &[Reach], is_filter: bool) -> anyhow::Result<()> {
        match (node.kind(), node.list("args")) {
            ("BOOLEXPR", parts) if node.word("boolop") == "and" => {
                parts.iter().try_for_each(|part| self.condition(part, reaches, is_filter))
            }
            ("SUBLINK", _) => self.subquery(node, reaches, is_filter).map(drop),
            ("OPEXPR", [left, right]) => {
                self.joins.functions.insert(node.number("opfuncid")?);
                let Some((left, right)) = self.visit(left, false)?.zip(self.visit(right, false)?) else {
                    return Ok(());
                };
                for (target, source) in [(left, right), (right, left)] {
                    let reach = reaches.iter().find(|reach| reach.tables.contains(&target.table));
                    if let Some(reach) = reach.filter(|_| target.barrier.is_none()) {
                        self.joins.equalities.push(Equality {
                            target,
                            source,
                            operator: node.number("opno")?,
                            collation: node.number("inputcollid")?,
                            reach: reach.clone(),
                        });
                    }
                }
                Ok(())
            }
            _ => self.visit(node, is_filter).map(drop),
        }
    }

    /// Visits a subquery within an expression. The rows of the `outer` tables require that it is true.
    fn subquery(
        &mut self,
        node: &'a Node,
        outer: &[Reach],
        is_filter: bool,
    ) -> anyhow::Result<Option<Origin>> {
        let kind = node.word("subLinkType");
        let mut reaches =
            if matches!(kind, EXISTS_SUBQUERY | IN_SUBQUERY) { outer.to_vec() } else { Vec::new() };
        let start = self.joins.tables.len();
        let outputs = self.query(node.get("subselect"), &reaches)?;
        if kind == IN_SUBQUERY {
            let tables = start..self.joins.tables.len();
            reaches.push(Reach { tables, depth: self.depth, other_side: None, requires_values: !is_filter });
        }
        let value = outputs.first().copied().flatten().filter(|_| kind == SCALAR_SUBQUERY);
        let former = std::mem::replace(&mut self.parameters, outputs);
        self.condition(node.get("testexpr"), &reaches, false)?;
        self.parameters = former;
        Ok(value.map(|origin| Origin { barrier: Some("a subquery"), ..origin }))
    }

    /// Records the columns and the functions of any part, and returns its origin. Where `is_filter` is set,
    /// NULL has the effect of false.
    fn visit(&mut self, node: &'a Node, is_filter: bool) -> anyhow::Result<Option<Origin>> {
        match node.kind() {
            "VAR" => return self.column(node, self.level(node.number("varlevelsup")?)?),
            "SUBLINK" => return self.subquery(node, &[], is_filter),
            "RELABELTYPE" => {
                let value_type = node.number("resulttype")?;
                return Ok(self.visit(node.get("arg"), false)?.map(|origin| Origin { value_type, ..origin }));
            }
            "PARAM" if node.word("paramkind") == SUBQUERY_PARAMETER => {
                return Ok(nth_origin(&self.parameters, node.number("paramid")?));
            }
            "AGGREF" if self.extremes.contains(&node.number("aggfnoid")?) => {
                let origin = self.visit(node.item("args", 1)?.get("expr"), false)?;
                // The other arguments are those of an order.
                node.list("args")[1..]
                    .iter()
                    .chain([node.get("aggfilter")])
                    .try_for_each(|part| self.visit(part, false).map(drop))?;
                return Ok(origin.map(|origin| Origin { barrier: Some("an aggregate"), ..origin }));
            }
            "SQLVALUEFUNCTION" => self.found_outside_input("the current time, role or schema"),
            // PostgreSQL converts `'now'::text::date` only when it reads a row.
            "COERCEVIAIO" if TIME_TYPES.contains(&node.word("resulttype")) => {
                let text = node.find_all("CONST").into_iter().map(Node::constant_text).collect::<String>();
                if let Some(word) = RELATIVE_TIMES.iter().find(|word| text.to_lowercase().contains(**word)) {
                    self.found_outside_input(&format!("the time '{word}'"));
                }
            }
            _ => {}
        }
        let functions = ["funcid", "opfuncid", "aggfnoid", "winfnoid"].map(|field| node.word(field).parse());
        self.joins.functions.extend(functions.into_iter().filter_map(Result::<u32, _>::ok));
        let is_filter = is_filter && node.kind() == "BOOLEXPR" && node.word("boolop") != "not";
        for child in if is_filter { node.list("args").iter().collect() } else { node.children() } {
            self.visit(child, is_filter)?;
        }
        Ok(None)
    }

    /// Records a `VAR` that refers to the range table of this level.
    fn column(&mut self, var: &'a Node, level: usize) -> anyhow::Result<Option<Origin>> {
        let Ok(column) = var.number::<usize>("varattno") else {
            self.found_outside_input("a system column");
            return Ok(None);
        };
        let number = var.number("varno")?;
        let value_type = var.number("vartype")?;
        let scope = &self.scopes[level];
        match scope.entries.get(&number) {
            Some(ScopeEntry::Subquery(outputs)) => return Ok(nth_origin(outputs, column)),
            Some(&ScopeEntry::Table(table)) => {
                self.joins.tables[table].columns.insert(column);
                let origin = Origin {
                    table,
                    column,
                    column_type: value_type,
                    value_type,
                    barrier: None,
                    is_grouped: false,
                };
                return Ok((column > 0).then_some(origin));
            }
            None => {}
        }
        // The columns of a join, and since version 18 those of `GROUP BY`, are aliases of expressions.
        let entry = scope.query.item("rtable", number)?;
        let is_join = entry.word("rtekind") == JOIN_ENTRY;
        let list = if is_join { "joinaliasvars" } else { "groupexprs" };
        let mut alias = entry.item(list, column).unwrap_or(entry.get(list));
        if is_join {
            for var in alias.find_all("VAR") {
                self.column(var, level)?;
            }
        }
        while alias.kind() == "RELABELTYPE" {
            alias = alias.get("arg");
        }
        if alias.kind() != "VAR" || alias.word("varlevelsup") != "0" {
            return Ok(None);
        }
        Ok(self.column(alias, level)?.map(|origin| Origin { value_type, ..origin }))
    }

    /// Returns the index of a scope.
    fn level(&self, levels_up: usize) -> anyhow::Result<usize> {
        self.scopes.len().checked_sub(levels_up + 1).context("the parse tree refers to a missing level")
    }

    fn found_outside_input(&mut self, description: &str) {
        self.joins.outside_input.get_or_insert_with(|| description.to_owned());
    }
}

fn nth_origin(origins: &[Option<Origin>], number: usize) -> Option<Origin> {
    *origins.get(number.checked_sub(1)?)?
}

/// Returns why a condition on a plain output of `query` cannot be applied to its input instead. `GROUP BY` is
/// no reason, because such an output has one value in each group.
fn barrier(query: &Node, target: &Node) -> Option<&'static str> {
    let contains_target = |clauses: &[Node]| {
        clauses.iter().any(|clause| clause.word("tleSortGroupRef") == target.word("ressortgroupref"))
    };
    if query.has("limitCount") || query.has("limitOffset") {
        Some("LIMIT or OFFSET")
    } else if query.has("groupingSets") {
        Some("grouping sets")
    } else if query.has("hasDistinctOn") && !contains_target(query.list("distinctClause")) {
        Some("DISTINCT ON")
    } else {
        let mut windows = query.list("windowClause").iter();
        let is_partitioned = windows.all(|window| contains_target(window.list("partitionClause")));
        (!is_partitioned).then_some("a window function, such as a rank")
    }
}
