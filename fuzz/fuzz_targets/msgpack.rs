//! Fuzzes MessagePack: the scanner, the reader, the writer, and the messages of the agent RPC.

#![no_main]

use herald_api::methods::fuzz::CODECS;
use herald_fuzz::assert_stable;
use herald_msgpack::{Reader, Scanner, Writer};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    // The scanner finds the message boundaries and the reader then decodes each message, so they
    // must agree on where a value ends.
    let length = Reader::new(input).raw().ok().map(<[u8]>::len);
    assert_eq!(scanned_length(input), length);
    if length.is_none() {
        return;
    }
    // The old msgpack dialect has one type for strings and binary data. The new one has two.
    assert_stable(|bytes| reencode(bytes, |out| Writer::old_dialect(out)), input);
    assert_stable(|bytes| reencode(bytes, |out| Writer::new(out)), input);
    // Each codec decodes one type of RPC message and encodes it again.
    for codec in CODECS {
        assert_stable(codec, input);
    }
});

/// Returns the length of the first value in `input`, as the scanner finds it if it gets one more byte
/// at a time.
fn scanned_length(input: &[u8]) -> Option<usize> {
    let value_count = 1;
    let mut scanner = Scanner::new(value_count, input.len());
    for end in 0..=input.len() {
        match scanner.advance(&input[..end]) {
            Ok(Some(length)) => return Some(length),
            Ok(None) => {}
            Err(_) => return None,
        }
    }
    None
}

/// Reads the first value in `bytes`, and writes it with the writer that `new_writer` returns.
fn reencode(bytes: &[u8], new_writer: fn(&mut Vec<u8>) -> Writer<'_>) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    copy(Reader::new(bytes).raw().ok()?, &mut new_writer(&mut out));
    Some(out)
}

/// Copies one well-formed value through the typed methods of reader and writer.
fn copy(value: &[u8], writer: &mut Writer<'_>) {
    let reader = || Reader::new(value);
    let mut array = reader();
    let mut map = reader();
    if let Ok(count) = array.array() {
        writer.array(count);
        for _ in 0..count {
            copy(array.raw().unwrap(), writer);
        }
    } else if let Ok(count) = map.map() {
        writer.map(count);
        // Each entry has a key and a value.
        for _ in 0..2 * count {
            copy(map.raw().unwrap(), writer);
        }
    } else if let Ok(text) = reader().string() {
        writer.string(text);
    } else if let Ok(bytes) = reader().bytes() {
        writer.bytes(bytes);
    } else if let Ok(number) = reader().signed() {
        writer.signed(number);
    } else if let Ok(number) = reader().unsigned::<u64>() {
        writer.unsigned(number);
    } else if let Ok(number) = reader().float() {
        writer.float(number);
    } else if let Ok(flag) = reader().boolean() {
        writer.boolean(flag);
    } else {
        writer.raw(value);
    }
}
