//! Aligned tables of plain text for a terminal.

use std::fmt::Write as _;

use chinthe_config::printable;

/// Rows of cells. The first row has the column titles.
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new<const N: usize>(titles: [&str; N]) -> Self {
        Self {
            rows: vec![titles.map(str::to_owned).to_vec()],
        }
    }

    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| printable(&cell)).to_vec());
    }

    /// Removes the column with this title.
    pub(super) fn omit(&mut self, title: &str) {
        if let Some(column) = self.column(title) {
            for row in &mut self.rows {
                row.remove(column);
            }
        }
    }

    /// Removes that column if each of its cells is empty, a dash, or `usual`.
    pub(super) fn omit_if_all(&mut self, title: &str, usual: &str) {
        let is_usual = |column: usize| {
            let mut rows = self.rows[1..].iter();
            rows.all(|row| ["", "-", usual].contains(&row[column].as_str()))
        };
        if self.column(title).is_some_and(is_usual) {
            self.omit(title);
        }
    }

    fn column(&self, title: &str) -> Option<usize> {
        self.rows[0].iter().position(|own| own == title)
    }

    /// Whether the table has only its titles.
    pub(super) fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }

    /// Appends the table to `text`. Each column is as wide as its widest cell, with two spaces
    /// between columns. The cells of columns beyond `max_width` get their own lines below their
    /// row.
    pub(super) fn write(&self, text: &mut String, max_width: usize) {
        let columns = self.rows[0].len();
        let width = |column: usize| {
            self.rows
                .iter()
                .map(|row| row[column].chars().count())
                .max()
                .unwrap_or(0)
        };
        let mut widths: Vec<usize> = (0..columns).map(width).collect();
        while widths.len() > 1 && widths.iter().sum::<usize>() + 2 * (widths.len() - 1) > max_width
        {
            widths.pop();
        }
        for (index, row) in self.rows.iter().enumerate() {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                write!(line, "{cell:width$}  ").expect("a String takes all");
            }
            text.push_str(line.trim_end());
            text.push('\n');
            for (title, cell) in self.rows[0].iter().zip(row).skip(widths.len()) {
                if index > 0 && !cell.is_empty() {
                    writeln!(text, "    {}: {cell}", title.to_lowercase())
                        .expect("a String takes all");
                }
            }
        }
    }
}
