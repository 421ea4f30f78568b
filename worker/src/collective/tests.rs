//! Tests in which ranks are threads, each with its own mapping and real sockets. Separate
//! processes, including killed ones, are tested with the real executor in `tests/executor.rs`.

use super::layout::Layout;
use super::shm::{Settings, ShmCollective};
use super::{Collective, CollectiveError, hosts, rendezvous};
use evoring_protocol::tree::tree_sum;
use std::io::{Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

/// Returns a gang rendezvous secret that is unique across concurrent tests and test runs.
fn secret() -> [u8; 32] {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!(
        "{} {}",
        std::process::id(),
        NEXT.fetch_add(1, Ordering::Relaxed)
    );
    evoring_protocol::Digest::of(name.as_bytes()).0
}

fn settings(rank: u32, world_size: u32, shards: u32, length: usize, secret: [u8; 32]) -> Settings {
    let timeout = Duration::from_secs(20);
    Settings {
        rank,
        world_size,
        join_timeout: Duration::from_secs(10),
        timeout,
        ..Settings::new(shards, length, secret)
    }
}

/// Runs `member` concurrently on every rank and returns the results in rank order.
fn gang<T: Send>(
    world_size: u32,
    shards: u32,
    length: usize,
    member: impl Fn(ShmCollective) -> T + Sync,
) -> Vec<T> {
    let secret = secret();
    let run = |rank| {
        member(ShmCollective::join(&settings(rank, world_size, shards, length, secret)).unwrap())
    };
    thread::scope(|scope| {
        let run = &run;
        let threads: Vec<_> = (0..world_size)
            .map(|rank| scope.spawn(move || run(rank)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// Returns a test value. Magnitudes vary so that sums depend on the order of addition.
fn value(round: u32, shard: u32, element: usize) -> f32 {
    let mixed = (round.wrapping_mul(2_654_435_761) ^ shard.wrapping_mul(40_503))
        .wrapping_add(element as u32 * 977);
    let scale = [1e-3, 1.0, 1e4, 1e8][(mixed % 4) as usize];
    scale * ((mixed % 2003) as f32 - 1000.0)
}

fn expected(round: u32, shards: u32, length: usize) -> Vec<f32> {
    let part = |shard| {
        (0..length)
            .map(|element| value(round, shard, element))
            .collect()
    };
    let parts: Vec<Vec<f32>> = (0..shards).map(part).collect();
    let parts: Vec<&[f32]> = parts.iter().map(Vec::as_slice).collect();
    let mut sum = vec![0.0; length];
    tree_sum(&parts, 0..length, &mut sum);
    sum
}

fn write_shards(member: &mut ShmCollective, round: u32) {
    for shard in member.shards() {
        for (element, out) in member.shard_buffer(shard).iter_mut().enumerate() {
            *out = value(round, shard, element);
        }
    }
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

/// COLLECTIVE-1: all-reduce is bit-identical to the single-process tree sum for every number of
/// ranks and shards, over back-to-back rounds.
#[test]
fn all_reduce_is_bit_identical_to_one_process() {
    for shards in [1, 2, 4, 8] {
        for world_size in (1..=4).filter(|world_size| *world_size <= shards) {
            let length = [1, 17, 1000, 4099][(shards + world_size) as usize % 4];
            gang(world_size, shards, length, |mut member| {
                for round in 0..50 {
                    let expected = expected(round, shards, length);
                    write_shards(&mut member, round);
                    assert_eq!(
                        bits(member.all_reduce().unwrap()),
                        bits(&expected),
                        "{world_size} ranks, {shards} shards"
                    );
                }
            });
        }
    }
}

/// The ranges that ranks sum in an all-reduce cover the buffer, even if it is very short.
#[test]
fn slices_cover_all_elements() {
    for length in [1, 15, 16, 17, 64, 1001] {
        let layout = Layout::new(4, 4, length).unwrap();
        let slices = (0..4).flat_map(|rank| layout.slice(rank));
        assert!(slices.eq(0..length), "{length}");
    }
}

/// All-gather and broadcast deliver the right values to every rank, including empty inputs and
/// inputs larger than the result area, and can be mixed with other operations.
#[test]
fn gathers_and_broadcasts() {
    gang(3, 4, 20, |mut member| {
        let rank = member.rank();
        for (round, length) in [0, 1, 5, 10, 100].into_iter().enumerate() {
            let own: Vec<f32> = (0..length)
                .map(|element| (100 * rank + element) as f32)
                .collect();
            let mut all = vec![0.0; 3 * length as usize];
            member.all_gather(&own, &mut all).unwrap();
            let expected: Vec<f32> = (0..3)
                .flat_map(|rank| (0..length).map(move |element| (100 * rank + element) as f32))
                .collect();
            assert_eq!(all, expected);
            let root = round as u32 % 3;
            let mut values = own;
            member.broadcast(root, &mut values).unwrap();
            assert_eq!(
                values,
                expected[(root * length) as usize..][..length as usize]
            );
            member.barrier().unwrap();
            write_shards(&mut member, round as u32);
            member.all_reduce().unwrap();
        }
    });
}

/// No rank passes a barrier before all have arrived.
#[test]
fn a_barrier_waits_for_all() {
    let arrived = AtomicU32::new(0);
    gang(4, 4, 1, |mut member| {
        for round in 1..=200 {
            arrived.fetch_add(1, Ordering::SeqCst);
            member.barrier().unwrap();
            assert!(arrived.load(Ordering::SeqCst) >= 4 * round);
        }
    });
}

/// COLLECTIVE-2, COLLECTIVE-3: when any rank exits, the operations of all others abort within 2 s,
/// even while sleeping at a barrier, and later operations fail too.
#[test]
fn a_vanished_member_aborts_all_others() {
    for vanishing in 0..4 {
        let ends = gang(4, 4, 100, |mut member| {
            write_shards(&mut member, 0);
            member.all_reduce().unwrap();
            if member.rank() == vanishing {
                return None;
            }
            let begin = Instant::now();
            let error = member.all_reduce().map(|_| ()).unwrap_err();
            assert!(matches!(&error, CollectiveError::Aborted { .. }), "{error}");
            assert!(member.barrier().is_err());
            Some((begin.elapsed(), error.to_string()))
        });
        let ends: Vec<(Duration, String)> = ends.into_iter().flatten().collect();
        assert_eq!(ends.len(), 3);
        assert!(
            ends.iter().all(|(time, _)| *time < Duration::from_secs(2)),
            "{ends:?}"
        );
        // Every error names the original rank, even if another rank exits first in response.
        assert!(
            ends.iter()
                .all(|(_, message)| message.contains(&format!("rank {vanishing} disconnected"))),
            "{ends:?}"
        );
    }
}

/// A rank can exit right after its last operation without failing it for the others.
#[test]
fn rank_may_exit_after_last_operation() {
    for round in 0..100 {
        let sums = gang(4, 4, 33, |mut member| {
            write_shards(&mut member, round);
            member.all_reduce().map(bits).unwrap()
        });
        assert!(sums.iter().all(|sum| *sum == bits(&expected(round, 4, 33))));
    }
}

/// The stop flag interrupts both a barrier wait and a wait for ranks to join.
#[test]
fn stop_interrupts_every_wait() {
    let secret = secret();
    let alone = settings(0, 2, 2, 10, secret);
    let stop = alone.stop.clone();
    let waiting = thread::spawn(move || ShmCollective::join(&alone).unwrap_err());
    stop.store(true, Ordering::Release);
    assert!(matches!(
        waiting.join().unwrap(),
        CollectiveError::Aborted { .. }
    ));

    let (first, second) = (settings(0, 2, 2, 10, secret), settings(1, 2, 2, 10, secret));
    let stop = first.stop.clone();
    let (joined, is_joined) = channel();
    let waiting = thread::spawn(move || {
        let mut member = ShmCollective::join(&first).unwrap();
        joined.send(()).unwrap();
        member.barrier().unwrap_err()
    });
    let mut member = ShmCollective::join(&second).unwrap();
    is_joined.recv().unwrap();
    stop.store(true, Ordering::Release);
    assert!(
        waiting
            .join()
            .unwrap()
            .to_string()
            .contains("stop requested")
    );
    assert!(member.barrier().unwrap_err().can_retry());
}

/// Joining and barriers time out if live ranks never arrive.
#[test]
fn waits_time_out() {
    let timeout = Duration::from_millis(100);
    let secret = secret();
    let error = ShmCollective::join(&Settings {
        join_timeout: timeout,
        ..settings(0, 2, 2, 1, secret)
    })
    .unwrap_err();
    assert!(
        matches!(&error, CollectiveError::TimedOut { waited, .. } if *waited >= timeout),
        "{error}"
    );
    let error = ShmCollective::join(&Settings {
        join_timeout: timeout,
        ..settings(1, 2, 2, 1, secret)
    })
    .unwrap_err();
    assert!(
        matches!(&error, CollectiveError::TimedOut { .. }),
        "{error}"
    );
    let first = thread::spawn(move || {
        ShmCollective::join(&Settings {
            timeout,
            ..settings(0, 2, 2, 1, secret)
        })
        .unwrap()
    });
    let _late = ShmCollective::join(&settings(1, 2, 2, 1, secret)).unwrap();
    let error = first.join().unwrap().barrier().unwrap_err();
    assert!(
        matches!(&error, CollectiveError::TimedOut { .. }),
        "{error}"
    );
}

/// A client without the secret is disconnected without receiving data, cannot block the rendezvous,
/// and cannot impersonate a rank.
#[test]
fn unauthenticated_client_is_rejected() {
    let (secret, wrong) = (secret(), secret());
    assert_ne!(
        rendezvous::address(&secret).unwrap().as_abstract_name(),
        rendezvous::address(&wrong).unwrap().as_abstract_name()
    );
    let first = thread::spawn(move || {
        ShmCollective::join(&settings(0, 2, 2, 10, secret)).map(|mut member| member.barrier())
    });
    let connect = || loop {
        match UnixStream::connect_addr(&rendezvous::address(&secret).unwrap()) {
            Ok(stream) => return stream,
            Err(_) => thread::yield_now(),
        }
    };
    let _silent = connect();
    let mut forged = rendezvous::hello(&secret, 0);
    forged[4..8].copy_from_slice(&1u32.to_le_bytes());
    for bytes in [
        rendezvous::hello(&wrong, 1),
        forged,
        [0x5a; rendezvous::HELLO_BYTES],
    ] {
        let mut stranger = connect();
        stranger.write_all(&bytes).unwrap();
        stranger
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let mut rest = Vec::new();
        stranger.read_to_end(&mut rest).unwrap();
        assert!(rest.is_empty());
    }
    let mut second = ShmCollective::join(&settings(1, 2, 2, 10, secret)).unwrap();
    second.barrier().unwrap();
    first.join().unwrap().unwrap().unwrap();
}

/// A listener at the rendezvous address that does not know the secret is rejected.
#[test]
fn a_false_first_rank_is_refused() {
    let secret = secret();
    let listener =
        std::os::unix::net::UnixListener::bind_addr(&rendezvous::address(&secret).unwrap())
            .unwrap();
    let member =
        thread::spawn(move || ShmCollective::join(&settings(1, 2, 2, 10, secret)).unwrap_err());
    let (stream, _) = listener.accept().unwrap();
    let file = rustix::fs::memfd_create("evoring-test", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    rendezvous::send_reply(&stream, &[0; 32], std::os::fd::AsFd::as_fd(&file)).unwrap();
    let error = member.join().unwrap();
    assert!(matches!(&error, CollectiveError::Refused(_)), "{error}");
}

/// Ranks with mismatched layouts fail to join, and mismatched operations fail on all ranks instead
/// of mixing values.
#[test]
fn disagreement_is_refused() {
    let secret = secret();
    let first = thread::spawn(move || {
        ShmCollective::join(&settings(0, 2, 2, 100, secret)).and_then(|mut member| member.barrier())
    });
    let error = ShmCollective::join(&settings(1, 2, 2, 101, secret)).unwrap_err();
    assert!(matches!(&error, CollectiveError::Refused(_)), "{error}");
    assert!(matches!(
        first.join().unwrap().unwrap_err(),
        CollectiveError::Aborted { .. }
    ));

    let errors = gang(2, 2, 10, |mut member| {
        let mut values = vec![0.0; 4 + member.rank() as usize];
        member.broadcast(0, &mut values).unwrap_err()
    });
    assert!(
        errors
            .iter()
            .any(|error| matches!(error, CollectiveError::Refused(_))),
        "{errors:?}"
    );
    for (world_size, shards, length) in [
        (0, 1, 1),
        (2, 1, 1),
        (1, 3, 1),
        (1, 1, 0),
        (1, 1, usize::MAX),
        (1, 1 << 31, 1 << 40),
    ] {
        let error =
            ShmCollective::join(&settings(0, world_size, shards, length, secret)).unwrap_err();
        assert!(matches!(&error, CollectiveError::Refused(_)), "{error}");
    }
}

/// Spawns a fake agent that relays traffic between the simulated hosts of a gang.
fn links(name: &str) -> thread::JoinHandle<()> {
    let address = std::os::unix::net::SocketAddr::from_abstract_name(name).unwrap();
    let listener = std::os::unix::net::UnixListener::bind_addr(&address).unwrap();
    thread::spawn(move || {
        let mut waiting: std::collections::BTreeMap<Vec<u8>, UnixStream> = Default::default();
        loop {
            let (mut stream, _) = listener.accept().unwrap();
            let mut header = [0; hosts::LINK_HEADER_BYTES];
            if stream.read_exact(&mut header).is_err() {
                return;
            }
            let (gang, pair) = header.split_at(32);
            let other = [gang, &pair[4..], &pair[..4]].concat();
            let Some(mut other) = waiting.remove(&other) else {
                waiting.insert(header.to_vec(), stream);
                continue;
            };
            for end in [&mut stream, &mut other] {
                end.write_all(&[hosts::LINKED]).unwrap();
            }
            for (mut from, mut to) in [
                (stream.try_clone().unwrap(), other.try_clone().unwrap()),
                (other, stream),
            ] {
                thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    })
}

/// COLLECTIVE-1: all-reduce over two or three hosts, of equal or unequal size, is bit-identical to
/// one host. All-gather and broadcast work across hosts, and a rank's exit is noticed on other
/// hosts.
#[test]
fn multi_host_matches_single_host() {
    let name = format!("evoring-test-links-{}", std::process::id());
    let agent = links(&name);
    let length = 4099;
    for ranks in [
        vec![1, 1],
        vec![2, 2],
        vec![3, 1],
        vec![1, 3],
        vec![1, 2, 1],
    ] {
        let (secret, world_size) = (secret(), ranks.iter().sum::<u32>());
        let shards = world_size.next_power_of_two();
        let gang = hosts::GangHosts {
            ranks,
            links: name.clone(),
        };
        let member = |rank: u32| {
            let settings = settings(rank, world_size, shards, length, secret);
            let mut member = hosts::MultiHostCollective::join(&settings, &gang).unwrap();
            for round in 0..5 {
                for shard in member.shards() {
                    let buffer = member.shard_buffer(shard).iter_mut().enumerate();
                    buffer.for_each(|(element, out)| *out = value(round, shard, element));
                }
                let sum = member.all_reduce().unwrap();
                assert_eq!(
                    bits(sum),
                    bits(&expected(round, shards, length)),
                    "{gang:?}"
                );
                let mut all = vec![0.0; 2 * world_size as usize];
                let own = [rank as f32, round as f32];
                member.all_gather(&own, &mut all).unwrap();
                let gathered = (0..world_size).flat_map(|rank| [rank as f32, round as f32]);
                assert!(all.iter().copied().eq(gathered), "{gang:?}: {all:?}");
                for root in 0..world_size {
                    let mut values = [(100 * rank) as f32; 3];
                    member.broadcast(root, &mut values).unwrap();
                    assert_eq!(values, [(100 * root) as f32; 3], "{gang:?}");
                }
                member.barrier().unwrap();
            }
            if rank + 1 == world_size {
                return;
            }
            let error = member.all_reduce().unwrap_err();
            assert!(
                error.can_retry() && error.to_string().contains("disconnected"),
                "{error}"
            );
        };
        thread::scope(|scope| {
            let member = &member;
            for rank in 0..world_size {
                scope.spawn(move || member(rank));
            }
        });
    }
    // An empty connection stops the fake agent.
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
    drop(UnixStream::connect_addr(&address).unwrap());
    agent.join().unwrap();
}
