//! Formatting of values in error messages.

use toml_edit::{Item, Value};

/// Maximum number of characters of a value quoted in an error message.
const MAX_SHOWN: usize = 60;

/// Converts a TOML integer or float item to a finite `f64`.
pub fn number(item: &Item) -> Option<f64> {
    item.as_value().and_then(value_number)
}

/// Converts a TOML integer or float value to a finite `f64`.
pub fn value_number(value: &Value) -> Option<f64> {
    let number = value
        .as_float()
        .or_else(|| value.as_integer().map(|value| value as f64));
    number.filter(|value| value.is_finite())
}

/// Formats a TOML item for an error message.
pub fn show(item: &Item) -> String {
    match item {
        Item::Value(Value::String(text)) => format!("{:?}", shorten(text.value())),
        Item::Value(Value::Integer(value)) => value.value().to_string(),
        Item::Value(Value::Float(value)) => value.value().to_string(),
        Item::Value(Value::Boolean(value)) => value.value().to_string(),
        Item::Value(Value::Datetime(_)) => "a date".to_owned(),
        Item::Value(Value::Array(array)) => {
            match array.iter().map(value_number).collect::<Option<Vec<f64>>>() {
                Some(values) if values.len() <= 4 => format!("{values:?}"),
                _ => format!("an array of {}", array.len()),
            }
        }
        Item::Value(Value::InlineTable(_)) | Item::Table(_) => "a table".to_owned(),
        Item::ArrayOfTables(tables) => format!("an array of {} tables", tables.len()),
        Item::None => "nothing".to_owned(),
    }
}

/// Truncates untrusted text and strips its control characters.
pub fn shorten(text: &str) -> String {
    let mut short: String = text
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_SHOWN)
        .collect();
    if text.chars().count() > MAX_SHOWN {
        short.push('…');
    }
    short
}

/// Formats alternatives as `"a", "b" or "c"`.
pub fn one_of<'w>(words: impl Iterator<Item = &'w str>) -> String {
    let words: Vec<String> = words.map(|word| format!("{word:?}")).collect();
    match words.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} or {last}", others.join(", ")),
        None => String::new(),
    }
}
