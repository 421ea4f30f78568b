//! Background batch preparation.

use evoring_runtime::KernelError;
use std::ops::Range;
use std::sync::mpsc::{Receiver, sync_channel};

/// Number of training steps whose batches are prepared ahead.
const PREFETCH_DEPTH: usize = 2;

/// Prepares batches (decoding, augmentation) on a background thread, a few steps ahead. The
/// producer must not call libtorch, whose settings are thread-local.
#[derive(Debug)]
pub struct Prefetch<T> {
    ready: Receiver<Result<T, KernelError>>,
}

impl<T: Send + 'static> Prefetch<T> {
    /// Spawns a thread that prepares a batch with `make` for each training step in `steps`.
    pub fn new(
        steps: Range<u64>,
        mut make: impl FnMut(u64) -> Result<T, KernelError> + Send + 'static,
    ) -> Self {
        let (sender, ready) = sync_channel(PREFETCH_DEPTH);
        std::thread::spawn(move || {
            for step in steps {
                let made = make(step);
                // Sending fails once training has dropped the receiver.
                if made.is_err() | sender.send(made).is_err() {
                    break;
                }
            }
        });
        Self { ready }
    }

    /// Returns the next batch, blocking until it is ready.
    ///
    /// # Errors
    /// Returns an error if preparing the batch failed or all steps have been consumed.
    pub fn take(&mut self) -> Result<T, KernelError> {
        let ended = |_| KernelError::InvalidArgument("the prefetch thread has exited".to_owned());
        self.ready.recv().map_err(ended)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Batches arrive in order up to the first error, and the thread exits when the receiver is
    /// dropped.
    #[test]
    fn steps_come_in_order() {
        let mut batches = Prefetch::new(3..9, |step| match step {
            7 => Err(KernelError::InvalidArgument("step 7".to_owned())),
            _ => Ok(step),
        });
        let taken: Vec<u64> = (0..4).map(|_| batches.take().unwrap()).collect();
        assert_eq!(taken, [3, 4, 5, 6]);
        assert_eq!(batches.take().unwrap_err().to_string(), "step 7");
        assert!(batches.take().is_err());

        let alive = std::sync::Arc::new(());
        let held = alive.clone();
        drop(Prefetch::new(0..u64::MAX, move |_| {
            let _ = &held;
            Ok(())
        }));
        while std::sync::Arc::strong_count(&alive) > 1 {
            std::thread::yield_now();
        }
    }
}
