//! Glob patterns for SCAN MATCH: `*`, `?`, `[abc]`, `[^a-z]`, and `\` to escape a byte.
//!
//! Patterns match bytes and are limited to [`crate::limits::PATTERN_MAX`]. Matching takes O(pattern
//! length × key length) time, because a mismatch backtracks only to the last `*`. That is
//! sufficient: the last `*` can absorb any text that an earlier one could.

/// Returns whether `pattern` matches all of `text`.
pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut pattern, mut text) = (pattern, text);
    // The backtracking point: the pattern after the last `*`, and the text it was last tried on.
    let mut backtrack: Option<(&[u8], &[u8])> = None;
    loop {
        if let Some((b'*', rest)) = pattern.split_first() {
            backtrack = Some((rest, text));
            pattern = rest;
            continue;
        }
        match (match_element(pattern, text.first().copied()), text.split_first()) {
            (None, None) => return true,
            (Some((true, rest)), Some((_, text_rest))) => (pattern, text) = (rest, text_rest),
            _ => match backtrack {
                Some((after_star, tried)) if !tried.is_empty() => {
                    let tried = tried.get(1..).unwrap_or_default();
                    backtrack = Some((after_star, tried));
                    (pattern, text) = (after_star, tried);
                }
                _ => return false,
            },
        }
    }
}

/// Matches the pattern's first element against `byte`. Returns the result and the rest of the
/// pattern, or `None` if the pattern is empty.
fn match_element(pattern: &[u8], byte: Option<u8>) -> Option<(bool, &[u8])> {
    let (first, rest) = pattern.split_first()?;
    Some(match (first, rest.split_first()) {
        (b'?', _) => (byte.is_some(), rest),
        (b'\\', Some((literal, rest))) => (byte == Some(*literal), rest),
        (b'[', _) => class(rest, byte),
        (literal, _) => (byte == Some(*literal), rest),
    })
}

/// Matches the character class after a `[`. An unclosed class extends to the end of the pattern.
fn class(inside: &[u8], byte: Option<u8>) -> (bool, &[u8]) {
    let (negated, mut rest) = match inside.split_first() {
        Some((b'^', rest)) => (true, rest),
        _ => (false, inside),
    };
    let mut found = false;
    loop {
        let (low, high, after) = match rest {
            [] | [b']', ..] => break,
            [b'\\', literal, after @ ..] => (*literal, *literal, after),
            [low, b'-', high, after @ ..] => (*low.min(high), *low.max(high), after),
            [literal, after @ ..] => (*literal, *literal, after),
        };
        found |= byte.is_some_and(|byte| (low..=high).contains(&byte));
        rest = after;
    }
    (byte.is_some() && found != negated, rest.get(1..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("*", "any", true),
            ("", "", true),
            ("", "a", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("user:*", "user:1", true),
            ("user:*", "users", false),
            ("*:1", "user:1:1", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-b-b-", false),
            ("[abc]x", "bx", true),
            ("[^abc]x", "bx", false),
            ("[^abc]x", "dx", true),
            ("[a-c]x", "bx", true),
            ("[c-a]x", "bx", true),
            ("[a-c]x", "dx", false),
            ("[]]", "]", false),
            ("[\\]]", "]", true),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("a\\", "a\\", true),
            ("[abc", "b", true),
            ("?", "", false),
            ("[^a]", "", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_do_not_cause_exponential_backtracking() {
        let (pattern, text) = ("a*".repeat(200), "a".repeat(20_000));
        assert!(!matches(format!("{pattern}b").as_bytes(), text.as_bytes()));
    }

    /// A simple reference implementation that takes exponential time.
    fn reference_matches(pattern: &[u8], text: &[u8]) -> bool {
        match pattern.split_first() {
            None => text.is_empty(),
            Some((b'*', rest)) => (0..=text.len()).any(|n| reference_matches(rest, &text[n..])),
            Some(_) => match (match_element(pattern, text.first().copied()), text.split_first()) {
                (Some((true, rest)), Some((_, text))) => reference_matches(rest, text),
                _ => false,
            },
        }
    }

    proptest! {
        #[test]
        fn matching_agrees_with_the_reference(pattern in "[ab*?]{0,8}", text in "[abc]{0,8}") {
            let (pattern, text) = (pattern.as_bytes(), text.as_bytes());
            prop_assert_eq!(matches(pattern, text), reference_matches(pattern, text));
        }
    }
}
