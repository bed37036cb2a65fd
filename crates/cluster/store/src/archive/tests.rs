use super::*;

/// The size in bytes of the largest state that these tests let `read` accept.
const STATE_LIMIT: u64 = 1_000;
/// The Raft term in which the archives are saved.
const TERM: u64 = 3;

/// Returns the archive of an empty state.
fn saved() -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&State::default(), TERM, &mut bytes).unwrap();
    bytes
}

/// Builds an archive of exactly these files, each given as its name and content.
fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut builder = Builder::new(&mut bytes);
    for (name, content) in files {
        builder.add(name, content).unwrap();
    }
    builder.finish().unwrap();
    bytes
}

/// Builds an archive of `files`, followed by a file with their correct checksums.
fn archive_with_sums(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut sums = Vec::new();
    for (name, content) in files {
        writeln!(sums, "{}  {name}", HEXLOWER.encode(digest(&SHA256, content).as_ref())).unwrap();
    }
    let mut all_files = files.to_vec();
    all_files.push((SUMS, sums.as_slice()));
    archive(&all_files)
}

/// Returns the message of the error with which reading or decoding the archive fails.
fn error(bytes: &[u8]) -> String {
    read(bytes, STATE_LIMIT).and_then(|contents| contents.decode()).unwrap_err().to_string()
}

#[test]
fn archive_round_trips() {
    let contents = read(&*saved(), STATE_LIMIT).unwrap();
    assert_eq!(contents.meta.term, TERM);
    assert_eq!(contents.meta.size, contents.state.len() as u64);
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
    let original = read(&*bytes, STATE_LIMIT).unwrap();
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        // Some fields of the gzip header, such as its time, have no checksum.
        if let Ok(contents) = read(&*damaged, STATE_LIMIT) {
            assert_eq!(contents.meta, original.meta);
            assert_eq!(contents.state, original.state);
        }
    }
}

#[test]
fn unusable_archive_is_rejected_with_the_reason() {
    let state = read(&*saved(), STATE_LIMIT).unwrap().state;
    let meta = (META, &b"{}"[..]);
    let good = (STATE, &*state);
    let newer = br#"{"Format": 60000, "Release": "9.1.0"}"#;
    for (bytes, reason) in [
        (Vec::new(), "failed to decompress snapshot: EOF"),
        (b"garbage".to_vec(), "gzip: invalid header"),
        (archive(&[meta, good]), r#"file missing for "SHA256SUMS""#),
        (archive(&[meta, good, (SUMS, b"")]), r#"hash check failed for "meta.json""#),
        (archive_with_sums(&[meta, good, ("extra", b"")]), r#"unexpected file "extra""#),
        (archive_with_sums(&[meta, good, good]), r#"unexpected file "state.bin""#),
        (archive_with_sums(&[meta, (STATE, &[0; 1_001])]), "has 1001 bytes, but the limit is 1000"),
        (archive_with_sums(&[meta, (STATE, b"another program's state")]), "not saved by herald"),
        (archive_with_sums(&[(META, newer), good]), "needs herald 9.1.0 or later"),
        (archive_with_sums(&[meta, (STATE, &state[..state.len() - 1])]), "cut off"),
    ] {
        assert!(error(&bytes).contains(reason), "{reason}: {}", error(&bytes));
    }
}

/// Fails every read and write.
struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("the disk is broken"))
    }
}

impl Write for Broken {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::Error::other("the disk is broken"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn check_in_pieces(bytes: &[u8]) -> io::Result<()> {
    let mut check = CompletenessCheck::default();
    for piece in bytes.chunks(64) {
        check.update(piece)?;
    }
    check.finish()
}

#[test]
fn meta_file_describes_the_state() {
    let mut bytes = Vec::new();
    let meta = write(&State::default(), TERM, &mut bytes).unwrap();
    assert_eq!(read(&*bytes, STATE_LIMIT).unwrap().meta, meta);
    assert!(meta.id.starts_with(&format!("{TERM}-{}-", meta.index)), "{}", meta.id);
    assert_eq!(meta.version, 1);
    assert_eq!(meta.release, env!("CARGO_PKG_VERSION"));
}

#[test]
fn meta_file_of_consul_is_read() {
    let json = br#"{"Version": 1, "ID": "2-47-9", "Index": 47, "Term": 2, "Peers": "", "Size": 1}"#;
    let bytes = archive_with_sums(&[(STATE, b"x"), (META, json)]);
    let id = "2-47-9".to_owned();
    let expected = Meta { id, size: 1, index: 47, term: 2, version: 1, ..Meta::default() };
    assert_eq!(read(&*bytes, STATE_LIMIT).unwrap().meta, expected);
}

#[test]
fn files_have_consuls_names_and_are_private() {
    let bytes = saved();
    let mut tar = tar::Archive::new(GzDecoder::new(&*bytes));
    let mut names = Vec::new();
    for entry in tar.entries().unwrap() {
        let header = entry.unwrap().header().clone();
        assert_eq!(header.mode().unwrap(), 0o600);
        names.push(header.path().unwrap().display().to_string());
    }
    assert_eq!(names, ["meta.json", "state.bin", "SHA256SUMS"]);
}

#[test]
fn state_of_any_size_up_to_the_limit_is_read() {
    // The sizes lie around tar's block of 512 bytes, and at `STATE_LIMIT`.
    for size in [0, 1, 511, 512, 513, 1_000] {
        let state = vec![7; size];
        let bytes = archive_with_sums(&[(META, b"{}"), (STATE, &state)]);
        assert_eq!(read(&*bytes, STATE_LIMIT).unwrap().state, state);
    }
}

#[test]
fn meta_file_has_at_most_one_mebibyte() {
    let mut json = b"{}".to_vec();
    json.resize(1_048_576, b' ');
    read(&*archive_with_sums(&[(META, &json), (STATE, b"")]), 0).unwrap();
    json.push(b' ');
    let result = read(&*archive(&[(META, &json)]), MAX_STATE_BYTES);
    assert!(matches!(result, Err(ArchiveError::TooLarge(META, 1_048_577, 1_048_576))));
}

#[test]
fn missing_file_is_named() {
    for (present, missing) in [(META, STATE), (STATE, META)] {
        let bytes = archive_with_sums(&[(present, b"{}")]);
        assert!(error(&bytes).ends_with(&format!("file missing for {missing:?}")));
    }
}

#[test]
fn state_must_match_the_checksum_under_its_own_name() {
    let sum = HEXLOWER.encode(digest(&SHA256, b"{}").as_ref());
    let sums = format!("{sum}  {META}\n");
    let bytes = archive(&[(META, b"{}"), (STATE, b"{}"), (SUMS, sums.as_bytes())]);
    assert!(error(&bytes).ends_with(r#"hash check failed for "state.bin""#));
}

#[test]
fn meta_file_must_be_json() {
    let bytes = archive_with_sums(&[(META, b"text"), (STATE, b"")]);
    assert!(matches!(read(&*bytes, STATE_LIMIT), Err(ArchiveError::Read(_))));
}

#[test]
fn latest_format_is_decoded_and_the_next_is_not() {
    let mut contents = read(&*saved(), STATE_LIMIT).unwrap();
    contents.meta.format = LATEST_KIND;
    contents.decode().unwrap();
    contents.meta.format += 1;
    assert!(matches!(contents.decode(), Err(ArchiveError::Newer(..))));
}

#[test]
fn first_read_may_return_a_single_byte() {
    let bytes = saved();
    let (first, rest) = bytes.split_at(1);
    assert_eq!(read(first.chain(rest), STATE_LIMIT).unwrap().meta.term, TERM);
}

#[test]
fn early_end_is_reported_in_consuls_words() {
    let cut = ArchiveError::from(io::Error::from(io::ErrorKind::UnexpectedEof));
    assert_eq!(cut.to_string(), "failed to read snapshot file: unexpected EOF");
}

#[test]
fn errors_of_the_input_and_the_output_are_returned() {
    let reading = read(Broken, STATE_LIMIT).unwrap_err();
    assert_eq!(reading.to_string(), "failed to read snapshot file: the disk is broken");
    let writing = write(&State::default(), TERM, Broken).unwrap_err();
    assert_eq!(writing.to_string(), "the disk is broken");
}

#[test]
fn checks_of_the_compression_accept_only_a_complete_archive() {
    let bytes = saved();
    check_in_pieces(&bytes).unwrap();
    verify_compression(&*bytes).unwrap();
    let mut wrong_checksum = bytes.clone();
    // Damage the CRC-32. A stream ends with that and its length, four bytes each (RFC 1952 §2.3).
    wrong_checksum[bytes.len() - 8] ^= 1;
    let damaged: [&[u8]; 5] = [
        b"",
        b"this is not a gzip stream",
        &bytes[..bytes.len() / 2],
        &bytes[..bytes.len() - 1],
        &wrong_checksum,
    ];
    for input in damaged {
        assert!(check_in_pieces(input).is_err(), "{} bytes", input.len());
        assert!(verify_compression(input).is_err(), "{} bytes", input.len());
    }
}

#[tokio::test]
async fn work_runs_on_a_thread_of_its_own() {
    let work = spawn(|| std::thread::current().name().map(str::to_owned)).unwrap();
    assert_eq!(work.await.unwrap().as_deref(), Some("herald-archive"));
}

#[tokio::test]
async fn work_that_panics_is_an_error() {
    let result: io::Result<()> = spawn(|| panic!("the work fails")).unwrap().await;
    assert!(result.is_err());
}
