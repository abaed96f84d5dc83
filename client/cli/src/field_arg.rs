//! Parses field names and types in arguments. As in filters, names can be in backquotes, but need not.

use flotilla_model::filter::text::backquoted_name;
use flotilla_model::schema::FieldType;

use crate::shell;

/// Fields of one argument, separated by commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldList(Vec<String>);

/// Removes the backquotes around the names of a path. Can be used as clap value parser.
///
/// # Errors
/// The path ends with a dot, which no field name does.
pub fn parse(argument: &str) -> Result<String, String> {
    let path = unquoted(argument);
    let name = path.trim_end_matches('.');
    if name.len() < path.len() && !name.is_empty() {
        return Err(format!(
            "`{path}`: field names have no dot at the end, and imports remove it; use `{name}`"
        ));
    }
    Ok(path)
}

/// Parses `PATH:TYPE`. Can be used as clap value parser.
pub fn parse_declaration(argument: &str) -> Result<(String, FieldType), String> {
    let (_, last) = argument.rsplit_once(':').ok_or("expected PATH:TYPE")?;
    // A type contains at most one colon, but a path may contain several.
    let parsed = argument.rmatch_indices(':').take(2).find_map(|(colon, _)| {
        let path = argument.get(..colon)?;
        let kind = argument.get(colon + 1..)?;
        Some((path, FieldType::from_name(kind)?))
    });
    let (path, kind) = parsed.ok_or_else(|| unknown_type(last))?;
    Ok((parse(path)?, kind))
}

/// Parses a type such as `text:english/code`. Can be used as clap value parser.
pub fn parse_type(name: &str) -> Result<FieldType, String> {
    FieldType::from_name(name).ok_or_else(|| unknown_type(name))
}

fn unknown_type(name: &str) -> String {
    let names: Vec<String> =
        FieldType::all().map(|kind| kind.name()).filter(|name| !name.contains('/')).collect();
    format!(
        "unknown field type `{name}`; use {}; text types accept the options /ignore_accents and /code",
        names.join(", ")
    )
}

/// Splits an argument at the first `separator`. The name of a field in backquotes can contain it.
pub fn split_once(argument: &str, separator: char) -> Option<(&str, &str)> {
    let mut is_quoted = false;
    let unquoted = argument.find(|c| {
        is_quoted ^= c == '`';
        c == separator && !is_quoted
    });
    // A name can also contain a single backquote.
    let end = unquoted.or_else(|| argument.find(separator))?;
    Some((argument.get(..end)?, argument.get(end + separator.len_utf8()..)?))
}

/// Parses a list of fields. A name in backquotes can contain commas. Can be used as clap value parser.
///
/// # Errors
/// A path ends with a dot or starts with a space. The latter is usually a part of a name with a comma.
pub fn list(argument: &str) -> Result<FieldList, String> {
    let has_pairs = argument.matches('`').count().is_multiple_of(2);
    let mut is_quoted = false;
    let parts = argument.split(|c| {
        is_quoted ^= has_pairs && c == '`';
        c == ',' && !is_quoted
    });
    parts.map(|part| parse_list_item(part, argument)).collect::<Result<_, _>>().map(FieldList)
}

fn parse_list_item(part: &str, argument: &str) -> Result<String, String> {
    if part.starts_with(' ') && !part.contains('`') {
        return Err(format!(
            "`{part}` starts with a space; write fields as a,b, and a name with a comma in backquotes: {}",
            shell::word(&format!("`{}`", argument.trim()))
        ));
    }
    parse(part)
}

/// Returns the fields of a repeated argument.
pub fn all(lists: &[FieldList]) -> Vec<String> {
    lists.iter().flat_map(|list| list.0.iter().cloned()).collect()
}

/// Removes the backquotes around the names of a path: `` `a b`.c `` is `a b.c`. Two backquotes within a
/// quoted name are one. Returns the text unchanged if a backquote has no counterpart.
fn unquoted(argument: &str) -> String {
    let mut path = String::new();
    let mut rest = argument.trim();
    if !rest.contains('`') {
        return argument.to_owned();
    }
    loop {
        if let Some(quoted) = rest.strip_prefix('`') {
            let Some((name, after)) = backquoted_name(quoted) else { return argument.to_owned() };
            path.push_str(&name);
            rest = after;
        } else {
            let end = rest.find('.').unwrap_or(rest.len());
            path.push_str(&rest[..end]);
            rest = &rest[end..];
        }
        if rest.is_empty() {
            return path;
        }
        let Some(next) = rest.strip_prefix('.') else { return argument.to_owned() };
        path.push('.');
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backquotes_are_removed() {
        for (argument, expected) in [
            ("cpu", "cpu"),
            ("`key`", "key"),
            ("owner.`first name`.x", "owner.first name.x"),
            ("`a``b`", "a`b"),
            ("a`b", "a`b"),
            ("`Umsatz (€)", "`Umsatz (€)"),
            ("`a`b", "`a`b"),
            ("", ""),
        ] {
            assert_eq!(unquoted(argument), expected, "{argument}");
        }
    }

    #[test]
    fn names_in_backquotes_can_contain_the_separator() {
        for (argument, expected) in [
            ("a=b=c", Some(("a", "b=c"))),
            ("`a=b`.c=`=", Some(("`a=b`.c", "`="))),
            ("a`b=1", Some(("a`b", "1"))),
            ("`a=b`", Some(("`a", "b`"))),
            ("a", None),
        ] {
            assert_eq!(split_once(argument, '='), expected, "{argument}");
        }
    }

    #[test]
    fn lists_are_split_at_commas_outside_of_backquotes() {
        for (argument, expected) in [
            ("a,b.c", &["a", "b.c"][..]),
            ("`Preis, netto`,b", &["Preis, netto", "b"]),
            ("a, `b c`", &["a", "b c"]),
            ("a`b,c", &["a`b", "c"]),
        ] {
            assert_eq!(all(&[list(argument).unwrap()]), expected, "{argument}");
        }
        let error = list("Preis, netto").unwrap_err();
        assert!(error.ends_with("a name with a comma in backquotes: '`Preis, netto`'"), "{error}");
    }

    #[test]
    fn final_dots_are_reported() {
        let error = parse("Kd.Nr.").unwrap_err();
        assert!(error.ends_with("use `Kd.Nr`"), "{error}");
        assert_eq!(list("a,Kd.Nr.").unwrap_err(), error);
    }
}
