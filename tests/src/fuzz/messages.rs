//! Fuzz targets for wire frames and messages, the network input of every process.

use evoring_protocol::client::{ClientReply, ClientRequest};
use evoring_protocol::codec::{self, HEADER_BYTES, Message};
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::join::JoinRequest;
use evoring_protocol::peer::{PeerMessage, PeerReply};
use evoring_protocol::worker::{WorkerCommand, WorkerReport};
use std::io::Cursor;

/// Decodes a message body and, on success, checks that it round-trips.
fn message<M: Message>(body: &[u8]) {
    let Ok(message) = codec::decode_body::<M>(body) else {
        return;
    };
    let frame = codec::encode(&message).expect("decoded message should fit in a frame");
    // Hold one message at a time, so that the measured peak reflects a single decode.
    drop(message);
    let again =
        codec::decode_body::<M>(&frame[HEADER_BYTES..]).expect("re-encoded message should decode");
    // Compare encodings rather than messages, because NaN is not equal to itself.
    assert_eq!(codec::encode(&again).as_deref(), Ok(frame.as_slice()));
}

/// Round-trips a report from a worker to the coordinator.
pub fn worker_report(data: &[u8]) {
    message::<WorkerReport>(data);
}

/// Round-trips a command from the coordinator to a worker.
pub fn worker_command(data: &[u8]) {
    message::<WorkerCommand>(data);
}

/// Round-trips a request from a client to the coordinator.
pub fn client_request(data: &[u8]) {
    message::<ClientRequest>(data);
}

/// Round-trips a reply from the coordinator to a client.
pub fn client_reply(data: &[u8]) {
    message::<ClientReply>(data);
}

/// Round-trips a command from an agent to an executor.
pub fn executor_command(data: &[u8]) {
    message::<ExecutorCommand>(data);
}

/// Round-trips a report from an executor to its agent.
pub fn executor_report(data: &[u8]) {
    message::<ExecutorReport>(data);
}

/// Round-trips a join request, which a process without a certificate sends to a coordinator.
pub fn join_request(data: &[u8]) {
    message::<JoinRequest>(data);
}

/// Round-trips a message between coordinators.
pub fn peer_message(data: &[u8]) {
    message::<PeerMessage>(data);
}

/// Round-trips a reply between coordinators.
pub fn peer_reply(data: &[u8]) {
    message::<PeerReply>(data);
}

/// Reads a stream of frames with the blocking reader and round-trips each one.
pub fn frames(data: &[u8]) {
    let mut stream = Cursor::new(data);
    while let Ok(Some(request)) = codec::read_frame::<ClientRequest>(&mut stream) {
        let mut written = Vec::new();
        codec::write_frame(&mut written, &request).expect("decoded message should fit in a frame");
        let again = codec::read_frame::<ClientRequest>(&mut Cursor::new(written));
        assert_eq!(
            again.expect("written frame should be readable"),
            Some(request)
        );
    }
}
