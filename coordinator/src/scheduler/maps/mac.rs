//! Lease authentication: an HMAC lets any later leader validate a lease without having seen it.

#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::work::Lease;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// Domain separator for the HMAC that authenticates leases.
const CONTEXT: &[u8] = b"evoring lease 1";

fn hash(key: &[u8; 32], lease: &Lease) -> Hmac<Sha256> {
    let fields = (
        lease.job,
        lease.demand,
        &lease.items,
        &lease.worker,
        lease.slot,
        lease.term,
        lease.number,
        lease.expiry_ms,
    );
    // Serializing plain data into a vector cannot fail, and HMAC accepts keys of any length.
    let bytes =
        postcard::to_allocvec(&fields).unwrap_or_else(|e| panic!("a lease does not encode: {e}"));
    let mut hash = <Hmac<Sha256> as KeyInit>::new_from_slice(key)
        .unwrap_or_else(|e| panic!("HMAC refuses a key: {e}"));
    hash.update(CONTEXT);
    hash.update(&bytes);
    hash
}

/// Returns the lease with its MAC set.
pub(super) fn sign(key: &[u8; 32], mut lease: Lease) -> Lease {
    lease.mac = hash(key, &lease).finalize().into_bytes().into();
    lease
}

/// Checks, in constant time, that a lease was signed with `key` and is unmodified.
pub(super) fn is_valid(key: &[u8; 32], lease: &Lease) -> bool {
    #[cfg(evoring_injected_bugs)]
    if is_injected(InjectedBug::ForgedLeaseAccepted) {
        return true;
    }
    hash(key, lease).verify_slice(&lease.mac).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::work::LeasedItem;
    use evoring_protocol::{Attempt, DemandId, ItemIndex, JobId, SlotIndex, Term, WorkerId};

    // Claim: the MAC covers every field of a lease and depends on the key.
    // Method: change each field in turn; verify with another key.
    #[test]
    fn every_field_is_covered() {
        let lease = sign(
            &[7; 32],
            Lease {
                job: JobId(1),
                demand: DemandId(2),
                items: vec![LeasedItem {
                    index: ItemIndex(3),
                    attempt: Attempt(1),
                }],
                worker: WorkerId::new("w1").unwrap(),
                slot: SlotIndex(0),
                term: Term(5),
                number: 9,
                expiry_ms: 1_000,
                mac: [0; 32],
            },
        );
        assert!(is_valid(&[7; 32], &lease));
        assert!(!is_valid(&[8; 32], &lease));
        let changes: [fn(&mut Lease); 9] = [
            |l| l.job.0 += 1,
            |l| l.demand.0 += 1,
            |l| l.items[0].index.0 += 1,
            |l| l.items.clear(),
            |l| l.worker = WorkerId::new("w2").unwrap(),
            |l| l.slot.0 += 1,
            |l| l.term.0 += 1,
            |l| l.number += 1,
            |l| l.expiry_ms += 1,
        ];
        for (number, change) in changes.iter().enumerate() {
            let mut changed = lease.clone();
            change(&mut changed);
            assert!(!is_valid(&[7; 32], &changed), "change {number}");
        }
    }
}
