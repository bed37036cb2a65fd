//! Tests of reading, writing and scanning msgpack, in both dialects. The old dialect has one type
//! for strings and binary data, and the new dialect has separate types.
//!
//! The first byte of an encoded value is its type marker. The markers used here are `c0` nil, `c1`
//! invalid, `c2` and `c3` booleans, `8x` small map, `9x` small array, `a0`–`bf` short string,
//! `d9`–`db` longer string, `c4`–`c6` binary, `dd` large array, `df` large map, and `c7`–`c9` and
//! `d4`–`d8` extensions.

use proptest::prelude::*;

use super::*;

fn encode_old(write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut Writer::old_dialect(&mut out));
    out
}

fn encode_new(write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut Writer::new(&mut out));
    out
}

fn marked(marker: u8, payload: &[u8]) -> Vec<u8> {
    let mut encoded = vec![marker];
    encoded.extend_from_slice(payload);
    encoded
}

/// Returns every valid encoding of `number`.
fn encodings(number: i64) -> Vec<Vec<u8>> {
    let mut forms = Vec::new();
    // Adds the encoding with this marker, if the number fits the type.
    macro_rules! width {
        ($marker:literal, $width:ty) => {
            let narrowed = <$width>::try_from(number).ok();
            forms.extend(narrowed.map(|narrowed| marked($marker, &narrowed.to_be_bytes())));
        };
    }
    width!(0xcc, u8);
    width!(0xcd, u16);
    width!(0xce, u32);
    width!(0xcf, u64);
    width!(0xd0, i8);
    width!(0xd1, i16);
    width!(0xd2, i32);
    width!(0xd3, i64);
    // From -32 to 127, a number can also be a single byte without a marker.
    if let Ok(number @ -32..) = i8::try_from(number) {
        forms.push(number.to_be_bytes().to_vec());
    }
    forms
}

/// Integers at the boundaries between encoding widths.
const NUMBERS: [i64; 22] = [
    0,
    1,
    127,
    128,
    255,
    256,
    32_767,
    32_768,
    65_535,
    65_536,
    2_147_483_647,
    2_147_483_648,
    4_294_967_295,
    4_294_967_296,
    i64::MAX,
    -1,
    -32,
    -33,
    -128,
    -129,
    -32_769,
    i64::MIN,
];

#[test]
fn integers_decode_from_every_width_and_signedness() {
    for number in NUMBERS {
        for form in encodings(number) {
            let read = Reader::new(&form).signed::<i64>();
            assert_eq!(read, Ok(number), "{form:x?}");
            let read = Reader::new(&form).unsigned::<u64>();
            assert_eq!(read, u64::try_from(number).map_err(|_| ReadError::Range));
        }
    }
}

#[test]
fn integers_encode_in_shortest_form() {
    for number in NUMBERS {
        let shortest = encodings(number).iter().map(Vec::len).min();
        let written = encode_old(|writer| writer.signed(number));
        assert_eq!(Some(written.len()), shortest, "{number}");
        assert!(encodings(number).contains(&written), "{number}");
        if let Ok(number) = u64::try_from(number) {
            assert_eq!(written, encode_old(|writer| writer.unsigned(number)));
        }
    }

    let largest = encode_old(|writer| writer.unsigned(u64::MAX));
    assert_eq!(Reader::new(&largest).unsigned(), Ok(u64::MAX));
    assert_eq!(Reader::new(&largest).signed::<i64>(), Err(ReadError::Range));
}

#[test]
fn out_of_range_integer_is_rejected() {
    let number = encode_old(|writer| writer.unsigned(256_u32));
    assert_eq!(Reader::new(&number).unsigned::<u8>(), Err(ReadError::Range));
    assert_eq!(Reader::new(&number).unsigned(), Ok(256_u16));
    assert_eq!(Reader::new(&number).signed::<i8>(), Err(ReadError::Range));
    // `0xff` encodes -1.
    assert_eq!(Reader::new(&[0xff]).unsigned::<u32>(), Err(ReadError::Range));
}

#[test]
fn nil_is_the_zero_value_of_every_type() {
    let nil = [0xc0];
    assert_eq!(Reader::new(&nil).map(), Ok(0));
    assert_eq!(Reader::new(&nil).array(), Ok(0));
    assert_eq!(Reader::new(&nil).bytes(), Ok(&[][..]));
    assert_eq!(Reader::new(&nil).string(), Ok(""));
    assert_eq!(Reader::new(&nil).unsigned(), Ok(0_u8));
    assert_eq!(Reader::new(&nil).signed(), Ok(0_i64));
    assert_eq!(Reader::new(&nil).boolean(), Ok(false));
    assert_eq!(Reader::new(&nil).float(), Ok(0.0));
    assert!(Reader::new(&nil).nil());
    assert!(!Reader::new(&[0xc2]).nil() && !Reader::new(&[]).nil());
}

#[test]
fn dialects_differ_in_strings_and_binary() {
    let long = "x".repeat(32);
    let marker = |written: Vec<u8>| written[0];
    assert_eq!(marker(encode_old(|writer| writer.string(&long))), 0xda);
    assert_eq!(marker(encode_new(|writer| writer.string(&long))), 0xd9);
    assert_eq!(marker(encode_new(|writer| writer.string("x"))), 0xa1);
    assert_eq!(marker(encode_old(|writer| writer.bytes(b"x"))), 0xa1);
    assert_eq!(marker(encode_new(|writer| writer.bytes(b"x"))), 0xc4);
    assert_eq!(marker(encode_new(|writer| writer.bytes(&[0; 256]))), 0xc5);
    assert_eq!(marker(encode_new(|writer| writer.bytes(&vec![0; 65_536]))), 0xc6);
    assert_eq!(marker(encode_old(|writer| writer.bytes(&vec![0; 65_536]))), 0xdb);
}

#[test]
fn strings_and_binary_decode_from_either_dialect() {
    for bytes in [0, 1, 31, 32, 255, 256, 65_535, 65_536, 70_000] {
        let text = "x".repeat(bytes);
        for written in [
            encode_old(|writer| writer.string(&text)),
            encode_new(|writer| writer.string(&text)),
            encode_old(|writer| writer.bytes(text.as_bytes())),
            encode_new(|writer| writer.bytes(text.as_bytes())),
        ] {
            let mut reader = Reader::new(&written);
            assert_eq!(reader.string(), Ok(text.as_str()));
            assert!(reader.remaining().is_empty());
        }
    }

    // A string of the one byte `0xff`, which is not UTF-8.
    assert_eq!(Reader::new(b"\xa1\xff").string(), Err(ReadError::Utf8));
    assert_eq!(Reader::new(b"\xa1\xff").bytes(), Ok(&[0xff][..]));
}

#[test]
fn lengths_of_every_width_round_trip() {
    for count in [0, 15, 16, 65_535, 65_536] {
        let mut map = encode_old(|writer| writer.map(count));
        // Fill the containers with nil values.
        map.resize(map.len() + 2 * count, 0xc0);
        assert_eq!(Reader::new(&map).map(), Ok(count));

        let mut array = encode_old(|writer| writer.array(count));
        array.resize(array.len() + count, 0xc0);
        assert_eq!(Reader::new(&array).array(), Ok(count));

        for whole in [map, array] {
            let mut reader = Reader::new(&whole);
            assert_eq!(reader.raw(), Ok(whole.as_slice()));
            assert!(reader.remaining().is_empty());
        }
    }
}

#[test]
fn length_beyond_input_is_rejected_immediately() {
    let truncated = Some(ReadError::Truncated);
    // Each input declares more items or bytes than follow its header.
    let padded_array =
        |count, pad: usize| [encode_old(|writer| writer.array(count)), vec![0; pad]].concat();
    assert_eq!(Reader::new(&padded_array(3, 2)).array().err(), truncated);
    assert_eq!(Reader::new(b"\xdd\xff\xff\xff\xff\x00").array().err(), truncated);
    assert_eq!(Reader::new(b"\xdf\xff\xff\xff\xff\x00").map().err(), truncated);
    assert_eq!(Reader::new(b"\x82\x00\x00\x00").map().err(), truncated);
    assert_eq!(Reader::new(b"\xdb\xff\xff\xff\xff\x00").bytes().err(), truncated);
    assert_eq!(Reader::new(b"\xc9\xff\xff\xff\xff\x00").skip().err(), truncated);
}

#[test]
fn wrong_type_error_names_expected_type() {
    let error = Reader::new(&[0xc3]).map().unwrap_err();
    assert_eq!(error.to_string(), "byte 0xc3 does not begin a map");
    // `01` and `02` are the integers 1 and 2, and `a0` is the empty string.
    assert!(Reader::new(&[0x01]).array().is_err());
    assert!(Reader::new(&[0x01]).bytes().is_err());
    assert!(Reader::new(&[0x02]).boolean().is_err());
    assert!(Reader::new(&[0xa0]).unsigned::<u64>().is_err());
    assert!(Reader::new(&[0xa0]).float().is_err());
    assert!(Reader::new(&[0xc1]).skip().is_err());
    assert!(Scanner::new(1, 9).advance(&[0xc1]).is_err());
}

#[test]
fn float_decodes_from_floats_and_integers() {
    let written = encode_old(|writer| writer.float(-0.25));
    assert_eq!(Reader::new(&written).float(), Ok(-0.25));
    // 1.0 as a 32-bit float, and then the integer -1.
    assert_eq!(Reader::new(b"\xca\x3f\x80\x00\x00").float(), Ok(1.0));
    assert_eq!(Reader::new(&[0xff]).float(), Ok(-1.0));
}

#[test]
fn extensions_are_skipped() {
    // Extensions of fixed size: the marker, and the number of bytes after it. The 7 is the next
    // value, which must still be readable.
    for (marker, bytes) in [(0xd4, 2), (0xd5, 3), (0xd6, 5), (0xd7, 9), (0xd8, 17)] {
        let value = [vec![marker], vec![0; bytes]].concat();
        let input = [value.clone(), vec![7]].concat();
        let mut reader = Reader::new(&input);
        assert_eq!(reader.raw(), Ok(value.as_slice()));
        assert_eq!(reader.unsigned(), Ok(7_u8));
    }

    // Extensions with a length field of 3. The four bytes of "type" serve as the type byte and the
    // data.
    for head in [&b"\xc7\x03"[..], b"\xc8\x00\x03", b"\xc9\x00\x00\x00\x03"] {
        let value = [head, b"type".as_slice()].concat();
        assert_eq!(Reader::new(&value).raw(), Ok(value.as_slice()));
        let scanned = Scanner::new(1, 99).advance(&value);
        assert_eq!(scanned, Ok(Some(value.len())));
    }
}

#[test]
fn deep_nesting_is_rejected() {
    // `depth` arrays of one item each, around a nil. The limit is 16 levels.
    let nested = |depth| [vec![0x91; depth], vec![0xc0]].concat();
    assert_eq!(Reader::new(&nested(16)).skip(), Ok(()));
    assert_eq!(Reader::new(&nested(17)).skip(), Err(ReadError::Depth));
    assert_eq!(Reader::new(&nested(20_000)).skip(), Err(ReadError::Depth));

    let scan = |depth| Scanner::new(1, 99_999).advance(&nested(depth));
    // The 17 bytes are the 16 array markers and the nil.
    assert_eq!(scan(16), Ok(Some(17)));
    assert_eq!(scan(17), Err(ReadError::Depth));
    assert_eq!(scan(20_000), Err(ReadError::Depth));
}

#[test]
fn scanner_rejects_declared_size_over_limit() {
    let limit = Err(ReadError::Limit { max_bytes: 100 });
    let scan = |input: &[u8]| Scanner::new(1, 100).advance(input);
    // The three-byte header plus a string of 0x62 (98) bytes exceeds the limit by one.
    assert_eq!(scan(b"\xda\x00\x62"), limit);
    // With one byte less, the string fits, and the scanner waits for its content.
    assert_eq!(scan(b"\xda\x00\x61"), Ok(None));
    assert_eq!(scan(b"\xdd\xff\xff\xff\xff"), limit);
    assert_eq!(scan(b"\xdf\xff\xff\xff\xff"), limit);
    assert_eq!(scan(b"\xdb\xff\xff\xff\xff"), limit);
    // A scanner for no values is complete without any input.
    assert_eq!(Scanner::new(0, 0).advance(b""), Ok(Some(0)));
}

/// Generates an encoded value of any type, within the depth limit.
fn value() -> impl Strategy<Value = Vec<u8>> {
    let leaf = prop_oneof![
        any::<i64>().prop_map(|number| encode_old(|writer| writer.signed(number))),
        any::<u64>().prop_map(|number| encode_old(|writer| writer.unsigned(number))),
        any::<bool>().prop_map(|flag| encode_old(|writer| writer.boolean(flag))),
        any::<f64>().prop_map(|number| encode_old(|writer| writer.float(number))),
        Just(vec![0xc0]),
        ".{0,300}".prop_map(|text| encode_new(|writer| writer.string(&text))),
        prop::collection::vec(any::<u8>(), 0..300)
            .prop_map(|bytes| encode_new(|writer| writer.bytes(&bytes))),
    ];
    // Up to 8 levels, about 64 values in all, and about 20 values in a container.
    leaf.prop_recursive(8, 64, 20, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..20).prop_map(|values| {
                let head = encode_old(|writer| writer.array(values.len()));
                [head, values.concat()].concat()
            }),
            prop::collection::vec((inner.clone(), inner), 0..20).prop_map(|pairs| {
                let head = encode_old(|writer| writer.map(pairs.len()));
                let pairs: Vec<_> =
                    pairs.into_iter().flat_map(|(key, value)| [key, value]).collect();
                [head, pairs.concat()].concat()
            }),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let reader = || Reader::new(&bytes);
        let _ = (
            reader().map(),
            reader().array(),
            reader().bytes(),
            reader().string(),
            reader().unsigned::<u32>(),
            reader().signed::<i16>(),
            reader().boolean(),
            reader().float(),
            reader().nil(),
        );
        if let Ok(raw) = reader().raw() {
            prop_assert!(bytes.starts_with(raw));
        }
    }

    #[test]
    fn a_value_is_skipped_as_a_whole(value in value(), rest in any::<u8>()) {
        let input = [value.as_slice(), &[rest]].concat();
        let mut reader = Reader::new(&input);
        prop_assert_eq!(reader.raw(), Ok(value.as_slice()));
        prop_assert_eq!(reader.remaining(), &[rest]);
        // No proper prefix of the value can be skipped. Up to 32 prefixes are tried.
        for bytes in (0..value.len()).step_by(1 + value.len() / 32) {
            prop_assert!(Reader::new(&value[..bytes]).skip().is_err());
        }
    }

    #[test]
    fn scanner_and_reader_agree_on_value_end(
        bytes in prop_oneof![value(), prop::collection::vec(any::<u8>(), 0..200)],
        chunk_bytes in 1..50_usize,
    ) {
        // Scan for one value. The size limit is far above the size of any input here.
        let mut scanner = Scanner::new(1, 1 << 30);
        let mut scanned = Ok(None);
        for end in (chunk_bytes..bytes.len() + chunk_bytes).step_by(chunk_bytes) {
            scanned = scanner.advance(&bytes[..end.min(bytes.len())]);
            if scanned != Ok(None) {
                break;
            }
        }

        let raw = Reader::new(&bytes).raw();
        match raw {
            Ok(raw) => prop_assert_eq!(scanned, Ok(Some(raw.len()))),
            Err(_) => prop_assert!(!matches!(scanned, Ok(Some(_)))),
        }
    }

    #[test]
    fn scalars_round_trip(
        text in ".{0,400}", bytes in prop::collection::vec(any::<u8>(), 0..400),
        number in any::<i64>(), fraction in any::<f64>(), flag in any::<bool>(),
    ) {
        for dialect in [Dialect::Old, Dialect::New] {
            let mut written = Vec::new();
            let mut writer = match dialect {
                Dialect::Old => Writer::old_dialect(&mut written),
                Dialect::New => Writer::new(&mut written),
            };
            writer.string(&text);
            writer.bytes(&bytes);
            writer.signed(number);
            writer.float(fraction);
            writer.boolean(flag);

            let mut reader = Reader::new(&written);
            prop_assert_eq!(reader.string(), Ok(text.as_str()));
            prop_assert_eq!(reader.bytes(), Ok(bytes.as_slice()));
            prop_assert_eq!(reader.signed(), Ok(number));
            let read = reader.float().unwrap();
            prop_assert_eq!(read.to_bits(), fraction.to_bits());
            prop_assert_eq!(reader.boolean(), Ok(flag));
            prop_assert!(reader.remaining().is_empty());
        }
    }
}
