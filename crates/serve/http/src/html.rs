//! Escapes text for the HTML that the agent serves.

use std::fmt::Write as _;

/// Escapes `text` for use in HTML content or attributes.
pub(crate) fn escape_html(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '&' => escaped.push_str("&amp;"),
            '"' => escaped.push_str("&#34;"),
            '\'' => escaped.push_str("&#39;"),
            // Control and bidirectional characters would change how the rest is displayed.
            '\u{0}'..='\u{1f}'
            | '\u{7f}'..='\u{9f}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                write!(escaped, "\\u{{{:x}}}", u32::from(character))
                    .expect("writing to a string does not fail");
            }
            _ => escaped.push(character),
        }
    }
    escaped
}
