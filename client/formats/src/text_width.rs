//! Measures and truncates text for terminals.

use unicode_width::UnicodeWidthChar as _;

/// Replaces control characters with spaces and truncates the text to `max_width` terminal columns, including
/// the ellipsis.
pub fn truncate(text: &str, max_width: usize) -> String {
    let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    if width(&text) <= max_width {
        return text;
    }
    let mut truncated = String::new();
    let mut used_width = 0;
    for c in text.chars() {
        used_width += width_of_char(c);
        if used_width + 1 > max_width {
            break;
        }
        truncated.push(c);
    }
    truncated.push('…');
    truncated
}

/// Returns the width of `text` in terminal columns.
pub fn width(text: &str) -> usize {
    text.chars().map(width_of_char).sum()
}

fn width_of_char(c: char) -> usize {
    c.width().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_text_fits_width() {
        for text in ["naïve café", "e\u{301}e\u{301}e\u{301}", "日本語", "👍👍👍", "", "plain"] {
            for max_width in 1..8 {
                let truncated = truncate(text, max_width);
                assert!(width(&truncated) <= max_width, "{truncated:?} at {max_width}");
                assert!(width(text) > max_width || truncated == text);
            }
        }
    }
}
