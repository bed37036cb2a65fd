use super::*;

fn saved() -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&State::default(), 3, &mut bytes).unwrap();
    bytes
}

/// Builds an archive of `files`. With `with_sums`, their correct checksums are added.
fn archive(files: &[(&str, &[u8])], with_sums: bool) -> Vec<u8> {
    let (mut bytes, mut sums) = (Vec::new(), Vec::new());
    let mut builder = Builder::new(&mut bytes);
    for (name, content) in files {
        builder.add(name, content).unwrap();
        writeln!(sums, "{}  {name}", HEXLOWER.encode(digest(&SHA256, content).as_ref())).unwrap();
    }
    if with_sums {
        builder.add(SUMS, &sums).unwrap();
    }
    builder.finish().unwrap();
    bytes
}

fn error(bytes: &[u8]) -> String {
    read(bytes, 1_000).and_then(|it| it.decode()).unwrap_err().to_string()
}

#[test]
fn archive_round_trips() {
    let contents = read(&*saved(), 1_000).unwrap();
    assert_eq!((contents.meta.term, contents.meta.size), (3, contents.state.len() as u64));
    assert_eq!(contents.decode().unwrap().digest(), State::default().digest());
}

#[test]
fn every_truncation_is_detected() {
    let bytes = saved();
    for end in 0..bytes.len() {
        assert!(error(&bytes[..end]).starts_with("failed to "), "{end}");
    }
    assert!(error(&[&bytes[..], b"x"].concat()).ends_with("after the end of the archive"));
}

#[test]
fn flipped_bit_is_detected_or_harmless() {
    let bytes = saved();
    let original = read(&*bytes, 1_000).unwrap();
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        // Some fields of the gzip header, such as its time, have no checksum.
        if let Ok(contents) = read(&*damaged, 1_000) {
            assert_eq!((&contents.meta, &contents.state), (&original.meta, &original.state));
        }
    }
}

#[test]
fn unusable_archive_is_rejected_with_the_reason() {
    let state = read(&*saved(), 1_000).unwrap().state;
    let (meta, good) = ((META, &b"{}"[..]), (STATE, &*state));
    let newer = br#"{"Format": 60000, "Release": "9.1.0"}"#;
    for (bytes, reason) in [
        (Vec::new(), "failed to decompress snapshot: EOF"),
        (b"garbage".to_vec(), "gzip: invalid header"),
        (archive(&[meta, good], false), r#"file missing for "SHA256SUMS""#),
        (archive(&[meta, good, (SUMS, b"")], false), r#"hash check failed for "meta.json""#),
        (archive(&[meta, good, ("extra", b"")], true), r#"unexpected file "extra""#),
        (archive(&[meta, good, good], true), r#"unexpected file "state.bin""#),
        (archive(&[meta, (STATE, &[0; 1_001])], true), "has 1001 bytes, but the limit is 1000"),
        (archive(&[meta, (STATE, b"another program's state")], true), "not saved by herald"),
        (archive(&[(META, newer), good], true), "needs herald 9.1.0 or later"),
        (archive(&[meta, (STATE, &state[..state.len() - 1])], true), "cut off"),
    ] {
        assert!(error(&bytes).contains(reason), "{reason}: {}", error(&bytes));
    }
}
