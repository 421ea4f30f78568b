//! Resolution and rewriting of the paths in a job file.

use super::input::{Input, InputKind};
use evoring_protocol::Digest;
use std::path::{Component, Path};
use toml_edit::{DocumentMut, value};

/// Returns the job file text with the relative paths among `inputs` joined to `folder`.
pub(super) fn resolve(
    file: &str,
    text: &str,
    folder: &str,
    mut inputs: Vec<Input>,
) -> Result<String, String> {
    inputs.retain(|input| input.kind == InputKind::Path && input.path.is_relative());
    let mut text = text.to_owned();
    for input in inputs {
        let Input {
            section,
            field,
            line,
            path,
            ..
        } = &input;
        let error = |reason| format!("{file}:{line}: {section}.{field}: {reason}");
        reject_tilde(path).map_err(error)?;
        // Both parts are UTF-8, so the conversion is lossless.
        let absolute = Path::new(folder).join(path);
        text = replace_field(&text, &input, &absolute.to_string_lossy());
    }
    Ok(text)
}

/// Prefix of a reference to an uploaded file.
const BLOB_PREFIX: &str = "blob:";

/// Parses a `blob:DIGEST` reference to an uploaded file.
pub fn parse_blob_ref(text: &str) -> Option<Digest> {
    text.strip_prefix(BLOB_PREFIX)?.parse().ok()
}

/// Returns the job file with one field replaced, preserving line numbers.
pub fn replace_field(text: &str, place: &Input, field_text: &str) -> String {
    let Ok(mut document) = text.parse::<DocumentMut>() else {
        return text.to_owned();
    };
    let table = document.get_mut(&place.section);
    let table = table.and_then(|item| item.as_table_like_mut());
    if let Some(item) = table.and_then(|table| table.get_mut(place.field)) {
        *item = value(field_text);
    }
    document.to_string()
}

/// Rejects a path whose first component is `~`.
pub fn reject_tilde(path: &Path) -> Result<(), String> {
    if path.components().next() != Some(Component::Normal("~".as_ref())) {
        return Ok(());
    }
    Err(format!(
        "expected a path without `~`, got {:?}: only a shell expands it; use the full path (or ./~ for a directory of that name)",
        path.display().to_string()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Only paths that a shell would expand are rejected.
    #[test]
    fn only_a_leading_tilde_counts() {
        for path in ["~", "~/x", "~/"] {
            let message = reject_tilde(Path::new(path)).unwrap_err();
            assert!(message.contains("the full path"), "{message}");
        }
        for path in ["./~/x", "/~/x", "x/~", "~x", "backup~", ""] {
            reject_tilde(Path::new(path)).unwrap();
        }
    }
}
