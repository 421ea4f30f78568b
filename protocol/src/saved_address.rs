//! Persists listen addresses across restarts, one small file per address.

use std::net::SocketAddr;
use std::path::Path;

/// Returns the address saved in `file`, provided that `address` has port 0 and the same IP. The
/// saved port may be in use by now.
pub fn load(file: &Path, address: SocketAddr) -> Option<SocketAddr> {
    let text = std::fs::read_to_string(file).ok()?;
    let last: SocketAddr = text.trim().parse().ok()?;
    (address.port() == 0 && last.ip() == address.ip()).then_some(last)
}

/// Saves `address` to `file` for the next start.
///
/// # Errors
/// Returns an error if the file cannot be written. The only consequence is that the next start
/// picks another port.
pub fn save(file: &Path, address: SocketAddr) -> std::io::Result<()> {
    std::fs::write(file, format!("{address}\n"))
}
