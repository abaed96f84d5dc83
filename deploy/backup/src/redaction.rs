//! Removes secrets from messages. Stores repeat tokens in their error responses, and URLs can contain
//! signatures.

/// Returns `text` on one line. Of an XML error response, only the code and the message remain. URLs lose
/// their credentials and their query.
pub(crate) fn without_secrets(text: &str) -> String {
    let text = match (text.split_once('<'), xml_element(text, "Code")) {
        (Some((before, _)), Some(code)) => {
            format!("{before}{code}: {}", xml_element(text, "Message").unwrap_or_default())
        }
        _ => text.to_owned(),
    };
    text.split_whitespace().map(without_url_secrets).collect::<Vec<_>>().join(" ")
}

fn without_url_secrets(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let rest = rest.split('?').next().unwrap_or_default();
    format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or_default())
}

fn xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_signatures_are_removed() {
        let response = "PUT https://id:secret@host/b/x?sig=secret failed:\n<?xml?><Error><Code>ExpiredToken</Code>\
                        <Message>It has expired.</Message><Token-0>secret</Token-0></Error>";
        assert_eq!(without_secrets(response), "PUT https://host/b/x failed: ExpiredToken: It has expired.");
        assert_eq!(without_secrets("1 < 2"), "1 < 2");
    }
}
