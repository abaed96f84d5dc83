//! Derives the distances of vectors and the types of fields from the indexes of a table.

use flotilla_client::{Distance, FieldType};
use flotilla_model::schema::{Datatype, VectorForm};
use itertools::Itertools as _;
use serde::Deserialize;

use super::{Column, Table};
use crate::connection::Connection;
use crate::values::{ValueType, vector_form};

/// A column or an expression of an index.
#[derive(Deserialize)]
struct IndexPart {
    /// The operator class, such as `vector_l2_ops`.
    operators: String,
    expression: String,
}

impl Column {
    /// Returns the distance of its indexes, if they agree on one that Flotilla has.
    pub fn distance(&self) -> Option<Distance> {
        let distance = match self.metrics.join(" ").as_str() {
            "cosine" => Distance::Cosine,
            "ip" => Distance::Dot,
            "l2" => Distance::Euclidean,
            "l1" => Distance::Manhattan,
            "" | "hamming" if self.form?.datatype() == Datatype::Bit => Distance::Hamming,
            _ => return None,
        };
        (self.form? != VectorForm::Sparse || distance == Distance::Dot).then_some(distance)
    }

    /// `tokens` are those of an index on the type `indexed_type` of pgvector.
    fn add_vector_index(&mut self, indexed_type: &str, metric: &str, tokens: &[&str]) {
        if self.form.is_none() {
            self.form = Some(VectorForm::default());
            self.dims = 0;
        }
        if self.dims == 0 && !tokens.contains(&"subvector") {
            let cast =
                tokens.windows(3).rfind(|cast| cast[0].trim_matches('"') == indexed_type && cast[1] == "(");
            self.dims = cast.and_then(|cast| cast[2].parse().ok()).unwrap_or(0);
        }
        let metric = if tokens.contains(&"l2_normalize") && metric != "l1" { "cosine" } else { metric };
        // A quantized index only selects the candidates for another distance.
        if !tokens.contains(&"binary_quantize") && !self.metrics.iter().any(|known| known == metric) {
            self.metrics.push(metric.to_owned());
        }
    }
}

impl Table {
    /// Includes the indexes that only some partitions have.
    pub(super) async fn read_indexes(&mut self, connection: &mut Connection) -> anyhow::Result<()> {
        let sql = format!(
            "select opcname as operators, pg_get_indexdef(indexrelid, n + 1, true) as expression
            from pg_index, generate_series(0, indnkeyatts - 1) n, pg_opclass
            where pg_opclass.oid = indclass[n]
                and (indrelid = {0} or indrelid in (select relid from pg_partition_tree({0}::oid)))
            group by 1, 2 order by min(indexrelid)",
            self.oid
        );
        for IndexPart { operators, expression } in connection.query_as(&sql).await? {
            if self.add_index(&operators, &expression).is_none() {
                self.notes.push(format!("not copied: the index on {expression}; filters work without it"));
            }
        }
        Ok(())
    }

    /// Returns `None` if Flotilla has no such index.
    fn add_index(&mut self, operators: &str, expression: &str) -> Option<()> {
        let tokens = tokens(expression);
        let used = self.columns_in(&tokens);
        if tokens.contains(&"to_tsvector") {
            let language = tokens.windows(3).find(|cast| cast[2] == "regconfig").map(|cast| unquote(cast[0]));
            let kind = language.and_then(|language| FieldType::from_name(&format!("text:{language}")));
            let kind = kind.unwrap_or(FieldType::TEXT);
            for (position, path) in used {
                if self.columns[position].value_type() != ValueType::Text
                    && self.columns[position].name == path
                {
                    self.notes.push(format!("not copied: the index on the words of '{path}'"));
                } else {
                    self.notes.push(format!(
                        "the field '{path}' has the type {}, with Flotilla's rules for words",
                        kind.name()
                    ));
                    self.fields.insert(path, kind.clone());
                }
            }
            return Some(());
        }
        let (position, path) = used.into_iter().exactly_one().ok()?;
        let column = &mut self.columns[position];
        if column.type_name == "tsvector" {
            let generation = column.generation.clone()?;
            return self.add_index(operators, &generation);
        }
        let class = operators.strip_suffix("_ops")?.split_once('_');
        if let Some((indexed_type, metric)) = class.filter(|(name, _)| vector_form(name, false).is_some()) {
            let is_vector = column.form.is_some() || column.is_array;
            return is_vector.then(|| column.add_vector_index(indexed_type, metric, &tokens));
        }
        let value_type = if path == column.name {
            (tokens.len() == 1).then(|| column.value_type())?
        } else {
            ValueType::from_name(tokens.windows(2).rfind(|cast| cast[0] == "::")?[1])
        };
        self.fields.entry(path).or_insert(value_type.field_type()?);
        Some(())
    }

    /// Returns the position of each column in an expression, and its name with the following steps into JSON.
    fn columns_in(&self, tokens: &[&str]) -> Vec<(usize, String)> {
        let found = tokens.iter().enumerate().filter_map(|(n, token)| {
            let rest = &tokens[n + 1..];
            if token.starts_with('\'') || tokens[..n].ends_with(&["::"]) || rest.starts_with(&["("]) {
                return None;
            }
            let mut path = unquote(token);
            let position = self.columns.iter().position(|column| column.name == path)?;
            let steps = rest.iter().filter(|token| !matches!(**token, ")" | "::" | "text")).tuples();
            for (_, name) in
                steps.take_while(|(arrow, name)| arrow.starts_with("->") && name.starts_with('\''))
            {
                path = format!("{path}.{}", unquote(name));
            }
            Some((position, path))
        });
        found.unique().collect()
    }
}

/// Splits SQL into words, quoted texts, `::`, arrows and other single characters.
fn tokens(sql: &str) -> Vec<&str> {
    let is_in_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let mut tokens = Vec::new();
    let mut rest = sql.trim_start();
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '\'' | '"' => {
                let mut closing = rest.match_indices(first).skip(1).step_by(2).map(|(offset, _)| offset + 1);
                closing.find(|end| !rest[*end..].starts_with(first))
            }
            _ if is_in_word(first) => rest.find(|letter| !is_in_word(letter)),
            _ => Some(
                ["::", "->>", "->"]
                    .into_iter()
                    .find(|sign| rest.starts_with(sign))
                    .map_or(first.len_utf8(), str::len),
            ),
        };
        let (token, after) = rest.split_at(end.unwrap_or(rest.len()));
        tokens.push(token);
        rest = after.trim_start();
    }
    tokens
}

fn unquote(token: &str) -> String {
    let unquoted = ["'", "\""]
        .into_iter()
        .find_map(|quote| Some(token.strip_circumfix(quote, quote)?.replace(&quote.repeat(2), quote)));
    unquoted.unwrap_or_else(|| token.to_owned())
}
