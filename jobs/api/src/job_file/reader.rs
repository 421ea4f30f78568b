//! Typed access to TOML tables that collects every error with its line number.

use super::input::{Input, Trust};
use super::suggest::{UnknownKey, ValidKey, did_you_mean};
use super::words::{number, one_of, shorten, show, value_number};
use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use toml_edit::{Item, TableLike, Value};

/// Maximum nesting depth of tables and arrays.
const MAX_DEPTH: usize = 32;
/// Maximum number of errors reported per file.
const MAX_MESSAGES: usize = 50;

/// Index from byte offsets to line numbers.
pub struct Lines {
    /// Offsets of line ends, ascending.
    ends: Vec<usize>,
}

impl Lines {
    /// Indexes the line ends of `text`.
    pub fn new(text: &str) -> Self {
        Self {
            ends: text.match_indices('\n').map(|(offset, _)| offset).collect(),
        }
    }

    /// Returns the 1-based line number of a byte offset.
    pub fn line(&self, offset: usize) -> usize {
        self.ends.partition_point(|end| *end < offset) + 1
    }
}

/// Parser state shared by all sections of a job file.
pub struct Reader<'a> {
    file: &'a str,
    lines: Lines,
    /// The first errors with their line numbers; further errors are only counted.
    messages: RefCell<Vec<(usize, String, Option<UnknownKey>)>>,
    omitted: Cell<usize>,
    /// Every job-file key that was looked up, used to suggest corrections for unknown keys.
    fields: RefCell<Vec<ValidKey>>,
    /// Job-file keys read so far that name input files.
    pub inputs: RefCell<Vec<Input>>,
    pub(super) trust: Trust,
}

impl<'a> Reader<'a> {
    /// Creates a reader; `file` is the name that error messages show.
    pub fn new(file: &'a str, lines: Lines, trust: Trust) -> Self {
        Self {
            file,
            lines,
            messages: RefCell::default(),
            omitted: Cell::default(),
            fields: RefCell::default(),
            inputs: RefCell::default(),
            trust,
        }
    }

    /// Returns the 1-based line number of a byte offset.
    pub fn line(&self, offset: usize) -> usize {
        self.lines.line(offset)
    }

    /// Wraps the job file's top-level TOML table for typed access.
    pub fn top<'r>(&'r self, table: &'r dyn TableLike) -> Section<'r> {
        Section {
            reader: self,
            path: String::new(),
            table: Some(table),
            line: 1,
            known_keys: Vec::new(),
        }
    }

    /// Records a validation error at `line` of the job file.
    pub fn report(&self, line: usize, message: String) {
        self.record(line, message, None);
    }

    /// Stores a job-file error. For an `unknown` key, [`Reader::finish`] adds a "did you mean" hint
    /// once all valid keys are known.
    fn record(&self, line: usize, message: String, unknown: Option<UnknownKey>) {
        let mut messages = self.messages.borrow_mut();
        if messages.len() < MAX_MESSAGES {
            messages.push((line, message, unknown));
        } else {
            self.omitted.set(self.omitted.get() + 1);
        }
    }

    /// Returns whether the TOML nesting depth is within the limit, and records an error otherwise.
    pub fn check_depth(&self, root: &Item) -> bool {
        let mut level: Vec<&Item> = vec![root];
        let mut values: Vec<&Value> = Vec::new();
        for _ in 0..=MAX_DEPTH {
            let mut next: Vec<&Item> = Vec::new();
            let mut next_values: Vec<&Value> = Vec::new();
            for item in level {
                match item {
                    Item::None => {}
                    Item::Value(value) => values.push(value),
                    Item::Table(table) => next.extend(table.iter().map(|(_, item)| item)),
                    Item::ArrayOfTables(tables) => {
                        next.extend(
                            tables
                                .iter()
                                .flat_map(|table| table.iter().map(|(_, item)| item)),
                        );
                    }
                }
            }
            for value in values {
                match value {
                    Value::Array(array) => next_values.extend(array.iter()),
                    Value::InlineTable(table) => {
                        next_values.extend(table.iter().map(|(_, value)| value))
                    }
                    _ => {}
                }
            }
            (level, values) = (next, next_values);
        }
        let is_shallow = level.is_empty() && values.is_empty();
        if !is_shallow {
            self.report(
                1,
                format!("expected tables and arrays nested at most {MAX_DEPTH} deep, got more"),
            );
        }
        is_shallow
    }

    /// Returns the error messages in line order, and the dotted paths of all fields that were
    /// looked up.
    pub fn finish(self) -> (Vec<String>, Vec<String>) {
        let mut messages = self.messages.into_inner();
        let valid = self.fields.into_inner();
        messages.sort_by_key(|(line, ..)| *line);
        let mut lines: Vec<String> = messages
            .into_iter()
            .map(|(line, message, unknown)| {
                let hint = unknown.map(|key| key.hint(&valid)).unwrap_or_default();
                format!("{}:{line}: {message}{hint}", self.file)
            })
            .collect();
        if self.omitted.get() > 0 {
            lines.push(format!("{}: and {} more", self.file, self.omitted.get()));
        }
        let fields = valid.iter().filter(|key| !key.is_table);
        let paths = fields.map(|key| join(&key.section, key.name));
        (lines, paths.collect())
    }
}

/// Returns the dotted path of the key `name` in `section`.
fn join(section: &str, name: &str) -> String {
    match section {
        "" => name.to_owned(),
        _ => format!("{section}.{name}"),
    }
}

/// A field present in the job file.
#[derive(Clone, Copy)]
pub struct Field<'r> {
    /// The TOML value.
    pub value: &'r Item,
    /// Line number, from 1.
    pub line: usize,
}

/// A table of the job file. Accessors record an error for an invalid field and return the default,
/// so that the remaining fields are still validated.
pub struct Section<'r> {
    /// The reader that collects this file's errors.
    pub reader: &'r Reader<'r>,
    pub(super) path: String,
    /// The TOML table, or `None` if it is absent and all fields take their defaults.
    table: Option<&'r dyn TableLike>,
    /// Line on which the table starts.
    pub line: usize,
    known_keys: Vec<&'static str>,
}

impl<'r> Section<'r> {
    /// Returns the nested TOML table `name` of the job file.
    pub fn section(&mut self, name: &'static str) -> Section<'r> {
        self.accept(name, true);
        let path = self.path_of(name);
        let mut section = Section {
            reader: self.reader,
            path,
            table: None,
            line: self.line,
            known_keys: Vec::new(),
        };
        if let Some(field) = self.find(name) {
            section.line = field.line;
            section.table = field.value.as_table_like();
            if section.table.is_none() {
                let message = format!(
                    "{}: expected a table [{}], got {}",
                    section.path,
                    section.path,
                    show(field.value)
                );
                self.reader.report(field.line, message);
            }
        }
        section
    }

    /// Wraps a nested table, such as an array element, as a section.
    pub fn element(&self, table: &'r dyn TableLike, path: String, line: usize) -> Section<'r> {
        Section {
            reader: self.reader,
            path,
            table: Some(table),
            line,
            known_keys: Vec::new(),
        }
    }

    /// Registers `name` as a valid key and returns its field, if present.
    pub fn field(&mut self, name: &'static str) -> Option<Field<'r>> {
        self.accept(name, false);
        self.find(name)
    }

    /// Registers `name` as a valid key of this table.
    fn accept(&mut self, name: &'static str, is_table: bool) {
        self.known_keys.push(name);
        let section = self.path.clone();
        let key = ValidKey {
            section,
            name,
            is_table,
        };
        self.reader.fields.borrow_mut().push(key);
    }

    /// Looks up a TOML field without marking `name` as a key that this table accepts.
    pub fn find(&self, name: &str) -> Option<Field<'r>> {
        let (key, value) = self.table?.get_key_value(name)?;
        let span = key.span().or_else(|| value.span());
        let line = span.map_or(self.line, |span| self.reader.line(span.start));
        Some(Field { value, line })
    }

    /// Returns the dotted path of the field `name`, for error messages.
    pub fn path_of(&self, name: &str) -> String {
        join(&self.path, name)
    }

    /// Reports a field of the wrong type or value.
    pub fn invalid(&self, name: &str, field: Field<'_>, expected: &str) {
        let message = format!(
            "{}: expected {expected}, got {}",
            self.path_of(name),
            show(field.value)
        );
        self.reader.report(field.line, message);
    }

    /// Reports a missing required field.
    pub fn missing(&self, name: &str, expected: &str, got: &str) {
        self.reader.report(
            self.line,
            format!("{}: expected {expected}, got {got}", self.path_of(name)),
        );
    }

    /// Reads the job-file field `name` as an integer in `range`, or returns `default`.
    pub fn integer(&mut self, name: &'static str, default: u64, range: RangeInclusive<u64>) -> u64 {
        let Some(field) = self.field(name) else {
            return default;
        };
        let value = field
            .value
            .as_integer()
            .and_then(|value| u64::try_from(value).ok());
        match value {
            Some(value) if range.contains(&value) => value,
            _ => {
                let (low, high) = (range.start(), range.end());
                self.invalid(name, field, &format!("an integer from {low} to {high}"));
                default
            }
        }
    }

    /// Reads a `u32` in `range`, like [`Section::integer`].
    pub fn count(&mut self, name: &'static str, default: u32, range: RangeInclusive<u32>) -> u32 {
        let wide = u64::from(*range.start())..=u64::from(*range.end());
        // The range check guarantees that the value fits in 32 bits.
        self.integer(name, default.into(), wide)
            .try_into()
            .unwrap_or(default)
    }

    /// Like [`Section::count`], but returns `None` if the field is absent.
    pub fn optional_count(
        &mut self,
        name: &'static str,
        range: RangeInclusive<u32>,
    ) -> Option<u32> {
        let is_given = self.find(name).is_some();
        let count = self.count(name, *range.start(), range);
        is_given.then_some(count)
    }

    /// Like [`Section::count`], but reports an error if the field is absent.
    pub fn required(&mut self, name: &'static str, range: RangeInclusive<u32>) -> Option<u32> {
        let expected = format!("an integer from {} to {}", range.start(), range.end());
        let count = self.optional_count(name, range);
        if count.is_none() {
            self.missing(name, &expected, "nothing");
        }
        count
    }

    /// Reads the job-file field `name` as a finite number in `range`, or returns `default`.
    pub fn number(&mut self, name: &'static str, default: f64, range: RangeInclusive<f64>) -> f64 {
        let Some(field) = self.field(name) else {
            return default;
        };
        match number(field.value) {
            Some(value) if range.contains(&value) => value,
            _ => {
                let (low, high) = (range.start(), range.end());
                self.invalid(name, field, &format!("a number from {low} to {high}"));
                default
            }
        }
    }

    /// Reads the job-file field `name` as an interval `[low, high]` within `range`.
    pub fn interval(
        &mut self,
        name: &'static str,
        default: [f64; 2],
        range: RangeInclusive<f64>,
    ) -> [f64; 2] {
        let Some(field) = self.field(name) else {
            return default;
        };
        let values = field
            .value
            .as_array()
            .map(|array| array.iter().map(value_number).collect::<Option<Vec<f64>>>());
        if let Some(Some(values)) = values
            && let [low, high] = values[..]
            && range.contains(&low)
            && range.contains(&high)
            && low <= high
        {
            return [low, high];
        }
        let (low, high) = (range.start(), range.end());
        self.invalid(
            name,
            field,
            &format!("[low, high] with {low} ≤ low ≤ high ≤ {high}"),
        );
        default
    }

    /// Reads the job-file field `name` as up to `most` strictly ascending numbers in `range`.
    pub fn ascending(
        &mut self,
        name: &'static str,
        default: f64,
        most: usize,
        range: RangeInclusive<f64>,
    ) -> Vec<f64> {
        let Some(field) = self.field(name) else {
            return vec![default];
        };
        let values = field.value.as_array();
        let values = values.and_then(|array| array.iter().map(value_number).collect());
        let is_valid = |values: &Vec<f64>| {
            (1..=most).contains(&values.len())
                && values.iter().all(|value| range.contains(value))
                && values.windows(2).all(|pair| pair[0] < pair[1])
        };
        values.filter(is_valid).unwrap_or_else(|| {
            let (low, high) = (range.start(), range.end());
            let expected = format!("[…] with 1 to {most} ascending numbers from {low} to {high}");
            self.invalid(name, field, &expected);
            vec![default]
        })
    }

    /// Reads the job-file field `name` as a boolean, or returns `default`.
    pub fn boolean(&mut self, name: &'static str, default: bool) -> bool {
        let Some(field) = self.field(name) else {
            return default;
        };
        field.value.as_bool().unwrap_or_else(|| {
            self.invalid(name, field, "true or false");
            default
        })
    }

    /// Validates a string of 1 to `limit` characters without control characters.
    pub fn as_text(&self, name: &str, field: Field<'r>, limit: usize) -> Option<&'r str> {
        let is_valid = |text: &&str| {
            !text.is_empty() && text.chars().count() <= limit && !text.chars().any(char::is_control)
        };
        let text = field.value.as_str().filter(is_valid);
        if text.is_none() {
            self.invalid(name, field, &format!("a string of 1 to {limit} characters"));
        }
        text
    }

    /// Reads a required name: 1 to 64 characters of `A-Z a-z 0-9 . _ -`, starting with a letter or
    /// digit.
    pub fn name(&mut self, name: &'static str) -> Option<String> {
        let expected =
            "1 to 64 characters of A-Z, a-z, 0-9, '.', '_', '-', the first a letter or digit";
        let Some(field) = self.field(name) else {
            self.missing(name, expected, "nothing");
            return None;
        };
        let is_valid = |text: &&str| {
            (1..=64).contains(&text.len())
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
                && text.as_bytes()[0].is_ascii_alphanumeric()
        };
        let text = field.value.as_str().filter(is_valid).map(str::to_owned);
        if text.is_none() {
            self.invalid(name, field, expected);
        }
        text
    }

    /// Reads an enumerated value, given as one of `words`.
    pub fn choice<T: Copy>(&mut self, name: &'static str, default: T, words: &[(&str, T)]) -> T {
        let Some(field) = self.field(name) else {
            return default;
        };
        self.chosen(name, field, words).unwrap_or(default)
    }

    /// Reads a required enumerated value, given as one of `words`.
    pub fn choice_without_default<T: Copy>(
        &mut self,
        name: &'static str,
        words: &[(&str, T)],
    ) -> Option<T> {
        let Some(field) = self.field(name) else {
            self.missing(
                name,
                &one_of(words.iter().map(|(word, _)| *word)),
                "nothing",
            );
            return None;
        };
        self.chosen(name, field, words)
    }

    /// Looks up the value of `field` in `words`; reports an error if it is not there.
    pub fn chosen<T: Copy>(&self, name: &str, field: Field<'_>, words: &[(&str, T)]) -> Option<T> {
        let text = field.value.as_str().unwrap_or_default();
        let found = words.iter().find(|(word, _)| *word == text);
        if found.is_none() {
            let names = || words.iter().map(|(word, _)| *word);
            let hint = did_you_mean(text, names());
            let message = format!(
                "{}: expected {}, got {}{hint}",
                self.path_of(name),
                one_of(names()),
                show(field.value)
            );
            self.reader.report(field.line, message);
        }
        found.map(|(_, value)| *value)
    }

    /// Reports every unknown key of this table.
    pub fn finish(self) {
        let Some(table) = self.table else { return };
        for (name, item) in table
            .iter()
            .filter(|(name, _)| !self.known_keys.contains(name))
        {
            let span = table
                .key(name)
                .and_then(|key| key.span())
                .or_else(|| item.span());
            let line = span.map_or(self.line, |span| self.reader.line(span.start));
            let unknown = UnknownKey {
                section: self.path.clone(),
                name: shorten(name),
                is_table: item.is_table_like(),
            };
            let place = if self.path.is_empty() {
                "the file".to_owned()
            } else {
                format!("[{}]", self.path)
            };
            let known = self.known_keys.join(", ");
            let name = self.path_of(&shorten(name));
            self.reader.record(
                line,
                format!("{name}: unknown field; {place} may have {known}"),
                Some(unknown),
            );
        }
    }
}
