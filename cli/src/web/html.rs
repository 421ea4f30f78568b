//! HTML building. Only literals are added unescaped, so untrusted text cannot become markup.

use std::fmt::{Display, Write};

/// An HTML string builder.
#[derive(Debug, Default)]
pub struct Html(String);

impl Html {
    /// Appends markup without escaping.
    pub fn raw(&mut self, markup: &str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Appends escaped text.
    pub fn text(&mut self, text: impl Display) -> &mut Self {
        // Writing to a `String` cannot fail.
        let _ = write!(Escaped(&mut self.0), "{text}");
        self
    }

    /// Appends an element containing escaped text; `tag` is its name and attributes.
    pub fn element(&mut self, tag: &str, text: impl Display) -> &mut Self {
        let name = tag.split(' ').next().unwrap_or(tag);
        self.raw("<").raw(tag).raw(">").text(text);
        self.raw("</").raw(name).raw(">")
    }

    /// Appends a table row.
    pub fn row(&mut self, cells: &[&dyn Display]) -> &mut Self {
        self.raw("<tr>");
        for cell in cells {
            self.element("td", cell);
        }
        self.raw("</tr>")
    }

    /// Returns the HTML built so far.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

struct Escaped<'a>(&'a mut String);

impl Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for c in text.chars() {
            match c {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                '\'' => self.0.push_str("&#39;"),
                c => self.0.push(c),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Text is escaped for use in both elements and attributes.
    #[test]
    fn text_stays_text() {
        let mut html = Html::default();
        html.element("a href=\"/\"", "<script>alert('&')</script>\"");
        assert_eq!(
            html.as_str(),
            "<a href=\"/\">&lt;script&gt;alert(&#39;&amp;&#39;)&lt;/script&gt;&quot;</a>"
        );
    }
}
