//! Quotes the values in printed commands, so that a shell passes them on unchanged and runs none of them.

use itertools::Itertools as _;

/// Returns the text as one word of the shells of this system.
pub fn word(text: &str) -> String {
    if std::path::MAIN_SEPARATOR == '/' { posix_word(text) } else { windows_word(text) }
}

/// The program cannot know whether `cmd` or PowerShell will read the word. A character that needs an escape
/// in either of them becomes an expression of PowerShell, which `cmd` passes on as text.
fn windows_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || r"_-.:/\".contains(c)) {
        return text.to_owned();
    }
    let parts = text.char_indices().map(|(at, c)| {
        // A final backslash would escape the closing quote. PowerShell also accepts typographic quotes.
        let is_special = c.is_control() || "\"“”„`$%!".contains(c) || c == '\\' && at + 1 == text.len();
        if is_special { format!("$([char]{})", u32::from(c)) } else { c.to_string() }
    });
    format!("\"{}\"", parts.format(""))
}

fn posix_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "_-.,:/@+=~".contains(c);
    // zsh replaces `=NAME` by the path of a program. In these places, `~` is a home folder.
    let is_expanded = text.starts_with(['=', '~']) || text.contains("=~") || text.contains(":~");
    if !text.is_empty() && !is_expanded && text.chars().all(is_plain) {
        return text.to_owned();
    }
    let mut word = String::from("'");
    for c in text.chars() {
        match c {
            '\'' => word.push_str(r#"'"'"'"#),
            // In fish, a backslash within the quotes could escape their end.
            '\\' => word.push_str(r"'\\'"),
            // A terminal would execute the character itself, and a copy of the command would lack it.
            _ if c.is_control() => {
                let bytes = c.to_string().bytes().map(|byte| format!(r"\x{byte:02x}")).join("");
                word.push_str(&format!("'$'{bytes}''"));
            }
            _ => word.push(c),
        }
    }
    word + "'"
}

/// Returns an option such as `--data` with its value, which can itself look like an option.
pub fn option(name: &str, value: &str) -> String {
    format!("{name}{}{}", if value.starts_with('-') { '=' } else { ' ' }, word(value))
}

/// Returns an option with the value `PATH:SUFFIX`. Such options read backquotes as the quotes of a name.
pub fn field_option(name: &str, path: &str, suffix: &str) -> String {
    let path = if path.contains('`') { format!("`{}`", path.replace('`', "``")) } else { path.to_owned() };
    option(name, &format!("{path}:{suffix}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsafe_words_are_quoted() {
        for (text, expected) in [
            ("größe:float", "größe:float"),
            ("", "''"),
            ("My Data", "'My Data'"),
            ("~", "'~'"),
            ("a'$(b)", r#"'a'"'"'$(b)'"#),
            ("a\u{1b}\u{9b}", r"'a'$'\x1b'''$'\xc2\x9b'''"),
        ] {
            assert_eq!(posix_word(text), expected);
        }
        for (text, expected) in [
            (r"C:\größe\a.csv", r"C:\größe\a.csv"),
            ("", r#""""#),
            (r"C:\My Data", r#""C:\My Data""#),
            ("a'&b,@c", r#""a'&b,@c""#),
            ("\"&$(b)%c%\n", r#""$([char]34)&$([char]36)(b)$([char]37)c$([char]37)$([char]10)""#),
            (r"a b\", r#""a b$([char]92)""#),
        ] {
            assert_eq!(windows_word(text), expected);
        }
        assert_eq!(option("--missing", "-x"), "--missing=-x");
        assert_eq!(field_option("--field", "`a`", "bool"), "--field '```a```:bool'");
    }
}
