//! Shutdown triggers: signals, and EOF on a pipe that closes when the parent process exits.

use anyhow::Context as _;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

/// Time limit for a graceful shutdown, after which the process exits with status 1.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a receiver that resolves with the reason when shutdown is requested. Forces an exit if
/// the shutdown then hangs.
pub(super) fn shutdown_signal(lifeline: Option<u32>) -> anyhow::Result<oneshot::Receiver<String>> {
    let (sender, receiver) = oneshot::channel();
    let mut terminate =
        signal(SignalKind::terminate()).context("cannot install the SIGTERM handler")?;
    let mut interrupt =
        signal(SignalKind::interrupt()).context("cannot install the SIGINT handler")?;
    let pipe = lifeline.map(watch).transpose()?;
    tokio::spawn(async move {
        let cut = async {
            match pipe {
                Some(pipe) => pipe.await.unwrap_or(()),
                None => std::future::pending().await,
            }
        };
        let reason = tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
            () = cut => "the parent process exited",
        };
        // The receiver is dropped only if the process is already shutting down.
        let _ = sender.send(reason.to_owned());
        tokio::time::sleep(STOP_TIMEOUT).await;
        tracing::error!("shutdown timed out after {STOP_TIMEOUT:?}");
        std::process::exit(1);
    });
    Ok(receiver)
}

/// Returns a receiver that resolves when the pipe inherited from the parent process closes.
fn watch(descriptor: u32) -> anyhow::Result<oneshot::Receiver<()>> {
    // Opening the pipe through `/proc` avoids taking ownership of a raw file descriptor.
    let path = format!("/proc/self/fd/{descriptor}");
    let mut pipe =
        File::open(&path).with_context(|| format!("--lifeline-fd {descriptor}: {path}"))?;
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new()
        .name("evoring-lifeline".to_owned())
        .spawn(move || {
            let mut bytes = [0u8; 64];
            loop {
                match pipe.read(&mut bytes) {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(_) => break,
                }
            }
            // The receiver is dropped if the process is already shutting down.
            let _ = sender.send(());
        })?;
    Ok(receiver)
}
