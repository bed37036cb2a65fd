//! Fuzzes MessagePack: the scanner, the reader, the writer, and the messages of the agent RPC.

#![no_main]

use herald_api::methods::fuzz::CODECS;
use herald_fuzz::assert_stable;
use herald_msgpack::{Reader, Scanner, Writer};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    // The scanner finds the message boundaries and the reader then decodes each message, so they
    // must agree on where a value ends.
    let length = Reader::new(input).raw().ok().map(<[u8]>::len);
    // Scan for one value, and feed the input one more byte at a time.
    let mut scanner = Scanner::new(1, input.len());
    let mut steps = (0..=input.len()).map(|end| scanner.advance(&input[..end]));
    let scanned = steps.find_map(Result::transpose);
    assert_eq!(scanned.and_then(Result::ok), length);
    if length.is_none() {
        return;
    }
    // The old msgpack dialect has one type for strings and binary data. The new one has two.
    for dialect in
        [(|out| Writer::old_dialect(out)) as fn(&mut Vec<u8>) -> Writer<'_>, |out| Writer::new(out)]
    {
        let reencode = |bytes: &[u8]| {
            let mut out = Vec::new();
            copy(Reader::new(bytes).raw().ok()?, &mut dialect(&mut out));
            Some(out)
        };
        // Check that re-encoding the re-encoded value changes nothing.
        assert_stable(reencode, input);
    }
    // Each codec decodes one type of RPC message and encodes it again.
    for codec in CODECS {
        assert_stable(codec, input);
    }
});

/// Copies one well-formed value through the typed methods of reader and writer.
fn copy(value: &[u8], writer: &mut Writer<'_>) {
    let reader = || Reader::new(value);
    let (mut array, mut map) = (reader(), reader());
    if let Ok(count) = array.array() {
        writer.array(count);
        (0..count).for_each(|_| copy(array.raw().unwrap(), writer));
    } else if let Ok(count) = map.map() {
        writer.map(count);
        (0..2 * count).for_each(|_| copy(map.raw().unwrap(), writer));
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
