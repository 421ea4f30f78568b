//! Truncation of strings to the protocol's length limit.

use evoring_protocol::limits::TEXT_BYTES;
use evoring_protocol::work::WorkError;

/// Truncates `text` to [`TEXT_BYTES`] at a character boundary, marking the cut with an ellipsis.
pub fn truncate_text(mut text: String) -> String {
    if text.len() > TEXT_BYTES {
        let end = text.floor_char_boundary(TEXT_BYTES - '…'.len_utf8());
        text.truncate(end);
        text.push('…');
    }
    text
}

/// Truncates the message of `error` to the same limit as [`truncate_text`].
pub fn truncate_error(error: WorkError) -> WorkError {
    WorkError {
        message: truncate_text(error.message),
        ..error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Long strings are truncated at a character boundary, and short ones are unchanged.
    #[test]
    fn long_texts_are_cut() {
        let text = truncate_text("é".repeat(TEXT_BYTES));
        assert!(text.len() <= TEXT_BYTES && text.ends_with('…'));
        let whole = "é".repeat(TEXT_BYTES / 2);
        assert_eq!(truncate_text(whole.clone()), whole);
    }
}
