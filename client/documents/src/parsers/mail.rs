//! Converts mails (RFC 5322) with their attachments. In a mailbox, each message is a page.

use anyhow::{Context as _, ensure};
use encoding_rs::Encoding;
use mail_parser::{AddressList, MessageParser, MessagePart, MessageRef, PartFlags, PartKind};

use super::markdown_writer::{Gap, MarkdownWriter};
use super::{Decoder, Format, html};
use crate::Document;

/// Maximum number of mails around an attachment.
const DEPTH_MAX: usize = 8;

pub(super) fn parse(bytes: &[u8], decoder: &mut Decoder, depth: usize) -> anyhow::Result<Document> {
    let message = MessageParser::new().parse(bytes).context("it has no headers")?;
    Ok(convert(message.root(), decoder, depth))
}

pub(super) fn parse_mailbox(bytes: &[u8], decoder: &mut Decoder, depth: usize) -> anyhow::Result<Document> {
    ensure!(bytes.is_empty() || bytes.starts_with(b"From "), "it does not start with `From `");
    let mut mailbox = Document::default();
    let mut writer = MarkdownWriter::default();
    for (message, number) in messages(bytes).iter().zip(1..) {
        let mail = parse(message, decoder, depth);
        include(mail, &format!("message {number}"), &mut writer, &mut mailbox.warnings);
        writer.end_page();
    }
    Ok(Document { text: writer.into_text(), ..mailbox })
}

/// Some programs do not escape `From ` in a body. So a separator also needs a time or only a sender, and a
/// header after it.
fn messages(mailbox: &[u8]) -> Vec<Vec<u8>> {
    let mut messages: Vec<Vec<u8>> = Vec::new();
    let mut lines = mailbox.split_inclusive(|byte| *byte == b'\n').peekable();
    while let Some(line) = lines.next() {
        let words = || line.trim_ascii().split(u8::is_ascii_whitespace);
        let quotes = line.iter().take_while(|byte| **byte == b'>').count();
        let is_from = line[quotes..].starts_with(b"From ");
        let is_separator = is_from
            && quotes == 0
            && (words().count() <= 2 || words().skip(4).any(|word| matches!(word, [_, _, b':', _, _, ..])))
            && lines
                .peek()
                .is_some_and(|next| next.iter().take_while(|byte| **byte != b' ').any(|byte| *byte == b':'));
        match messages.last_mut().filter(|_| !is_separator) {
            Some(message) => message.extend(&line[usize::from(is_from && quotes > 0)..]),
            None => messages.push(Vec::new()),
        }
    }
    messages
}

/// Returns the text of a part of the body as Markdown.
fn body_text(part: &MessagePart, decoder: &mut Decoder) -> anyhow::Result<String> {
    let Some(text) = text_of(part, decoder)? else { return Ok(String::new()) };
    if matches!(part.kind(), PartKind::Html) {
        return Ok(html::parse(&text).text);
    }
    let has = |name, value| parameter(part, name).is_some_and(|own| own.eq_ignore_ascii_case(value));
    let mut writer = MarkdownWriter::default();
    let mut open_quotes = None;
    for line in text.lines() {
        // In RFC 3676, a space at the end continues the paragraph.
        let quotes = line.len() - line.trim_start_matches('>').len();
        let continues = open_quotes.take() == Some(quotes);
        let mut words =
            if continues { line[quotes..].strip_prefix(' ').unwrap_or(&line[quotes..]) } else { line };
        if has("format", "flowed") && line[quotes..].len() > 1 && line.ends_with(' ') && line != "-- " {
            open_quotes = Some(quotes);
            words = &words[..words.len() - usize::from(has("delsp", "yes"))];
        }
        if !continues {
            writer.gap(Gap::Line);
        }
        writer.words(words);
        writer.gap(if line.trim().is_empty() { Gap::Paragraph } else { Gap::None });
    }
    Ok(writer.into_text())
}

/// The library also knows UTF-7, but does not notice a missing or wrong encoding.
fn text_of(part: &MessagePart, decoder: &mut Decoder) -> anyhow::Result<Option<String>> {
    let label = parameter(part, "charset");
    let text = part.text().map(|text| match label.filter(|label| !label.eq_ignore_ascii_case("us-ascii")) {
        Some(label) if let Some(own) = Encoding::for_label_no_replacement(label.as_bytes()) => {
            decoder.decode(&part.decoded(), Some(own))
        }
        Some(_) if !text.contains('\u{fffd}') => Ok(text.into_owned()),
        _ => decoder.decode(&part.decoded(), None),
    });
    text.transpose()
}

fn parameter<'a>(part: &MessagePart<'a>, name: &str) -> Option<&'a str> {
    part.content_type()?.attribute(name)
}

fn convert(message: MessageRef, decoder: &mut Decoder, depth: usize) -> Document {
    let mut writer = MarkdownWriter::default();
    let mut warnings = Vec::new();
    let subject = message.subject().filter(|subject| !subject.is_empty()).unwrap_or("(no subject)");
    let sender = addresses(message.from());
    let date =
        message.date().filter(|date| date.is_valid()).map(|date| date.to_rfc3339()).unwrap_or_default();
    writer.heading(1, subject);
    for (name, value) in [
        ("From", &sender),
        ("To", &addresses(message.to())),
        ("Cc", &addresses(message.cc())),
        ("Date", &date),
    ] {
        writer.start_item(&format!("{name}:"));
        writer.words(value);
        writer.end(Gap::Line);
    }
    // Of two alternatives, a reader sees the HTML, unless it is empty.
    let mut body = Vec::from_iter(message.html_body().map(|part| body_text(&part, decoder)));
    if body.iter().flatten().all(|text| text.trim().is_empty()) {
        body = message.text_body().map(|part| body_text(&part, decoder)).collect();
    }
    for text in body {
        include(
            text.map(|text| Document { text, ..Document::default() }),
            "body",
            &mut writer,
            &mut warnings,
        );
    }
    // Images, such as scans, can also be parts of the body.
    let media = message.html_body().filter(|part| !part.is_text() && !part.is_attachment());
    for part in media.chain(message.attachments()).chain(message.other_parts()) {
        let name =
            part.attachment_name().unwrap_or(if part.is_message() { "mail" } else { "without a name" });
        let is_inline =
            part.content_id().is_some() && part.content_disposition().is_none_or(|kind| kind.is_inline());
        let subtype = part.content_type().and_then(|kind| kind.subtype()).unwrap_or_default();
        let format = Format::of(name).or_else(|| Format::of(&format!(".{subtype}")));
        let attachment = match (part.kind(), text_of(&part, decoder).ok().flatten(), format) {
            // These are mostly the logos of signatures.
            (_, _, Some(Format::Image) | None) if is_inline && !part.is_message() => continue,
            _ if depth >= DEPTH_MAX => Err(anyhow::anyhow!("it is within more than {DEPTH_MAX} mails")),
            (PartKind::Message(inner), ..) => Ok(convert(inner, decoder, depth + 1)),
            (PartKind::Html, Some(page), _) => Ok(html::parse(&page)),
            (_, Some(text), _) => {
                format.unwrap_or(Format::Text).parse_nested(text.into(), decoder, depth + 1)
            }
            (_, None, Some(format)) => format.parse_nested(part.decoded().into_owned(), decoder, depth + 1),
            (_, None, None) => Err(anyhow::anyhow!("its type is not supported")),
        };
        writer.heading(2, &format!("Attachment {name}"));
        include(attachment, &format!("attachment {name}"), &mut writer, &mut warnings);
    }
    if message.parts().any(|part| part.flags().contains(PartFlags::LIMIT_REACHED)) {
        warnings.push("the mail has too many parts, so its end may be missing".to_owned());
    }
    let mut document = Document { warnings, ..Document::from_markdown(subject, writer.into_text()) };
    document.set_source(&sender, &date);
    document
}

/// Adds the text of a part without its pages, and reports its problems with its name.
fn include(
    part: anyhow::Result<Document>,
    name: &str,
    writer: &mut MarkdownWriter,
    warnings: &mut Vec<String>,
) {
    let part =
        part.unwrap_or_else(|error| Document { warnings: vec![format!("{error:#}")], ..Document::default() });
    writer.block(part.text.replace('\x0c', "").trim());
    warnings.extend(part.warnings.iter().map(|warning| format!("{name}: {warning}")));
}

fn addresses(list: Option<AddressList>) -> String {
    let texts = list.into_iter().flat_map(|list| list.mailboxes()).map(|entry| {
        match (entry.name(), entry.address()) {
            (Some(name), Some(address)) => format!("{name} <{address}>"),
            (name, address) => name.or(address).unwrap_or_default().to_owned(),
        }
    });
    texts.collect::<Vec<_>>().join(", ")
}
