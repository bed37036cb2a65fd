//! Property tests with arbitrary input.

use proptest::prelude::*;

use super::*;

/// Generates a protocol byte followed by input that is often almost valid.
fn conversation() -> impl Strategy<Value = (u8, Vec<Vec<u8>>)> {
    let protocol_byte = prop_oneof![
        Just(protocol::RPC),
        Just(protocol::MUX),
        Just(protocol::SNAPSHOT),
        Just(protocol::TLS),
        any::<u8>(),
    ];
    // The type, flags, stream ID and payload of a yamux frame.
    let frames = (0_u8..4, 0_u16..16, 0_u32..6, prop::collection::vec(any::<u8>(), 0..40));
    let echo_request =
        || prop::collection::vec(any::<u8>(), 0..8).prop_map(|body| request(1, "Test.Echo", &body));
    let part = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..60),
        frames.prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload)),
        echo_request().prop_map(|call| frame(DATA, SYN, 1, &call)),
        echo_request(),
    ];
    (protocol_byte, prop::collection::vec(part, 0..6))
}

#[test]
fn arbitrary_input_affects_no_other_connection_or_stream() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _runtime_guard = runtime.enter();
    let listener = TestListener::start(config());
    proptest!(ProptestConfig::with_cases(200), |((first, parts) in conversation())| {
        runtime.block_on(async {
            let mut stream = listener.connect(&[first]).await;
            for part in &parts {
                // The server may already have closed the connection.
                let _ = stream.write_all(part).await;
            }
            listener.assert_responsive().await;

            // Send the same input on one stream of a yamux session (a mux). A second stream must
            // still be served.
            let mut mux = listener.connect(&[protocol::MUX]).await;
            let bytes = parts.concat();
            mux.write_all(&frame(DATA, SYN, 1, &bytes)).await.unwrap();
            let echo = request(9, "Test.Echo", b"\x05");
            mux.write_all(&frame(DATA, SYN, 3, &echo)).await.unwrap();
            let expected = response(9, "Test.Echo", "", b"\x05");
            assert_eq!(next_frame_on(&mut mux, 3).await, Frame::data(3, expected));
        });
    });
}
