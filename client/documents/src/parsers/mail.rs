//! Converts mails (RFC 5322) with their attachments. In a mailbox, each message is a page.

use anyhow::{Context as _, ensure};
use mail_parser::mailbox::mbox::MessageIterator;
use mail_parser::{AddressList, MessageParser, MessageRef, PartFlags, PartKind};

use super::Format;
use super::html::{self, StyleSheet};
use super::markdown_writer::{Gap, MarkdownWriter};
use crate::Document;

/// Maximum number of mails around an attachment.
const DEPTH_MAX: usize = 8;

pub fn parse(bytes: &[u8], depth: usize) -> anyhow::Result<Document> {
    let message = MessageParser::new().parse(bytes).context("it has no headers")?;
    Ok(convert(message.root(), depth))
}

pub fn parse_mailbox(bytes: &[u8], depth: usize) -> anyhow::Result<Document> {
    ensure!(bytes.is_empty() || bytes.starts_with(b"From "), "it does not start with `From `");
    let mut mailbox = Document::default();
    let mut writer = MarkdownWriter::default();
    for (message, number) in MessageIterator::new(bytes).zip(1..) {
        let mail = parse(message?.contents(), depth);
        include(mail, &format!("message {number}"), &mut writer, &mut mailbox.warnings);
        writer.end_page();
    }
    Ok(Document { text: writer.into_text(), ..mailbox })
}

fn convert(message: MessageRef, depth: usize) -> Document {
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
    // Of two alternatives, a reader sees the HTML.
    for part in message.html_body() {
        writer.gap(Gap::Paragraph);
        match (part.kind(), part.text()) {
            (PartKind::Html, Some(page)) => writer.block(&html::parse(&page, StyleSheet::default()).text),
            (_, Some(text)) => text.lines().for_each(|line| {
                writer.words(line);
                writer.gap(if line.trim().is_empty() { Gap::Paragraph } else { Gap::Line });
            }),
            _ => {}
        }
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
        let attachment = match (part.kind(), part.text(), format) {
            // These are mostly the logos of signatures.
            (_, _, Some(Format::Image) | None) if is_inline && !part.is_message() => continue,
            _ if depth >= DEPTH_MAX => Err(anyhow::anyhow!("it is within more than {DEPTH_MAX} mails")),
            (PartKind::Message(inner), ..) => Ok(convert(inner, depth + 1)),
            (PartKind::Html, Some(page), _) => Ok(html::parse(&page, StyleSheet::default())),
            (_, Some(text), _) => {
                format.unwrap_or(Format::Text).parse_nested(text.into_owned().into(), depth + 1)
            }
            (_, None, Some(format)) => format.parse_nested(part.decoded().into_owned(), depth + 1),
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
