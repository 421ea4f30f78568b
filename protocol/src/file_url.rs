//! Converts between paths and the `file:` URLs of local blob stores.

/// Maximum path length on Linux (`PATH_MAX`).
const PATH_BYTES: usize = 4_096;

/// Returns the `file:` URL of an absolute directory path.
pub fn from_path(path: &str) -> String {
    let mut url = String::from("file://");
    for byte in path.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'/' | b'-' | b'_' | b'.' | b'~' => {
                url.push(char::from(byte))
            }
            other => url.push_str(&format!("%{other:02X}")),
        }
    }
    url
}

/// Returns the absolute path of a `file:` URL, or `None` if the URL has another scheme, names a
/// host, is too long, or is not percent-encoded UTF-8.
pub fn to_path(url: &str) -> Option<String> {
    let text = url.strip_prefix("file://")?;
    let mut bytes = text.bytes();
    let mut path = Vec::with_capacity(text.len());
    while let Some(byte) = bytes.next() {
        path.push(match byte {
            b'%' => {
                let mut digit = || char::from(bytes.next()?).to_digit(16);
                u8::try_from(digit()? * 16 + digit()?).ok()?
            }
            other => other,
        });
    }
    let path = String::from_utf8(path).ok()?;
    (path.len() <= PATH_BYTES && path.starts_with('/') && !path.contains('\0')).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Every absolute path round-trips through its URL, which is plain ASCII.
        #[test]
        fn paths_come_back(path in "/[^\0]{0,40}") {
            let url = from_path(&path);
            prop_assert!(url.is_ascii() && !url.contains(' '), "{}", url);
            prop_assert_eq!(to_path(&url), Some(path));
        }

        /// Parsing arbitrary text as a `file:` URL never panics.
        #[test]
        fn reading_never_panics(text in "(file://)?/?[%0-9a-zé]{0,20}") {
            let _ = to_path(&text);
        }
    }

    /// URLs that do not name a local directory are rejected.
    #[test]
    fn others_are_refused() {
        for url in [
            "",
            "/x",
            "s3://bucket",
            "file://host/x",
            "file:///%2",
            "file:///%zz",
            "file:///%ff",
            "file:///%00",
        ] {
            assert_eq!(to_path(url), None, "{url}");
        }
    }
}
