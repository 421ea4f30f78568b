//! Plain-text tables.

pub use evoring_jobs::report::thousands;

use super::{BOLD, PLAIN, one_line};
use evoring_jobs::report;

/// Column alignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    /// Left-aligned, for text.
    Left,
    /// Right-aligned, for numbers.
    Right,
}

/// A plain-text table with a header row, for terminal output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    columns: Vec<(&'static str, Align)>,
    rows: Vec<Vec<String>>,
}

impl From<&report::Table> for Table {
    fn from(table: &report::Table) -> Self {
        let align = |is_number| if is_number { Align::Right } else { Align::Left };
        let columns = table.columns.iter();
        let columns = columns.map(|&(name, is_number)| (name, align(is_number)));
        let mut own = Self::new(columns.collect());
        for row in &table.rows {
            own.row(row.clone());
        }
        own
    }
}

impl Table {
    /// Creates an empty table.
    pub fn new(columns: Vec<(&'static str, Align)>) -> Self {
        Self {
            columns,
            rows: Vec::new(),
        }
    }

    /// Adds a row with one cell per column.
    pub fn row(&mut self, cells: Vec<String>) {
        debug_assert_eq!(cells.len(), self.columns.len());
        self.rows
            .push(cells.iter().map(|cell| one_line(cell)).collect());
    }

    /// Renders the table, with a bold header if `bold`.
    pub fn render(&self, bold: bool) -> String {
        let width = |column: usize| {
            let cells = self.rows.iter().map(|row| row[column].chars().count());
            cells
                .chain([self.columns[column].0.chars().count()])
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.columns.len()).map(width).collect();
        let line = |cells: &mut dyn Iterator<Item = &str>| {
            let set = cells
                .zip(&self.columns)
                .zip(&widths)
                .map(|((cell, (_, align)), &width)| match align {
                    Align::Left => format!("{cell:<width$}"),
                    Align::Right => format!("{cell:>width$}"),
                });
            set.collect::<Vec<_>>().join("  ").trim_end().to_owned()
        };
        let header = line(&mut self.columns.iter().map(|(name, _)| *name));
        let mut text = if bold {
            format!("{BOLD}{header}{PLAIN}\n")
        } else {
            format!("{header}\n")
        };
        for row in &self.rows {
            text.push_str(&line(&mut row.iter().map(String::as_str)));
            text.push('\n');
        }
        text
    }
}

/// Formats a count with its noun: "1 slot", "2 slots", "1,000 slots".
pub fn count(number: u64, noun: &str) -> String {
    format!(
        "{} {noun}{}",
        thousands(number),
        if number == 1 { "" } else { "s" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    // Control characters in cells, such as user-supplied file names, are escaped.
    #[test]
    fn cells_have_no_codes() {
        let table = report::Table {
            columns: vec![("picture", false)],
            rows: vec![vec!["\u{1b}[2Ja\nb.png".to_owned()]],
            note: String::new(),
        };
        let text = Table::from(&table).render(false);
        assert!(
            !text.contains('\u{1b}') && text.lines().count() == 2,
            "{text:?}"
        );
    }

    // Columns line up, with numbers right-aligned.
    #[test]
    fn columns_line_up() {
        let mut table = Table::new(vec![
            ("net", Align::Left),
            ("parameters", Align::Right),
            ("note", Align::Left),
        ]);
        table.row(vec!["full".into(), thousands(431_080), String::new()]);
        table.row(vec!["pruned λ".into(), thousands(999), "x".into()]);
        assert_eq!(
            table.render(false),
            "net       parameters  note\nfull         431,080\npruned λ         999  x\n"
        );
    }

    // Digits are grouped in threes from the right.
    #[test]
    fn groups() {
        assert_eq!(
            [0, 999, 1_000, 1_234_567].map(thousands),
            ["0", "999", "1,000", "1,234,567"]
        );
    }
}
