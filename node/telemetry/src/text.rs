//! Makes names from clients, files and servers safe to print in a terminal or a log.

use std::borrow::Cow;

/// Replaces control characters, line separators and direction marks by escapes such as `\n` and `\u{1b}`.
pub fn escape(text: &str) -> Cow<'_, str> {
    let is_unsafe = |letter: char| {
        letter.is_control()
            || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for (at, letter) in text.char_indices() {
        let is_byte =
            || matches!(text.as_bytes()[at + 1..], [b'8' | b'9' | b'a'..=b'f', b'0'..=b'9' | b'a'..=b'f', ..]);
        match letter {
            // A byte of a path that is not UTF-8.
            '\0' if is_byte() => escaped.push_str("\\x"),
            _ if is_unsafe(letter) => escaped.extend(letter.escape_default()),
            _ => escaped.push(letter),
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_characters_that_control_the_output_are_escaped() {
        assert_eq!(escape("Größe \\ 日本 'a'"), "Größe \\ 日本 'a'");
        assert_eq!(escape("a\x1b[2J\r\n\u{9b}\u{202e}"), "a\\u{1b}[2J\\r\\n\\u{9b}\\u{202e}");
    }
}
