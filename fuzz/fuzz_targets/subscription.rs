//! Fuzzes the request of a subscription: its gRPC framing, its protobuf message and its validation.

#![no_main]

use herald_fuzz::assert_stable;
use herald_streaming::reencode_request;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some(output) = reencode_request(input) else {
        return;
    };
    // gRPC's prefix is the compression flag in 1 byte, and then the length in 4 bytes.
    assert_eq!(input[0], 0, "a compressed message is refused");
    let (prefix, message) = output.split_at(5);
    assert_eq!(prefix[1..], u32::try_from(message.len()).unwrap().to_be_bytes());
    assert_stable(reencode_request, input);
});
