//! Reads agent commands on a background thread, so that stop requests take effect while the main
//! thread computes.

use anyhow::Context as _;
use evoring_protocol::codec::read_frame;
use evoring_protocol::executor::ExecutorCommand;
use std::collections::VecDeque;
use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// Maximum number of queued tasks. The agent sends one at a time, so exceeding this limit is an
/// agent bug and closes the connection.
const WAITING_TASKS: usize = 16;

/// A task from the agent, with its stop flag.
pub struct Task {
    /// Task ID assigned by the agent.
    pub number: u64,
    /// Agent's command to run map items or a training rank; never [`ExecutorCommand::Stop`].
    pub command: ExecutorCommand,
    /// Flag that is set when the task should stop.
    pub stop: Arc<AtomicBool>,
}

/// Spawns the thread that reads the agent's commands. The channel closes when the socket does.
pub fn open(socket: UnixStream) -> anyhow::Result<Receiver<Task>> {
    let (sender, receiver) = sync_channel(WAITING_TASKS);
    let thread = std::thread::Builder::new().name("inbox".to_owned());
    thread
        .spawn(move || read(socket, &sender))
        .context("cannot spawn the command reader thread")?;
    Ok(receiver)
}

fn read(socket: UnixStream, sender: &SyncSender<Task>) {
    let mut reader = BufReader::new(socket);
    let mut stops = StopFlags::default();
    loop {
        match read_frame::<ExecutorCommand>(&mut reader) {
            Ok(Some(ExecutorCommand::Stop { task })) => stops.stop(task),
            Ok(Some(command)) => {
                let (ExecutorCommand::RunItems { task, .. }
                | ExecutorCommand::RunRank { task, .. }
                | ExecutorCommand::Stop { task }) = &command;
                let number = *task;
                let task = Task {
                    number,
                    command,
                    stop: stops.add(number),
                };
                if sender.try_send(task).is_err() {
                    eprintln!(
                        "executor: cannot queue task {number}: {WAITING_TASKS} tasks are already queued, expected at most one"
                    );
                    break;
                }
            }
            Ok(None) => break,
            Err(error) => {
                eprintln!("executor: cannot read commands from the agent: {error}");
                break;
            }
        }
    }
    // The agent no longer reads results.
    stops.stop_all();
}

/// Stop flags of the tasks that may still be running or queued.
#[derive(Default)]
struct StopFlags {
    flags: VecDeque<(u64, Arc<AtomicBool>)>,
}

impl StopFlags {
    fn add(&mut self, task: u64) -> Arc<AtomicBool> {
        // Keep the queued tasks plus the running one; older tasks have completed.
        self.flags.truncate(WAITING_TASKS + 1);
        let flag = Arc::new(AtomicBool::new(false));
        self.flags.push_front((task, flag.clone()));
        flag
    }

    /// Sets the stop flag of `task`. Has no effect if the task has already completed.
    fn stop(&self, task: u64) {
        for (_, flag) in self.flags.iter().filter(|(number, _)| *number == task) {
            flag.store(true, Ordering::Release);
        }
    }

    fn stop_all(&self) {
        self.flags
            .iter()
            .for_each(|(_, flag)| flag.store(true, Ordering::Release));
    }
}
