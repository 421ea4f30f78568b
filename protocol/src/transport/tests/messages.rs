//! Tests of message delivery, size limits and stream termination.

use super::*;
use crate::client::{ClientReply, ClientRequest};
use crate::codec::{CodecError, FRAME_VERSION, FrameKind};
use crate::limits;
use crate::worker::{WorkerCommand, WorkerReport};

/// Creates a message with a payload of `bytes` bytes.
fn chunk(bytes: usize) -> ClientReply {
    let content = (0..bytes).map(|index| (index * 31 % 251) as u8).collect();
    ClientReply::BlobChunk(content)
}

/// Requests and replies arrive in order, followed by a clean end of stream.
#[tokio::test]
async fn request_and_reply() {
    let pair = Pair::new().await;
    let (mut sender, mut receiver) = pair.worker.open().await.unwrap();
    sender.send(&ClientRequest::Jobs).await.unwrap();
    sender.send(&ClientRequest::Workers).await.unwrap();
    sender.finish();

    let (mut replies, mut requests) = pair.coordinator.accept().await.unwrap();
    assert_eq!(requests.receive().await.unwrap(), Some(ClientRequest::Jobs));
    assert_eq!(
        requests.receive().await.unwrap(),
        Some(ClientRequest::Workers)
    );
    assert_eq!(requests.receive::<ClientRequest>().await.unwrap(), None);
    replies.send(&ClientReply::Done).await.unwrap();
    replies.finish_and_wait().await.unwrap();
    pair.coordinator.close("served");

    assert_eq!(receiver.receive().await.unwrap(), Some(ClientReply::Done));
    assert_eq!(receiver.receive::<ClientReply>().await.unwrap(), None);
    let error = pair.worker.closed().await.to_string();
    assert!(error.ends_with("closed the connection: served"), "{error}");
}

/// The server side of a connection can open streams too.
#[tokio::test]
async fn the_listening_side_opens_too() {
    let pair = Pair::new().await;
    let (mut sender, _) = pair.coordinator.open().await.unwrap();
    let command = WorkerCommand::Acknowledge { sequence: 7 };
    sender.send(&command).await.unwrap();
    let (_, mut receiver) = pair.worker.accept().await.unwrap();
    assert_eq!(receiver.receive().await.unwrap(), Some(command));
}

/// Messages of 2 MiB (the stream window) and just below their kind's limit arrive intact.
#[tokio::test]
async fn large_messages_pass() {
    let pair = Pair::new().await;
    let (mut sender, _) = pair.worker.open().await.unwrap();
    let messages = [chunk(2 << 20), chunk(limits::CLIENT_REPLY_BYTES - 8)];
    let receive = async {
        let (_, mut receiver) = pair.coordinator.accept().await.unwrap();
        let first = receiver.receive::<ClientReply>().await.unwrap().unwrap();
        [first, receiver.receive().await.unwrap().unwrap()]
    };
    let send = async {
        for message in &messages {
            sender.send(message).await.unwrap();
        }
    };
    let (received, ()) = tokio::join!(receive, send);
    // Not `assert_eq!`, which would print all the bytes on failure.
    assert!(received == messages);
}

/// An oversized message is rejected by the sender, and the stream remains usable.
#[tokio::test]
async fn oversized_message_is_not_sent() {
    let pair = Pair::new().await;
    let (mut sender, _) = pair.worker.open().await.unwrap();
    let error = sender
        .send(&chunk(limits::CLIENT_REPLY_BYTES))
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("the ClientReply limit of 4194304"),
        "{error}"
    );
    sender.send(&ClientReply::Done).await.unwrap();
    let (_, mut receiver) = pair.coordinator.accept().await.unwrap();
    assert_eq!(receiver.receive().await.unwrap(), Some(ClientReply::Done));
}

/// Writes raw `bytes` to a stream that stays open and returns the error from `receive`. That it
/// returns at all proves that it did not wait for a body.
async fn receive_raw(bytes: &[u8]) -> TransportError {
    let pair = Pair::new().await;
    let (mut raw, _keep) = pair.worker.inner().open_bi().await.unwrap();
    raw.write_all(bytes).await.unwrap();
    let (_, mut receiver) = pair.coordinator.accept().await.unwrap();
    receiver.receive::<WorkerReport>().await.unwrap_err()
}

fn header(bytes: u32, kind: u8, version: u8) -> Vec<u8> {
    let mut header = bytes.to_le_bytes().to_vec();
    header.extend([kind, version]);
    header
}

/// A header with an excessive length, wrong kind or wrong version is rejected immediately, and the
/// error names the peer.
#[tokio::test]
async fn hostile_headers_are_refused_at_once() {
    let kind = FrameKind::WorkerReport as u8;
    for bytes in [limits::WORKER_REPORT_BYTES as u32 + 1, u32::MAX] {
        let error = receive_raw(&header(bytes, kind, FRAME_VERSION)).await;
        let TransportError::Codec {
            source: CodecError::TooLarge { got, .. },
            ..
        } = error
        else {
            panic!("{error}")
        };
        assert_eq!(got, bytes as usize);
    }
    let error = receive_raw(&header(1, FrameKind::ClientRequest as u8, FRAME_VERSION)).await;
    assert!(
        error.to_string().starts_with("worker w1 at 127.0.0.1:")
            && error
                .to_string()
                .ends_with("frame of kind 3: expected WorkerReport (1)"),
        "{error}"
    );
    let error = receive_raw(&header(1, kind, 99)).await;
    assert!(error.to_string().contains("version 99"), "{error}");
}

/// A stream that finishes inside a header or body gives an error instead of a clean end of stream.
#[tokio::test]
async fn half_a_frame_is_an_error() {
    let header = header(100, FrameKind::WorkerReport as u8, FRAME_VERSION);
    let body = [header.as_slice(), &[1, 2, 3]].concat();
    for (sent, expected, got) in [
        (&header[..4], 6, 4),
        (&header[..], 100, 0),
        (&body[..], 100, 3),
    ] {
        let pair = Pair::new().await;
        let (mut raw, _keep) = pair.worker.inner().open_bi().await.unwrap();
        raw.write_all(sent).await.unwrap();
        raw.finish().unwrap();
        let (_, mut receiver) = pair.coordinator.accept().await.unwrap();
        let error = receiver.receive::<WorkerReport>().await.unwrap_err();
        let TransportError::Truncated {
            expected: e,
            got: g,
            ..
        } = error
        else {
            panic!("{error}")
        };
        assert_eq!((e, g), (expected, got));
    }
}

/// A receive queue yields messages in order and closes with the stream. Dropping a send queue
/// finishes the stream.
#[tokio::test]
async fn queues_carry_and_end() {
    let pair = Pair::new().await;
    let (sender, _) = pair.worker.open().await.unwrap();
    let (queue, writer) = sender.into_queue::<WorkerReport>(2);
    let sent: Vec<_> = (0..50)
        .map(|process| WorkerReport::Heartbeat {
            executors: vec![process],
        })
        .collect();
    let send = async {
        for message in sent.clone() {
            queue.send(message).await.unwrap();
        }
        drop(queue);
        writer.await.unwrap().unwrap();
    };
    let receive = async {
        let (_, receiver) = pair.coordinator.accept().await.unwrap();
        let mut queue = receiver.into_queue::<WorkerReport>(2);
        let mut received = Vec::new();
        while let Some(message) = queue.recv().await {
            received.push(message.unwrap());
        }
        received
    };
    let ((), received) = tokio::join!(send, receive);
    assert_eq!(received, sent);
}

/// Dropping a receive queue stops its task, even while it is waiting, and stops the sender.
#[tokio::test]
async fn dropped_queue_stops_the_sender() {
    let pair = Pair::new().await;
    let (mut sender, _) = pair.worker.open().await.unwrap();
    sender.send(&ClientRequest::Jobs).await.unwrap();
    let (_, receiver) = pair.coordinator.accept().await.unwrap();
    let mut queue = receiver.into_queue::<ClientRequest>(1);
    assert_eq!(queue.recv().await.unwrap().unwrap(), ClientRequest::Jobs);
    drop(queue);
    let error = loop {
        if let Err(error) = sender.send(&ClientRequest::Jobs).await {
            break error;
        }
    };
    assert!(
        matches!(error, TransportError::StreamAborted { .. }),
        "{error}"
    );
}

/// A receive queue closes after its first error.
#[tokio::test]
async fn queue_ends_after_an_error() {
    let pair = Pair::new().await;
    let (mut sender, _) = pair.worker.open().await.unwrap();
    sender.send(&ClientRequest::Jobs).await.unwrap();
    sender.send(&ClientRequest::Jobs).await.unwrap();
    let (_, receiver) = pair.coordinator.accept().await.unwrap();
    let mut queue = receiver.into_queue::<WorkerReport>(4);
    let error = queue.recv().await.unwrap().unwrap_err();
    assert!(matches!(error, TransportError::Codec { .. }), "{error}");
    assert!(queue.recv().await.is_none());
}

/// Closing a connection fails pending operations on both sides, reporting who closed it and why. A
/// long reason is truncated.
#[tokio::test]
async fn close_ends_everything() {
    let pair = Pair::new().await;
    let (mut sender, mut receiver) = pair.worker.open().await.unwrap();
    sender.send(&ClientRequest::Jobs).await.unwrap();
    pair.coordinator.accept().await.unwrap();
    pair.coordinator.close(&"x".repeat(10_000));
    let error = receiver.receive::<ClientReply>().await.unwrap_err();
    let TransportError::Closed { reason, .. } = &error else {
        panic!("{error}")
    };
    assert!(reason.len() <= 512 && reason.starts_with("xxx"), "{reason}");
    assert!(error.can_retry());
    let error = pair.coordinator.open().await.unwrap_err();
    assert!(
        matches!(error, TransportError::ClosedLocally { .. }) && !error.can_retry(),
        "{error}"
    );
}
