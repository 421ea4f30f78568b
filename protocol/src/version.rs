//! Protocol versions and compatibility rules.
//!
//! VERSION-1: within [`MIN_PROTOCOL_VERSION`]`..=`[`PROTOCOL_VERSION`], enum variants are only appended
//! and existing fields never change, so a message means the same to every build that knows it. Any
//! other change raises both ends of the range and [`crate::codec::FRAME_VERSION`].
//!
//! VERSION-2: a process is never sent a message that it cannot decode. The leader sends a worker
//! only messages of the protocol version in its hello, and uses features that other coordinators
//! must understand only once the records version shows that all of them do. The CLI does not know
//! the coordinator's version, so a coordinator rejects unknown requests explicitly.

/// Version of the messages in this crate; raised by any change of a message.
pub const PROTOCOL_VERSION: u16 = 10;
/// Oldest protocol version that this build supports.
pub const MIN_PROTOCOL_VERSION: u16 = 10;

/// Separator between the crate version and the protocol version in a build ID.
const SEPARATOR: &str = "+protocol.";
/// Maximum length of the crate version in a build ID.
const VERSION_BYTES: usize = 64;

/// Returns this build's ID, which processes exchange in their handshakes.
pub fn build_id() -> String {
    format!("{}{SEPARATOR}{PROTOCOL_VERSION}", env!("CARGO_PKG_VERSION"))
}

/// Reason why another build is incompatible with this one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The string is not a valid build ID.
    #[error("`{0}` is not a build ID: expected VERSION{SEPARATOR}NUMBER, such as `{example}`", example = build_id())]
    Malformed(String),
    /// The other build's protocol is too old.
    #[error("build {build} is too old: it speaks protocol {got}, build {own} speaks {MIN_PROTOCOL_VERSION} to {PROTOCOL_VERSION}", own = build_id())]
    TooOld {
        /// Build ID (crate and protocol version) of the incompatible peer.
        build: String,
        /// Protocol version of the other build.
        got: u16,
    },
    /// The other build's protocol is too new.
    #[error("build {build} is too new: it speaks protocol {got}, build {own} speaks {MIN_PROTOCOL_VERSION} to {PROTOCOL_VERSION}", own = build_id())]
    TooNew {
        /// Build ID (crate and protocol version) of the incompatible peer.
        build: String,
        /// Protocol version of the other build.
        got: u16,
    },
}

/// Returns the protocol version in another process's [build ID](build_id), if this build supports
/// it.
pub fn check_compatible(build: &str) -> Result<u16, BuildError> {
    let got = protocol_of(build)
        .ok_or_else(|| BuildError::Malformed(build.escape_debug().take(80).collect()))?;
    let build = build.to_owned();
    if got < MIN_PROTOCOL_VERSION {
        Err(BuildError::TooOld { build, got })
    } else if got > PROTOCOL_VERSION {
        Err(BuildError::TooNew { build, got })
    } else {
        Ok(got)
    }
}

/// Parses the protocol version from a build ID. Only the exact format of [`build_id`] is accepted.
fn protocol_of(build: &str) -> Option<u16> {
    let (version, number) = build.split_once(SEPARATOR)?;
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'.' || b == b'-';
    let is_version = (1..=VERSION_BYTES).contains(&version.len()) && version.bytes().all(allowed);
    let protocol: u16 = number.parse().ok()?;
    (is_version && protocol.to_string() == number).then_some(protocol)
}

#[cfg(test)]
mod tests {
    use super::*;

    // VERSION-1: compatibility depends on the protocol version, not the crate version, and
    // malformed build IDs are reported as such.
    #[test]
    fn compatibility_depends_on_protocol_version() {
        assert_eq!(check_compatible(&build_id()), Ok(PROTOCOL_VERSION));
        let other = |protocol: u16| format!("9.8.7-rc.1+protocol.{protocol}");
        for protocol in MIN_PROTOCOL_VERSION..=PROTOCOL_VERSION {
            assert_eq!(check_compatible(&other(protocol)), Ok(protocol));
        }
        let error = check_compatible(&other(PROTOCOL_VERSION + 1)).unwrap_err();
        assert!(
            error.to_string().contains("9.8.7-rc.1+protocol."),
            "{error}"
        );
        assert!(matches!(error, BuildError::TooNew { .. }), "{error}");
        let error = check_compatible(&other(MIN_PROTOCOL_VERSION - 1)).unwrap_err();
        assert!(matches!(error, BuildError::TooOld { .. }), "{error}");
        let long = format!("{}+protocol.{PROTOCOL_VERSION}", "1".repeat(65));
        for text in [
            "",
            "0.1.0",
            "+protocol.2",
            "0.1.0+protocol.",
            "0.1.0+protocol.+2",
            "0.1.0+protocol.02",
            "0.1.0+protocol.2 ",
            "0.1.0+protocol.65536",
            "0.1.0\n+protocol.2",
            "0.1.0+protocol.2+protocol.2",
            &long,
        ] {
            let error = check_compatible(text).unwrap_err();
            assert!(matches!(error, BuildError::Malformed(_)), "{text:?}");
            assert!(!error.to_string().contains('\n') && error.to_string().len() < 250);
        }
    }
}
