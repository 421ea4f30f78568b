//! A size-limited log file for a child's output, with its last lines kept in memory.

use crate::output::print_stderr;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

/// Size at which the log is rotated to `NAME.1`, replacing the previous one, so that a log takes at
/// most twice this.
const LOG_BYTES: u64 = 4 << 20;
/// Number of a child's most recent log lines kept in memory for error messages.
const LAST_LINES: usize = 20;
/// Maximum length of a log line kept in memory, in characters.
const LINE_CHARS: usize = 400;

/// Rotating log file and recent lines of one child.
#[derive(Debug)]
pub struct BoundedLog {
    path: PathBuf,
    file: Option<File>,
    bytes: u64,
    last: VecDeque<String>,
    /// Prefix for echoing log lines to standard error; `None` disables echoing.
    printed_as: Option<String>,
}

impl BoundedLog {
    /// Opens a log for appending. If `printed_as` is set, lines also go to stderr with that prefix.
    pub fn open(path: &Path, printed_as: Option<String>) -> std::io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            path: path.to_owned(),
            file: Some(file),
            bytes,
            last: VecDeque::new(),
            printed_as,
        })
    }

    /// Appends a log line, given without its newline. A write error only disables the log file,
    /// since it must not stop the child process.
    pub fn line(&mut self, text: &str) {
        if let Some(name) = &self.printed_as {
            print_stderr(format_args!("{name}: {text}"));
        }
        if self.last.len() == LAST_LINES {
            self.last.pop_front();
        }
        self.last.push_back(text.chars().take(LINE_CHARS).collect());
        if self.bytes >= LOG_BYTES {
            self.rotate();
        }
        if let Some(file) = &mut self.file {
            match writeln!(file, "{text}") {
                Ok(()) => self.bytes += text.len() as u64 + 1,
                Err(_) => self.file = None,
            }
        }
    }

    /// Returns the child's most recent log lines, oldest first.
    pub fn last_lines(&self) -> impl Iterator<Item = &str> {
        self.last.iter().map(String::as_str)
    }

    fn rotate(&mut self) {
        let mut old = self.path.clone().into_os_string();
        old.push(".1");
        let fresh = std::fs::rename(&self.path, &old).and_then(|()| {
            OpenOptions::new()
                .create(true)
                .append(true)
                .open(&self.path)
        });
        self.file = fresh.ok();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // A verbose child fills at most two log files.
    #[test]
    fn size_is_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("w1.log");
        let mut log = BoundedLog::open(&path, None).unwrap();
        let line = "x".repeat(1 << 16);
        for _ in 0..3 * LOG_BYTES / (1 << 16) {
            log.line(&line);
        }
        let total: u64 = std::fs::read_dir(folder.path())
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .sum();
        assert!(total <= 2 * LOG_BYTES + (1 << 17), "{total}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2);
        assert_eq!(log.last_lines().count(), LAST_LINES);
        assert!(log.last_lines().all(|line| line.len() == LINE_CHARS));
    }
}
