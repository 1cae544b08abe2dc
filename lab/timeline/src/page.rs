//! Assembles the timeline from the assets in `page/`, as one HTML file with the trace embedded.
//!
//! Traces are untrusted, and two mechanisms prevent script injection. First, rows are embedded as
//! JSON in a non-executable element, with all characters escaped that could close it. Second, the
//! content security policy allows only the script with the expected hash and forbids network loads.
//! The script and style hashes are constants checked by a test, so that the crate needs no hash
//! function at run time.

use std::io::{self, Write};

use serde_json::{Map, Value, json};

use crate::row::{Place, Row};

const PAGE: &str = include_str!("page/page.html");
const STYLE: &str = include_str!("page/style.css");
const MODEL: &str = include_str!("page/model.js");
const DRAW: &str = include_str!("page/draw.js");
const ARROWS: &str = include_str!("page/arrows.js");
const TABLE: &str = include_str!("page/table.js");
const APP: &str = include_str!("page/app.js");
const INPUT: &str = include_str!("page/input.js");
/// The base64 SHA-256 hashes of the script and the style, for the content security policy. After a
/// change in `page/`, the failing test prints the new values.
const SCRIPT_HASH: &str = "CTyLbE20uaAM88++RR1gJM2EV1d2uMO8fMBCY3hFhv0=";
const STYLE_HASH: &str = "Z2mS0aJbFFvE+QkkpIj02nAj7PMHXcN81f9GaSmku/w=";
/// The maximum number of characters of a row's text to include.
const WORDS_MAX: usize = 4000;

/// A streaming writer for one page.
pub(crate) struct Page<W: Write> {
    to: W,
    rows: u64,
    /// The part of the template that follows the rows.
    rest: String,
}

impl<W: Write> Page<W> {
    /// Writes the part of the page that precedes the rows.
    pub(crate) fn begin(mut to: W, title: &str) -> io::Result<Self> {
        let script = script();
        let policy = format!(
            "default-src 'none'; script-src 'sha256-{SCRIPT_HASH}'; style-src 'sha256-{STYLE_HASH}'; img-src data:; \
             base-uri 'none'; form-action 'none'"
        );
        // Insert untrusted text last, so that it is never searched for placeholders.
        let page = PAGE.replace("@POLICY@", &policy).replace("@STYLE@", STYLE);
        let page = page.replace("@SCRIPT@", &script);
        let (front, rest) = page.split_once("@ROWS@").unwrap_or((&page, ""));
        let (before, after) = front.split_once("@TITLE@").unwrap_or((front, ""));
        write!(to, "{before}{}{after}[", text_escaped(title))?;
        Ok(Self { to, rows: 0, rest: rest.to_owned() })
    }

    /// Appends a row.
    pub(crate) fn row(&mut self, row: &Row) -> io::Result<()> {
        let comma = if self.rows > 0 { ",\n" } else { "\n" };
        self.rows += 1;
        let object = Value::Object(object(row)).to_string();
        write!(self.to, "{comma}{}", script_escaped(&object))
    }

    /// Writes the metadata `head` and the remainder of the page.
    pub(crate) fn end(mut self, head: &Value) -> io::Result<()> {
        let (before, after) = self.rest.split_once("@HEAD@").unwrap_or((&self.rest, ""));
        write!(self.to, "]{before}{}{after}", script_escaped(&head.to_string()))?;
        self.to.flush()
    }
}

/// Concatenates the scripts inside a function, so that they define no globals by accident.
fn script() -> String {
    let parts = [MODEL, DRAW, ARROWS, TABLE, APP, INPUT].join("\n");
    format!("(() => {{\n'use strict';\n{parts}\n}})();")
}

/// Converts a row to the JSON that the page's script reads: the event's fields, plus the short keys
/// that are common to all formats.
fn object(row: &Row) -> Map<String, Value> {
    let mut object = row.fields.clone();
    for key in ["t", "n", "q", "e", "c", "x", "k", "r", "a"] {
        object.remove(key);
    }
    let mut put = |key: &str, value: Value| object.insert(key.to_owned(), value);
    if let Some(micros) = row.micros {
        put("t", json!(micros));
    }
    match row.place {
        Place::Node(node) => put("n", json!(node)),
        Place::World => put("n", json!("world")),
        Place::Wide => put("n", Value::Null),
    };
    put("e", json!(row.kind));
    put("c", json!(row.topic));
    put("x", json!(row.text.chars().take(WORDS_MAX).collect::<String>()));
    if row.fields.is_empty() {
        put("k", json!(row.clock));
        if let Some(term) = row.term {
            put("term", json!(term));
        }
    }
    if let Some(role) = row.role {
        put("r", json!(role.name()));
    }
    if row.alarm || row.broken {
        put("a", json!(true));
    }
    object
}

/// Escapes JSON for use inside `<script>`. Replaces HTML metacharacters, and the two characters
/// that older JavaScript treats as line terminators, with JSON escapes.
fn script_escaped(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '<' => escaped.push_str("\\u003c"),
            '>' => escaped.push_str("\\u003e"),
            '&' => escaped.push_str("\\u0026"),
            '\u{2028}' => escaped.push_str("\\u2028"),
            '\u{2029}' => escaped.push_str("\\u2029"),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Escapes text for use in HTML element content.
fn text_escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the SHA-256 hash in base64, as a content security policy requires.
    fn hash(text: &str) -> String {
        use base64::{Engine, prelude::BASE64_STANDARD};
        use sha2::{Digest, Sha256};
        BASE64_STANDARD.encode(Sha256::digest(text.as_bytes()))
    }

    #[test]
    fn the_hash_constants_match_the_script_and_the_stylesheet() {
        assert_eq!(hash(""), "47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=");
        assert_eq!(hash("abc"), "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=");
        let (script, style) = (hash(&script()), hash(STYLE));
        assert!(
            (SCRIPT_HASH, STYLE_HASH) == (&*script, &*style),
            "const SCRIPT_HASH: &str = \"{script}\";\nconst STYLE_HASH: &str = \"{style}\";"
        );
    }

    #[test]
    fn row_text_cannot_close_its_html_element() {
        let hostile = "</script><script>alert(1)</script><!-- & \u{2028} ]]>";
        let mut row = Row::wide(1, "note", hostile.to_owned());
        row.fields.insert(hostile.to_owned(), json!([hostile, { "e": "</script>" }]));
        let mut bytes = Vec::new();
        let mut page = Page::begin(&mut bytes, hostile).unwrap();
        page.row(&row).unwrap();
        page.end(&json!({ "title": hostile })).unwrap();
        let text = String::from_utf8(bytes).unwrap();
        assert_eq!(text.matches("</script>").count(), 3, "rows, head and script end once each");
        assert_eq!(text.matches("alert(1)").count(), 5);
        assert!(!text.contains("<script>alert") && text.contains("&lt;script&gt;alert"));
        let (_, rows) = text.split_once("id=\"rows\">").unwrap();
        let (rows, _) = rows.split_once("</script>").unwrap();
        // `</script ` also closes the element, so every such character must be escaped.
        assert!(!rows.contains(['<', '>', '&', '\u{2028}']), "{rows}");
        let rows: Value = serde_json::from_str(rows).unwrap();
        assert_eq!(rows[0]["x"], hostile);
        assert_eq!(rows[0][hostile][0], hostile);
    }

    #[test]
    fn the_page_is_complete_and_self_contained() {
        let mut bytes = Vec::new();
        let page = Page::begin(&mut bytes, "@ROWS@ @HEAD@ @SCRIPT@").unwrap();
        page.end(&json!({})).unwrap();
        let text = String::from_utf8(bytes).unwrap();
        for word in ["http://", "https://", "src=", "@STYLE@", "@POLICY@", "@import", "url("] {
            assert!(!text.contains(word), "{word}");
        }
        assert_eq!(
            text.matches("@SCRIPT@").count(),
            1,
            "only the placeholder in the title remains"
        );
        assert!(text.contains(&hash(&script())) && text.ends_with("</html>\n"));
    }
}
