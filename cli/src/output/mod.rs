//! Terminal output: tables, JSON and times.

pub mod json;
pub mod table;
pub mod time;

use crate::exit::{Exit, Failure};
use serde::Serialize;
use std::borrow::Cow;
use std::fmt::Display;
use std::io::{IsTerminal, Write};

/// Terminal output settings: JSON, color and progress bars.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Style {
    /// Whether to print JSON (`--json`).
    pub json: bool,
    /// Whether to use bold text and colors on standard output.
    pub color: bool,
    /// Whether to draw progress bars on standard error.
    pub live: bool,
}

impl Style {
    /// Determines the style from `--json`, `NO_COLOR`, `TERM` and whether the outputs are
    /// terminals.
    pub fn detect(json: bool) -> Self {
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Self {
            json,
            color: !json && !is_dumb && !is_plain && std::io::stdout().is_terminal(),
            live: !json && !is_dumb && std::io::stderr().is_terminal(),
        }
    }
}

/// ANSI escape sequence for bold text. Besides its reset, it is the only one that output sanitizing
/// lets through.
pub const BOLD: &str = "\x1b[1m";
/// Escape sequence that resets [`BOLD`].
pub const PLAIN: &str = "\x1b[0m";

/// Escapes control characters so that untrusted names, labels and log lines cannot control the
/// terminal. Keeps newlines, tabs and the bold and reset sequences.
pub fn sanitize(text: &str) -> Cow<'_, str> {
    if !text.contains(is_harmful) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let own = [BOLD, PLAIN]
            .into_iter()
            .find(|code| rest.starts_with(code));
        match own {
            Some(code) => out.push_str(code),
            None => push_visible(&mut out, c),
        }
        rest = &rest[own.map_or(c.len_utf8(), str::len)..];
    }
    Cow::Owned(out)
}

/// Escapes untrusted text for display on a single line, including all escape sequences.
pub fn one_line(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' => out.push_str("\\n"),
            c => push_visible(&mut out, c),
        }
    }
    out
}

fn is_harmful(c: char) -> bool {
    let turns_text = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    (c.is_control() && c != '\n' && c != '\t') || turns_text
}

fn push_visible(out: &mut String, c: char) {
    match is_harmful(c) {
        // Use JSON's escape syntax, so that JSON output keeps its meaning.
        true => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        false => out.push(c),
    }
}

/// Writes sanitized text to standard output. A closed pipe (`| head`) yields a failure with
/// [`Exit::Ok`] and no message, so the command exits quietly.
pub fn print(text: &str) -> Result<(), Failure> {
    print_raw(&sanitize(text))
}

fn print_raw(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            Err(Failure::new(Exit::Ok, ""))
        }
        Err(error) => Err(Failure::local("standard output", error)),
    }
}

/// Redraws the whole terminal with `text`, truncating what does not fit.
pub fn print_screen(text: &str) -> Result<(), Failure> {
    let size = rustix::termios::tcgetwinsize(std::io::stdout());
    let rows = size.map_or(24, |size| usize::from(size.ws_row)).max(2);
    let text = sanitize(text);
    let lines: Vec<&str> = text.lines().collect();
    let mut shown = lines[..lines.len().min(rows - 1)].join("\x1b[K\n");
    if lines.len() >= rows {
        shown.push_str(&format!(
            "\x1b[K\n… and {} more lines",
            lines.len() - rows + 1
        ));
    }
    // Move home, write without line wrapping, then clear the rest; clearing first would flicker.
    print_raw(&format!("\x1b[H\x1b[?7l{shown}\x1b[J\x1b[?7h"))
}

/// Writes a line to standard error. Unlike `eprintln!`, it does not panic if the pipe or terminal
/// is closed.
pub fn print_stderr(line: impl Display) {
    // A single write keeps lines from several processes from interleaving.
    let _ = std::io::stderr().write_all(sanitize(&format!("{line}\n")).as_bytes());
}

/// Prints a value as one line of JSON.
pub fn print_json(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value).map_err(|error| Failure::local("JSON", error))?;
    print(&format!("{text}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Untrusted control sequences are escaped; newlines, bold and non-ASCII text are preserved.
    #[test]
    fn foreign_codes_are_written_out() {
        for (text, shown) in [
            ("plain λ 漢字 🦀\n", "plain λ 漢字 🦀\n"),
            ("k=\x1b[31mred", "k=\\u001b[31mred"),
            ("a\rb\x07\u{9b}2J", "a\\u000db\\u0007\\u009b2J"),
            ("\x1b[1mname\x1b[0m", "\x1b[1mname\x1b[0m"),
            ("\u{202e}gnp.exe", "\\u202egnp.exe"),
        ] {
            assert_eq!(sanitize(text), shown);
        }
        assert_eq!(one_line("job\njob 2 \x1b[1mx"), "job\\njob 2 \\u001b[1mx");
    }
}
