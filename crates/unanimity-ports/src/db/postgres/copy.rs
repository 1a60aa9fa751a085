//! Rows in the text format of `COPY ... FROM stdin`.
//!
//! Invariant: any string that the server can store is read back unchanged. NUL, which it cannot
//! store, becomes the Unicode replacement character.

/// Rows for one table.
#[derive(Clone, Debug)]
pub struct TableRows {
    /// SQL to run before the copy, if any.
    pub before: Option<&'static str>,
    /// The `COPY` statement.
    pub copy: String,
    /// The rows, one per line.
    pub text: String,
}

impl TableRows {
    /// Creates an empty set of rows for these columns of a table.
    pub fn new(table: &str, columns: &str) -> Self {
        let copy = format!("COPY {table} ({columns}) FROM stdin");
        Self { before: None, copy, text: String::new() }
    }

    /// Adds a row; `None` is NULL.
    pub fn push(&mut self, row: &[Option<&str>]) {
        for (index, column) in row.iter().enumerate() {
            if index > 0 {
                self.text.push('\t');
            }
            match column {
                Some(text) => self.push_text(text),
                None => self.text.push_str("\\N"),
            }
        }
        self.text.push('\n');
    }

    fn push_text(&mut self, text: &str) {
        for character in text.chars() {
            match character {
                '\\' => self.text.push_str("\\\\"),
                '\t' => self.text.push_str("\\t"),
                '\n' => self.text.push_str("\\n"),
                '\r' => self.text.push_str("\\r"),
                '\0' => self.text.push('\u{fffd}'),
                other => self.text.push(other),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_escaped() {
        let mut rows = TableRows::new("t", "a, b");
        rows.push(&[Some("a\tb\\N\n"), None]);
        rows.push(&[Some(""), Some("\u{e9}\0")]);
        assert_eq!(rows.copy, "COPY t (a, b) FROM stdin");
        assert_eq!(rows.text, "a\\tb\\\\N\\n\t\\N\n\t\u{e9}\u{fffd}\n");
    }
}
