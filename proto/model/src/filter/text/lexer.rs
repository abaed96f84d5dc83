//! Splits the text of a filter into tokens.
//!
//! The lexer does not interpret literals, because only the parser knows whether a number is a key and whether
//! a text is a pattern ([`super::literal`]).

use flotilla_meter as meter;

use super::ParseError;
use crate::schema::check_path;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct FilterToken<'a> {
    /// Byte offset of the token.
    pub at: usize,
    pub text: &'a str,
    pub kind: TokenKind<'a>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TokenKind<'a> {
    Keyword(Keyword),
    /// A dotted path without its backquotes.
    Path(String),
    /// The path after `$token.`.
    Claim(String),
    Number,
    /// The raw text between two quotes.
    Text(&'a str),
    Symbol(Symbol),
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyword {
    And,
    Between,
    Exists,
    False,
    In,
    Is,
    Key,
    Not,
    Null,
    Or,
    True,
}

impl Keyword {
    /// Returns the keyword with this name, ignoring case.
    pub(super) fn of(name: &str) -> Option<Keyword> {
        const WORDS: [(&str, Keyword); 11] = [
            ("and", Keyword::And),
            ("between", Keyword::Between),
            ("exists", Keyword::Exists),
            ("false", Keyword::False),
            ("in", Keyword::In),
            ("is", Keyword::Is),
            ("key", Keyword::Key),
            ("not", Keyword::Not),
            ("null", Keyword::Null),
            ("or", Keyword::Or),
            ("true", Keyword::True),
        ];
        WORDS.into_iter().find(|(word, _)| word.eq_ignore_ascii_case(name)).map(|(_, word)| word)
    }
}

/// Operators and punctuation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symbol {
    Equal,
    Unequal,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    Like,
    Unlike,
    LikeIgnoringCase,
    UnlikeIgnoringCase,
    Open,
    Close,
    Comma,
}

const CLAIM_PREFIX: &str = "$token.";

/// The symbols. A longer symbol precedes its prefixes.
const SYMBOLS: [(&str, Symbol); 14] = [
    ("!~*", Symbol::UnlikeIgnoringCase),
    ("~*", Symbol::LikeIgnoringCase),
    ("!=", Symbol::Unequal),
    ("<>", Symbol::Unequal),
    ("<=", Symbol::LessEqual),
    (">=", Symbol::GreaterEqual),
    ("!~", Symbol::Unlike),
    ("=", Symbol::Equal),
    ("<", Symbol::Less),
    (">", Symbol::Greater),
    ("~", Symbol::Like),
    ("(", Symbol::Open),
    (")", Symbol::Close),
    (",", Symbol::Comma),
];

/// Symbols of other languages, with a hint. A longer symbol precedes its prefixes.
const UNSUPPORTED_OPERATORS: [(&str, &str); 18] = [
    ("==", "use `=` for equality"),
    ("=~", "use `~` for a pattern"),
    ("=<", "use `<=` for less or equal"),
    ("=>", "use `>=` for greater or equal"),
    ("~~", "use a single `~` for a pattern"),
    ("~=", "use `~` for a pattern"),
    ("&&", "use `and`"),
    ("&", "use `and`"),
    ("||", "use `or`"),
    ("|", "use `or`"),
    ("[", "write a list in parentheses"),
    ("]", "write a list in parentheses"),
    ("“", "write text in straight quotes"),
    ("”", "write text in straight quotes"),
    ("‘", "write text in straight quotes"),
    ("’", "write text in straight quotes"),
    ("≤", "use `<=`"),
    ("≥", "use `>=`"),
];

/// Returns whether a name without backquotes can contain the character.
pub(super) fn is_in_name(char: char) -> bool {
    char.is_alphanumeric() || matches!(char, '_' | '-')
}

/// Returns whether a path without backquotes can start with the character.
pub(super) fn starts_path(char: char) -> bool {
    char.is_alphabetic() || char == '_'
}

/// The text and the current byte offset.
pub(super) struct Lexer<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Lexer<'a> {
        Lexer { text, at: 0 }
    }

    /// Returns the next token. At the end of the text, returns [`TokenKind::End`] repeatedly.
    pub(super) fn next(&mut self) -> Result<FilterToken<'a>, ParseError> {
        self.take_while(char::is_whitespace);
        let start = self.at;
        let kind = match self.peek() {
            None => TokenKind::End,
            Some('"') => self.quoted('"')?,
            Some('\'') => self.quoted('\'')?,
            Some('-' | '0'..='9') => self.number()?,
            Some('$') if self.rest().starts_with(CLAIM_PREFIX) => self.claim()?,
            Some(char) if char == '`' || char == '.' || starts_path(char) => self.path()?,
            Some(char) => self.symbol(char)?,
        };
        meter::charge(50 + 3 * (self.at - start));
        Ok(FilterToken { at: start, text: self.since(start), kind })
    }

    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn since(&self, start: usize) -> &'a str {
        self.text.get(start..self.at).unwrap_or_default()
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn take(&mut self, wanted: char) -> bool {
        let is_match = self.peek() == Some(wanted);
        self.at += if is_match { wanted.len_utf8() } else { 0 };
        is_match
    }

    fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let end = rest.find(|char| !is_wanted(char)).unwrap_or(rest.len());
        let start = self.at;
        self.at += end;
        self.since(start)
    }

    fn symbol(&mut self, first: char) -> Result<TokenKind<'a>, ParseError> {
        let rest = self.rest();
        if let Some((_, hint)) = UNSUPPORTED_OPERATORS.iter().find(|(operator, _)| rest.starts_with(operator))
        {
            return Err(ParseError::at(self.at, *hint));
        }
        match SYMBOLS.iter().find(|(symbol, _)| rest.starts_with(symbol)) {
            Some((text, symbol)) => {
                self.at += text.len();
                Ok(TokenKind::Symbol(*symbol))
            }
            None if first == '!' => Err(ParseError::at(self.at, "use `not`, `!=` or `!~`")),
            None if first == '*' => Err(ParseError::at(
                self.at,
                "unexpected character '*'; a filter is only a condition as after WHERE in SQL, and patterns need quotes: name ~ \"web*\"",
            )),
            None => Err(ParseError::at(self.at, format!("unexpected character {first:?} in the filter"))),
        }
    }

    fn quoted(&mut self, quote: char) -> Result<TokenKind<'a>, ParseError> {
        let open = self.at;
        self.take(quote);
        let start = self.at;
        let mut chars = self.rest().char_indices();
        while let Some((offset, char)) = chars.next() {
            if char == '\\' {
                chars.next();
            } else if char == quote {
                self.at = start + offset;
                let content = self.since(start);
                self.take(quote);
                return Ok(TokenKind::Text(content));
            }
        }
        Err(ParseError::at(open, format!("the text that starts here has no closing {quote}")))
    }

    fn number(&mut self) -> Result<TokenKind<'a>, ParseError> {
        let start = self.at;
        self.take('-');
        let mut is_number = self.take_digits();
        if self.take('.') {
            is_number &= self.take_digits();
        }
        if self.take('e') || self.take('E') {
            let _sign = self.take('+') || self.take('-');
            is_number &= self.take_digits();
        }
        let trailing = self.take_while(|char| is_in_name(char) || char == '.');
        if is_number && trailing.is_empty() {
            return Ok(TokenKind::Number);
        }
        let text = shorten(self.since(start));
        let message = format!("{text} is not a number; write text in quotes, a field name in backquotes");
        Err(ParseError::at(start, message))
    }

    /// Returns whether there was at least one digit.
    fn take_digits(&mut self) -> bool {
        !self.take_while(|char| char.is_ascii_digit()).is_empty()
    }

    /// Reads a path, or a keyword if the path is a single name without backquotes.
    fn path(&mut self) -> Result<TokenKind<'a>, ParseError> {
        let start = self.at;
        let mut path = String::new();
        loop {
            if self.peek() == Some('`') {
                path.push_str(&self.backquoted()?);
            } else {
                path.push_str(self.take_while(is_in_name));
            }
            if !self.take('.') {
                break;
            }
            path.push('.');
        }
        if let Some(word) = Keyword::of(self.since(start)) {
            return Ok(TokenKind::Keyword(word));
        }
        match check_path("path", &path) {
            Ok(()) => Ok(TokenKind::Path(path)),
            Err(violation) => Err(ParseError::at(start, format!("invalid path: {}", violation.description))),
        }
    }

    fn claim(&mut self) -> Result<TokenKind<'a>, ParseError> {
        self.at += CLAIM_PREFIX.len();
        let start = self.at;
        Ok(TokenKind::Claim(match self.path()? {
            TokenKind::Path(path) => path,
            // The name of a claim may equal a keyword.
            _ => self.since(start).to_owned(),
        }))
    }

    fn backquoted(&mut self) -> Result<String, ParseError> {
        let open = self.at;
        self.take('`');
        let rest = self.rest();
        match backquoted_name(rest) {
            None => Err(ParseError::at(open, "the name that starts here has no closing backquote")),
            Some((name, _)) if name.is_empty() => Err(ParseError::at(open, "the name is empty")),
            Some((name, after)) => {
                self.at += rest.len() - after.len();
                Ok(name)
            }
        }
    }
}

/// Splits the text after an opening backquote into the name and the text after the closing backquote. Two
/// backquotes within the name represent one. Returns `None` without a closing backquote.
pub fn backquoted_name(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut rest = text;
    loop {
        let (part, after) = rest.split_once('`')?;
        name.push_str(part);
        match after.strip_prefix('`') {
            Some(next) => {
                name.push('`');
                rest = next;
            }
            None => return Some((name, after)),
        }
    }
}

impl FilterToken<'_> {
    /// Describes the token for error messages.
    pub(super) fn describe(&self) -> String {
        match self.kind {
            TokenKind::End => "the end".to_owned(),
            TokenKind::Text(_) | TokenKind::Number => shorten(self.text),
            TokenKind::Keyword(_) | TokenKind::Path(_) | TokenKind::Claim(_) | TokenKind::Symbol(_) => {
                format!("`{}`", shorten(self.text))
            }
        }
    }
}

/// Shortens text of the user for error messages.
pub(super) fn shorten(text: &str) -> String {
    const CHARS_MAX: usize = 40;
    match text.char_indices().nth(CHARS_MAX) {
        None => text.to_owned(),
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
    }
}
