//! Invariant 13: queue lengths are bounded.

use super::super::world::World;
use super::{CheckResult, Violation};

const NAME: &str = "bounds";
/// Maximum pending disk writes per coordinator. Pending writes are batched, so only a stalled disk
/// grows this queue.
const WAITING_WRITES: usize = 16_384;
/// Maximum unacknowledged reports per agent.
const UNACKNOWLEDGED: usize = 4_096;
/// Maximum pending client requests per coordinator.
const TICKETS: usize = 4_096;

/// Checks the length of every queue against its bound.
pub(in super::super) fn check(world: &World) -> CheckResult {
    for (index, host) in world.hosts.iter().enumerate() {
        let Some(process) = &host.process else {
            continue;
        };
        let writes = process.waiting_writes();
        within("pending writes", index, writes, WAITING_WRITES)?;
        within("pending requests", index, process.tickets.len(), TICKETS)?;
    }
    for (index, agent) in world.agents.iter().enumerate() {
        let waiting = agent.core.as_ref().map_or(0, |core| core.outbox_len());
        within("unacknowledged reports", index, waiting, UNACKNOWLEDGED)?;
    }
    Ok(())
}

fn within(what: &str, who: usize, length: usize, bound: usize) -> CheckResult {
    if length <= bound {
        return Ok(());
    }
    let what = format!("{length} {what} on node {who}, expected at most {bound}");
    Err(Violation::new(NAME, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    // A queue length at the bound passes; one above it is a violation.
    #[test]
    fn too_long_queues_are_found() {
        within("requests", 1, TICKETS, TICKETS).unwrap();
        let found = within("requests", 1, TICKETS + 1, TICKETS).unwrap_err();
        assert_eq!(
            found.to_string(),
            "bounds: 4097 requests on node 1, expected at most 4096"
        );
    }
}
