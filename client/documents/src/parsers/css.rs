//! The rules of CSS that apply to a page on a screen, before a user or a script changes it.

use std::collections::HashSet;

use cssparser::{ParseError, Parser, Token};
use simplecss::{Element, Selector};

/// Rules without one of these properties do not change the text.
const PROPERTIES: &str = "animation animation-name background background-color background-image color \
    display font-family font-size left list-style list-style-type max-height opacity overflow \
    text-decoration text-decoration-line text-indent top vertical-align visibility";

#[derive(Default)]
pub struct StyleSheet<'a> {
    rules: Vec<(Selector<'a>, Vec<Declaration>)>,
    /// Other rules can show elements with these classes and ids, as in tabs and menus.
    switched: HashSet<&'a str>,
    /// Whether a rule with an unknown condition or selector sets a background.
    pub has_unknown_background: bool,
}

/// In lower case, except for the names of fonts.
#[derive(Clone)]
pub struct Declaration {
    pub name: String,
    pub value: String,
    is_important: bool,
}

impl<'a> StyleSheet<'a> {
    pub fn parse(css: &'a str) -> StyleSheet<'a> {
        let mut sheet = StyleSheet::default();
        sheet.read(css, true);
        sheet.rules.sort_by_cached_key(|(selector, _)| selector.specificity());
        sheet
    }

    fn read(&mut self, css: &'a str, applies: bool) {
        for (head, block) in items(css, &Token::Semicolon) {
            if let Some(rule) = head.strip_prefix('@') {
                let media = rule.strip_prefix("media").map(is_for_screen);
                self.read(block, applies && media.unwrap_or(rule.starts_with("layer")));
                continue;
            }
            let declarations = declarations(block);
            let shows = declarations.iter().any(|own| own.name == "display" && own.value != "none");
            for (text, _) in items(head, &Token::Comma).into_iter().filter(|_| !declarations.is_empty()) {
                let is_sign = |character: char| !character.is_alphanumeric() && !"-_".contains(character);
                if shows && (!applies || text.trim_start_matches(['.', '#']).contains(is_sign)) {
                    let last = text.rsplit([' ', '>', '+', '~']).next().unwrap_or_default();
                    self.switched.extend(last.split(is_sign).skip(1));
                }
                let selector = Selector::parse(text).filter(|_| applies);
                self.has_unknown_background |=
                    selector.is_none() && declarations.iter().any(|own| own.name.starts_with("background"));
                self.rules.extend(selector.map(|selector| (selector, declarations.clone())));
            }
        }
    }

    /// Returns the declarations for an element with this attribute `style`. Later ones override earlier ones.
    pub fn cascade<'b>(
        &self,
        element: &impl Element,
        mut names: impl Iterator<Item = &'b str>,
        style: &str,
    ) -> Vec<Declaration> {
        let rules = self.rules.iter().filter(|(selector, _)| selector.matches(element));
        let mut all = Vec::from_iter(rules.flat_map(|(_, declarations)| declarations).cloned());
        if names.any(|name| self.switched.contains(name)) {
            all.retain(|own| !matches!(own.name.as_str(), "display" | "visibility" | "opacity" | "overflow"));
        }
        all.extend(declarations(style));
        all.sort_by_key(|own| own.is_important);
        all
    }
}

/// Evaluates a list of media such as `screen, print`. A condition counts as false.
pub fn is_for_screen(media: &str) -> bool {
    media.split(',').any(|name| matches!(name.trim().trim_start_matches("only "), "" | "all" | "screen"))
}

fn declarations(block: &str) -> Vec<Declaration> {
    let pairs = items(block, &Token::Semicolon).into_iter().filter_map(|(text, _)| text.split_once(':'));
    let all = pairs.map(|(name, value)| {
        let own = items(value, &Token::Delim('!')).first().map_or("", |(own, _)| own);
        let is_important =
            value.rsplit_once('!').is_some_and(|(_, rest)| rest.trim().len() == "important".len());
        let name = name.trim().to_ascii_lowercase();
        let value = if name == "font-family" { own.to_owned() } else { own.to_ascii_lowercase() };
        Declaration { name, value, is_important }
    });
    all.filter(|own| PROPERTIES.split(' ').any(|name| name == own.name)).collect()
}

/// Splits a text after each separator and block. Returns the text of each item without the comments around
/// it, and the content of its block.
fn items<'a>(css: &'a str, separator: &Token) -> Vec<(&'a str, &'a str)> {
    let mut parser = Parser::new(css);
    let mut items = Vec::new();
    let mut head: Option<std::ops::Range<_>> = None;
    loop {
        parser.skip_whitespace();
        let start = parser.position();
        let token = parser.next().ok().cloned();
        let mut block = "";
        if let Some(
            Token::CurlyBracketBlock
            | Token::SquareBracketBlock
            | Token::ParenthesisBlock
            | Token::Function(_),
        ) = token
        {
            let content = parser.parse_nested_block(|inner| {
                let start = inner.position();
                while inner.next().is_ok() {}
                Ok::<_, ParseError<()>>(inner.slice_from(start))
            });
            block = content.unwrap_or_default();
        }
        match &token {
            Some(Token::CDO | Token::CDC) => {}
            Some(other) if other != separator && *other != Token::CurlyBracketBlock => {
                head = Some(head.map_or(start, |head| head.start)..parser.position());
            }
            _ => items.extend(head.take().map(|head| (parser.slice(head), block))),
        }
        if token.is_none() {
            return items;
        }
    }
}
