//! Converts the names of columns and fields to paths in a payload.

use flotilla_model::record::{Payload, Value, names_on_path};

/// Returns the field of a column name or an option: the name without dots at its end, as in `Nr.`.
pub fn field_name(name: &str) -> &str {
    name.trim_end_matches('.')
}

/// Removes the dots at the end of all field names, which filters cannot contain. Also changes the names in
/// lists.
///
/// # Errors
/// Returns an error with both names if two fields would have the same name.
pub(super) fn without_final_dots(mut fields: Payload) -> Result<Payload, String> {
    rename_fields(&mut fields)?;
    Ok(fields)
}

fn rename_fields(fields: &mut Payload) -> Result<(), String> {
    let renamed = fields.keys().filter(|name| name.ends_with('.') && !field_name(name).is_empty());
    for name in renamed.cloned().collect::<Vec<String>>() {
        let new_name = field_name(&name);
        if fields.contains_key(new_name) {
            return Err(format!(
                "the fields `{new_name}` and `{name}` would have the same name, because names cannot end with a dot; rename one of \
                 them"
            ));
        }
        if let Some(value) = fields.remove(&name) {
            fields.insert(new_name.to_owned(), value);
        }
    }
    fields.values_mut().try_for_each(rename_fields_in)
}

fn rename_fields_in(value: &mut Value) -> Result<(), String> {
    match value {
        Value::Map(fields) => rename_fields(fields),
        Value::List(items) => items.iter_mut().try_for_each(rename_fields_in),
        _ => Ok(()),
    }
}

/// Returns the column that contains a parent of the field `name`: for `owner.team`, the column `owner`.
/// `has_values` returns whether a column with a name exists and contains values instead of maps.
pub(super) fn parent_column(name: &str, has_values: impl Fn(&str) -> bool) -> Option<&str> {
    names_on_path(name).find(|parent| *parent != name && has_values(parent))
}

/// Returns the path to the field of a column. A dot creates a subfield, except if another column contains the
/// values of its parent.
pub(super) fn column_path(name: &str, has_values: impl Fn(&str) -> bool) -> Vec<String> {
    match parent_column(name, has_values) {
        Some(_) => vec![name.to_owned()],
        None => name.split('.').map(str::to_owned).collect(),
    }
}

/// Inserts a value at a path. Returns `false` if the path or a part of it already has a value.
#[must_use]
pub(super) fn insert_at_path(payload: &mut Payload, steps: &[String], value: Value) -> bool {
    match steps {
        [] => false,
        [last] if payload.contains_key(last) => false,
        [last] => payload.insert(last.clone(), value).is_none(),
        [first, rest @ ..] => {
            match payload.entry(first.clone()).or_insert_with(|| Value::Map(Payload::new())) {
                Value::Map(fields) => insert_at_path(fields, rest, value),
                _ => false,
            }
        }
    }
}

/// Removes the value at a dotted path, and maps that become empty. Returns whether there was a value. Finds
/// the same value as [`crate::json::field`].
pub fn remove_field(payload: &mut Payload, path: &str) -> bool {
    if payload.remove(path).is_some() {
        return true;
    }
    for (dot, _) in path.match_indices('.') {
        let name = &path[..dot];
        let rest = &path[dot + 1..];
        if let Some(Value::Map(fields)) = payload.get_mut(name)
            && remove_field(fields, rest)
        {
            if fields.is_empty() {
                payload.remove(name);
            }
            return true;
        }
    }
    false
}
