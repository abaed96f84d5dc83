//! Invalid filter texts: the position and the message of the error.

use super::*;

/// Each text fails with an error at this column that contains these words.
fn assert_errors(table: &[(&str, usize, &str)]) {
    for (text, column, words) in table {
        let error = parse(text).expect_err(text);
        assert_eq!((error.line, error.column), (1, *column), "{text}: {error}");
        assert!(error.what.contains(words), "{text}: {error}");
        assert!(!error.what.contains('\n'), "{text}: {error}");
    }
}

#[test]
fn missing_tokens_are_reported_at_their_column() {
    assert_errors(&[
        ("", 1, "expected a condition, for example cpu >= 8"),
        ("   ", 4, "expected a condition"),
        ("cpu", 4, "cpu is not compared with anything; for a boolean write cpu = true"),
        ("cpu and on = true", 5, "cpu is not compared with anything"),
        ("(cpu)", 5, "cpu is not compared with anything"),
        ("cpu =", 6, "expected a value, found the end"),
        ("cpu >= and on = true", 8, "expected a value, found `and`"),
        ("cpu = 8 and", 12, "expected a condition, found the end"),
        ("cpu = 8 or or", 12, "expected a condition, found `or`"),
        ("not", 4, "expected a condition, found the end"),
        ("()", 2, "expected a condition, found `)`"),
        ("(cpu = 8", 9, "expected `and`, `or` or the `)` for the `(` in column 1, found the end"),
        ("a = 1 and (b = 2 c = 3)", 18, "the `)` for the `(` in column 11, found `c`"),
        ("cpu = 8)", 8, "this `)` has no matching `(`"),
        ("cpu = 8 on = true", 9, "expected `and`, `or` or the end, found `on`"),
        ("a = 1, b = 2", 6, "expected `and`, `or` or the end, found `,`"),
        ("= 8", 1, "expected a condition, found `=`"),
        ("exists", 7, "expected a field, found the end"),
        ("exists (a)", 8, "expected a field, found `(`"),
        ("cpu in", 7, "expected `(` before the values, found the end"),
        ("cpu in 8", 8, "expected `(` before the values, found 8"),
        ("cpu in (1 2)", 11, "expected `,` or the `)` for the `(` in column 8, found 2"),
        ("cpu in (1,", 11, "expected a value, found the end"),
        ("cpu in (1,)", 11, "expected a value, found `)`"),
        ("cpu between 1", 14, "expected `and` between the bounds, found the end"),
        ("cpu between 1 or 2", 15, "expected `and` between the bounds, found `or`"),
        ("cpu is 8", 8, "expected `null` or `not null` (use `=` for equality), found 8"),
        ("cpu not 8", 5, "after a field, `not` must be followed by `in`, `between`, `match` or `phrase`"),
        ("name match", 11, "expected words in quotes, for example \"disk full\", found the end"),
        ("name match any", 15, "expected words in quotes"),
        ("name match 7", 12, "expected words in quotes, for example \"disk full\", found 7"),
        ("name phrase any 'a'", 13, "expected words in quotes"),
        ("name match '?!'", 12, "invalid query: at least one word is needed"),
        ("name phrase ''", 13, "invalid query: at least one word is needed"),
    ]);
}

#[test]
fn invalid_regions() {
    assert_errors(&[
        ("within", 7, "within is not compared with anything"),
        ("within(", 8, "expected a field, found the end"),
        ("within()", 8, "expected a field, found `)`"),
        ("within(52.5, 13.4, 1000)", 8, "expected a field, found 52.5"),
        ("within(at)", 10, "expected `,` and the number lat, found `)`"),
        ("within(at, 'x', 13, 1000)", 12, "expected the number lat, found 'x'"),
        ("within(at, 52.5 13.4, 1000)", 17, "expected `,` and the number lon, found 13.4"),
        ("within(at, 52.5, lon, 1000)", 18, "expected the number lon, found `lon`"),
        ("within(at, 52.5, 13.4)", 22, "expected `,` and the number radius_m, found `)`"),
        ("within(at, 52.5, 13.4, 1000, 1)", 28, "expected `)` after the numbers, found `,`"),
        ("within(at, 52.5, 13.4, 1000", 28, "expected `)` after the numbers, found the end"),
        ("within(at, 91, 13.4, 1000)", 12, "the latitude must be -90 to 90, got 91"),
        ("a = 1 and within(at, 52.5, -180.5, 1000)", 28, "the longitude must be -180 to 180, got -180.5"),
        ("within(at, 52.5, 13.4, -1)", 24, "the radius must be 0 metres or more, got -1"),
        ("within_box(at, 52, 13, 53, 14)", 24, "the bottom must not lie north of the top, 52, got 53"),
        ("within_box(at, 53, 13, 52, 181)", 28, "the longitude must be -180 to 180, got 181"),
        ("within_box(at, 53, 13, 52)", 26, "expected `,` and the number right, found `)`"),
        ("at within (52, 13, 1000)", 4, "use within(field, lat, lon, radius_m) for distances"),
        ("at near 7", 4, "use within(field, lat, lon, radius_m) for distances"),
        ("distance(at, 52)", 9, "expected a comparison after distance"),
        ("within (at, 1, 2, 1e999)", 19, "1e999 is too large for a float"),
    ]);
}

#[test]
fn invalid_values() {
    assert_errors(&[
        ("owner = null", 9, "null equals nothing; write owner is null, or owner is not null"),
        ("`in` != NULL", 9, "write `in` is null"),
        ("owner in ('a', null)", 16, "null equals nothing"),
        ("power_state = on", 15, "expected a value, found `on`; write text in quotes"),
        ("a = b.c", 5, "two fields cannot be compared"),
        (
            "cpu = 18446744073709551616",
            7,
            "is out of range for an integer, -9223372036854775808 to 18446744073709551615",
        ),
        ("cpu = -9223372036854775809", 7, "append `.0` for a float"),
        ("load = 1e999", 8, "1e999 is too large for a float"),
        ("cpu = 1.", 7, "1. is not a number"),
        ("cpu = 1e", 7, "1e is not a number"),
        ("cpu = -", 7, "- is not a number"),
        ("cpu = 8cpu", 7, "8cpu is not a number"),
        ("made > 2026-01-01", 8, "2026-01-01 is not a number; write text in quotes"),
        ("2fa = true", 1, "a field name in backquotes"),
        ("cpu = .5", 7, "a step is empty"),
        ("on > true", 6, "booleans have no order"),
        ("on between false and true", 12, "booleans have no order"),
        ("key = 1.5", 7, "a key is an integer, or a text in quotes, got 1.5"),
        ("key = 1e3", 7, "got 1e3"),
        ("key = ''", 7, "a text key has at least 1 byte"),
        ("key = true", 7, "expected a key (an integer, or text in quotes), found `true`"),
        ("key in (1, null)", 12, "expected a key"),
        ("key in 7", 8, "expected `(` before the keys"),
        ("key > 7", 5, "only be compared with `=`, `!=`, `in` and `not in`"),
        ("key ~ 'a*'", 5, "write a field named key in backquotes"),
        ("key is null", 5, "every record has a key"),
        ("exists key", 8, "`key` is a keyword; write a field with this name in backquotes"),
        ("key", 4, "only be compared with `=`, `!=`, `in` and `not in`"),
    ]);
}

#[test]
fn invalid_texts_patterns_and_paths() {
    assert_errors(&[
        ("a = \"web", 5, "the text that starts here has no closing \""),
        ("a = 'it's'", 9, "expected `and`, `or` or the end, found `s`"),
        ("a = 'it'''s'", 9, "expected `and`, `or` or the end, found ''"),
        (r"a = 'web\'", 5, "has no closing '"),
        (r"a = 'C:\dir'", 8, r"unknown escape \d; valid are \n \r \t"),
        (r"a = 'ä\x'", 7, r"unknown escape \x"),
        (r"a = '\u{}'", 6, r"write a character code as \u{1f600}"),
        (r"a = '\u{d800}'", 6, r"write a character code as \u{1f600}"),
        (r"a = '\u{1234567}'", 6, r"write a character code as \u{1f600}"),
        (r"a = 'b\u0041'", 7, r"write a character code as \u{1f600}"),
        (r"a = 'b\*'", 7, r"\* is an escape only in patterns"),
        ("name ~ web", 8, "expected a pattern in quotes, for example \"web*\", found `web`"),
        ("name ~ 7", 8, "expected a pattern in quotes"),
        ("a..b = 1", 1, "`a..b` is not a dotted path: a step is empty"),
        (".a = 1", 1, "a step is empty"),
        ("b = 1 and a. = 1", 11, "a step is empty"),
        ("`a = 1", 1, "the name that starts here has no closing backquote"),
        ("a.`` = 1", 3, "the name is empty"),
        ("`a..b` = 1", 1, "`a..b` is not a dotted path: a step is empty"),
        ("in = 5", 1, "expected a condition, found `in`"),
        ("8 <= null", 6, "`null` is a keyword"),
    ]);
}

#[test]
fn foreign_syntax_gets_a_hint() {
    assert_errors(&[
        ("cpu == 8", 5, "use `=` for equality"),
        ("cpu => 8", 5, "use `>=` for greater or equal"),
        ("cpu =< 8", 5, "use `<=` for less or equal"),
        ("cpu ≥ 8", 5, "use `>=`"),
        ("name =~ 'x'", 6, "use `~` for a pattern"),
        ("a = 1 && b = 2", 7, "use `and`"),
        ("a = 1 || b = 2", 7, "use `or`"),
        ("!(a = 1)", 1, "use `not`, `!=` or `!~`"),
        ("a in [1, 2]", 6, "write a list in parentheses"),
        ("a = “x”", 5, "write text in straight quotes"),
        ("a = 1; b = 2", 6, "unexpected character ';' in the filter"),
        ("select * from a", 8, "a filter is only a condition"),
        ("größe = %", 9, "unexpected character '%' in the filter"),
        ("name like 'web%'", 6, "use `~` for a pattern"),
        ("name starts with 'web'", 6, "use ~ \"web*\" to match the start"),
        ("name contains 'web'", 6, "~ \"*web*\""),
        ("cpu GTE 8", 5, "use `>=` for greater or equal"),
        ("cpu of 8", 5, "expected a comparison after cpu"),
        ("cpu 8", 5, "not in, between, is, match, phrase), found 8"),
        ("8 = cpu", 3, "write the field before its value, as in cpu = 8"),
        ("8", 2, "found the end"),
        ("8 < cpu > 4", 9, "both signs must point the same way"),
        ("8 < cpu = 4", 9, "expected `and`, `or` or the end, found `=`"),
        ("8 < 9", 5, "expected a field, found 9"),
        ("cpu > 4 < 9", 9, "expected `and`, `or` or the end, found `<`"),
    ]);
}

#[test]
fn limits_are_enforced() {
    let nots = "not ".repeat(FILTER_DEPTH_MAX) + "a = 1";
    assert_errors(&[(&nots, 1, "33 levels, the limit is 32")]);
    let mixed = "a = 1 and (b = 1 or ".repeat(16) + "c = 1" + &")".repeat(16);
    assert_errors(&[(&mixed, 7, "33 levels, the limit is 32")]);
    for open in ["(", "not "] {
        let deep = open.repeat(NESTING_MAX + 1);
        assert_errors(&[(&deep, NESTING_MAX * open.len() + 1, "65 nested brackets and `not`s")]);
        assert_errors(&[(&open.repeat(200_000), NESTING_MAX * open.len() + 1, "the limit is 64")]);
    }
    let wide = vec!["a = 1"; FILTER_NODES_MAX + 1].join(" or ");
    assert_errors(&[(&wide, FILTER_NODES_MAX * 9 + 1, "65001 conditions, the limit is 65000")]);
    // The `or` itself counts as a condition.
    let wide = vec!["a = 1"; FILTER_NODES_MAX].join(" or ");
    assert_errors(&[(&wide, 7, "65001 conditions, the limit is 65000")]);
    let values = format!("a in ({}", "1,".repeat(FILTER_VALUES_MAX + 1));
    assert_errors(&[(&values, 7 + 2 * FILTER_VALUES_MAX, "10001 values, the limit is 10000")]);
    let keys = format!("key in ({}", "1,".repeat(FILTER_VALUES_MAX + 1));
    assert_errors(&[(&keys, 9 + 2 * FILTER_VALUES_MAX, "10001 keys, the limit is 10000")]);
    let path = format!("a = 1 or {} = 1", "b".repeat(NAME_BYTES_MAX + 1));
    assert_errors(&[(&path, 10, "256 bytes, the limit is 255")]);
    let key = format!("key = '{}'", "k".repeat(KEY_BYTES_MAX + 1));
    assert_errors(&[(&key, 7, "1025 bytes, the limit is 1024")]);
    let pattern = format!("a ~ '*{}'", "p".repeat(GLOB_BYTES_MAX));
    assert_errors(&[(&pattern, 5, "the pattern has 257 bytes, the limit is 256")]);
    let long = " ".repeat(FILTER_TEXT_BYTES_MAX + 1);
    assert_errors(&[(&long, 1, "the text has 1048577 bytes, the limit is 1048576")]);
}

#[test]
fn errors_contain_line_column_and_snippet() {
    let text = "power_state = \"on\" and cpu => 8";
    let error = parse(text).expect_err(text);
    assert_eq!(error.to_string(), "column 28: use `>=` for greater or equal");
    assert_eq!(error.snippet(text), format!("{text}\n                           ^"));

    let text = "größe = 1\n\tand 日本 = on\nand a = 1";
    let error = parse(text).expect_err(text);
    assert!(error.to_string().starts_with("line 2, column 11: expected a value, found `on`"), "{error}");
    assert_eq!(error.snippet(text), " and 日本 = on\n          ^");

    let text = "(a = 1 and\n(b = 2 or\nc = 3)";
    let error = parse(text).expect_err(text);
    assert!(
        error
            .to_string()
            .starts_with("line 3, column 7: expected `and`, `or` or the `)` for the `(` in column 1")
    );
    assert_eq!(error.snippet(text), "c = 3)\n      ^");

    let text = format!("{}b == 1 and {}", "a = 1 and ".repeat(30), "c = 1 and ".repeat(30));
    let error = parse(&text).expect_err(&text);
    assert_eq!(error.column, 303);
    let snippet = error.snippet(&text);
    let (line, caret) = snippet.split_once('\n').expect("two lines");
    assert_eq!(line.chars().nth(caret.chars().count() - 1), Some('='), "{snippet}");
    assert!(line.starts_with('…') && line.ends_with('…') && line.chars().count() < 110, "{snippet}");
}
