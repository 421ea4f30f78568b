//! Inherited file descriptors: the two passed by the agent, and any leaked by the worker's parent
//! process.
#![expect(
    unsafe_code,
    reason = "only the kernel knows which descriptors a process has inherited"
)]

use anyhow::Context as _;
use rustix::fs::{FileType, fstat};
use rustix::io::{FdFlags, fcntl_setfd};
use std::os::fd::{BorrowedFd, FromRawFd as _, OwnedFd, RawFd};

/// Descriptor of the socket that carries frames to and from the agent.
const SOCKET: RawFd = 3;
/// Descriptor of the lifeline: a pipe that reaches EOF when the parent agent exits.
const LIFELINE: RawFd = 4;

/// Takes the inherited agent socket and parent-exit pipe. Call once, before opening any file.
pub fn take() -> anyhow::Result<(OwnedFd, OwnedFd)> {
    let socket = take_one(SOCKET, FileType::Socket, "agent socket")?;
    let lifeline = take_one(LIFELINE, FileType::Fifo, "lifeline pipe")?;
    close_on_exec()
        .context("cannot set close-on-exec on inherited file descriptors (/proc/self/fd)")?;
    Ok((socket, lifeline))
}

/// Marks inherited descriptors close-on-exec: an open file or directory would let a user program
/// escape its sandbox.
fn close_on_exec() -> anyhow::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let number: RawFd = entry?.file_name().to_string_lossy().parse()?;
        if number >= SOCKET {
            // SAFETY: borrowed for a call that fails if the descriptor is not open.
            fcntl_setfd(unsafe { BorrowedFd::borrow_raw(number) }, FdFlags::CLOEXEC)?;
        }
    }
    Ok(())
}

fn take_one(number: RawFd, kind: FileType, what: &str) -> anyhow::Result<OwnedFd> {
    let hint = || {
        format!(
            "invalid file descriptor {number} ({what}); executors must be started by `evoring-worker`"
        )
    };
    // SAFETY: borrowed for calls that fail if the descriptor is not open.
    let file = unsafe { BorrowedFd::borrow_raw(number) };
    let status = fstat(file).with_context(hint)?;
    let found = FileType::from_raw_mode(status.st_mode);
    // The descriptor may have been leaked by another parent, such as make's jobserver pipe.
    anyhow::ensure!(
        found == kind,
        "{}: expected {kind:?}, found {found:?}",
        hint()
    );
    // SAFETY: the descriptor is open, as just checked, and has no other owner in this process:
    // `take` is called once, before any other file is opened.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}
