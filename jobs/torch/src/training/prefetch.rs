//! Batches that are made beside the training thread.

use evoring_runtime::KernelError;
use std::ops::Range;
use std::sync::mpsc::{Receiver, sync_channel};

/// Steps whose batches wait to be taken.
const AHEAD: usize = 2;

/// Makes what each step needs on a thread of its own, some steps ahead. Pictures are decoded and changed
/// there; nothing in it may compute with libtorch, whose settings belong to a thread.
#[derive(Debug)]
pub struct Prefetch<T> {
    ready: Receiver<Result<T, KernelError>>,
}

impl<T: Send + 'static> Prefetch<T> {
    /// Begins with the first of `steps`.
    pub fn new(
        steps: Range<u64>,
        mut make: impl FnMut(u64) -> Result<T, KernelError> + Send + 'static,
    ) -> Self {
        let (sender, ready) = sync_channel(AHEAD);
        std::thread::spawn(move || {
            for step in steps {
                let made = make(step);
                // Nobody takes it where the training has ended.
                if made.is_err() | sender.send(made).is_err() {
                    break;
                }
            }
        });
        Self { ready }
    }

    /// What the next step needs.
    ///
    /// # Errors
    /// The one of its making; one more step than were asked for is an error too.
    pub fn take(&mut self) -> Result<T, KernelError> {
        let ended = |_| KernelError::Unfit("the thread that makes batches has ended".to_owned());
        self.ready.recv().map_err(ended)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claim: what is made comes in its order up to the first error, which is passed on; the thread ends
    /// when nobody takes anything any more.
    #[test]
    fn steps_come_in_order() {
        let mut batches = Prefetch::new(3..9, |step| match step {
            7 => Err(KernelError::Unfit("step 7".to_owned())),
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
