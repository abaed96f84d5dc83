//! The trees in which PostgreSQL stores and logs its queries, such as `{VAR :varno 1 :varattno 2}`. See
//! `outfuncs.c` and `primnodes.h` in its source.

use std::iter::Peekable;
use std::str::FromStr;

use anyhow::{Context as _, ensure};

/// Protects the stack. Each operator of an expression needs two levels.
const DEPTH_MAX: usize = 600;

#[derive(Debug)]
pub(super) enum Node {
    Struct {
        kind: String,
        fields: Vec<(String, Node)>,
    },
    List(Vec<Node>),
    /// Keeps its escapes.
    Word(String),
}

static NULL: Node = Node::List(Vec::new());

impl Node {
    pub fn parse(text: &str) -> anyhow::Result<Node> {
        Node::read(&mut tokens(text).peekable(), 0)
    }

    fn read<'a>(tokens: &mut Peekable<impl Iterator<Item = &'a str>>, depth: usize) -> anyhow::Result<Node> {
        ensure!(depth < DEPTH_MAX, "the query has more than {DEPTH_MAX} levels");
        let mut next = || tokens.next().context("the parse tree is incomplete");
        Ok(match next()? {
            "<>" => Node::List(Vec::new()),
            "(" => {
                let mut items = Vec::new();
                while tokens.next_if_eq(&")").is_none() {
                    items.push(Node::read(tokens, depth + 1)?);
                }
                Node::List(items)
            }
            "{" => {
                let kind = next()?.to_owned();
                let mut fields = Vec::new();
                while let Some(label) = tokens.next().filter(|token| *token != "}") {
                    // The value can be a name that looks like a label.
                    let mut value = Node::read(tokens, depth + 1)?;
                    // The bytes of a constant follow their number.
                    if tokens.next_if_eq(&"[").is_some() {
                        let bytes = tokens.by_ref().take_while(|token| *token != "]");
                        value = Node::List(bytes.map(|byte| Node::Word(byte.to_owned())).collect());
                    }
                    let name = label.strip_prefix(':').context("the parse tree has an unknown format")?;
                    fields.push((name.to_owned(), value));
                }
                Node::Struct { kind, fields }
            }
            word => Node::Word(word.to_owned()),
        })
    }

    /// Is empty for a list and a word.
    pub fn kind(&self) -> &str {
        if let Node::Struct { kind, .. } = self { kind } else { "" }
    }

    /// Returns an empty list for a missing field and a null pointer.
    pub fn get(&self, name: &str) -> &Node {
        let Node::Struct { fields, .. } = self else { return &NULL };
        fields.iter().find(|(label, _)| label == name).map_or(&NULL, |(_, value)| value)
    }

    /// Returns the items of the list in a field.
    pub fn list(&self, name: &str) -> &[Node] {
        if let Node::List(items) = self.get(name) { items } else { &[] }
    }

    /// Whether a field is neither null, nor an empty list, nor false.
    pub fn has(&self, name: &str) -> bool {
        !matches!(self.get(name), Node::List(items) if items.is_empty()) && self.word(name) != "false"
    }

    pub fn word(&self, name: &str) -> &str {
        if let Node::Word(word) = self.get(name) { word } else { "" }
    }

    pub fn number<T: FromStr>(&self, name: &str) -> anyhow::Result<T> {
        self.word(name).parse().ok().with_context(|| format!("the parse tree lacks {}.{name}", self.kind()))
    }

    /// Returns the item of a list for a number that starts at 1.
    pub fn item(&self, name: &str, number: usize) -> anyhow::Result<&Node> {
        let item = number.checked_sub(1).and_then(|index| self.list(name).get(index));
        item.with_context(|| format!("the parse tree lacks the item {number} of {name}"))
    }

    pub fn children(&self) -> Vec<&Node> {
        match self {
            Node::Struct { fields, .. } => fields.iter().map(|(_, value)| value).collect(),
            Node::List(items) => items.iter().collect(),
            Node::Word(_) => Vec::new(),
        }
    }

    /// Returns all structs of a kind in this tree.
    pub fn find_all(&self, kind: &str) -> Vec<&Node> {
        let mut found = Vec::new();
        let mut waiting = vec![self];
        while let Some(node) = waiting.pop() {
            found.extend((node.kind() == kind).then_some(node));
            waiting.extend(node.children());
        }
        found
    }

    /// Returns the printable characters of a constant.
    pub fn constant_text(&self) -> String {
        let bytes = self.list("constvalue").iter().filter_map(|byte| match byte {
            Node::Word(number) => number.parse().ok().filter(u8::is_ascii_graphic),
            _ => None,
        });
        bytes.map(char::from).collect()
    }
}

/// Splits at spaces and brackets, unless a backslash precedes them.
fn tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        rest = rest.trim_start_matches([' ', '\n', '\t']);
        let mut is_escaped = false;
        let end = rest.find(|letter| {
            let ends = !is_escaped && " \n\t(){}".contains(letter);
            is_escaped = !is_escaped && letter == '\\';
            ends
        });
        let token;
        (token, rest) = rest.split_at(end.map_or(rest.len(), |end| end.max(1)));
        Some(token).filter(|token| !token.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_can_contain_the_syntax() {
        let text =
            r"{A :name :b :other \{x\ ä\\ :list ({CONST :constvalue 7 [ 28 0 0 0 110 111 119 ]} <>) :c <>}";
        let node = Node::parse(text).unwrap();
        assert_eq!([node.word("name"), node.word("other")], [":b", r"\{x\ ä\\"]);
        assert_eq!(node.item("list", 1).unwrap().constant_text(), "now");
        assert!(node.has("list") && !node.has("c") && !node.has("b"));
    }

    #[test]
    fn deep_or_incomplete_tree_is_an_error() {
        assert!(Node::parse(&"(".repeat(100_000)).is_err());
        assert!(Node::parse("{A :list (1 2").is_err());
    }
}
