use super::*;

#[test]
fn vectored_writes_longer_than_one_system_call_are_whole() {
    let dir = tempfile::tempdir().expect("temp dir");
    let file = RealFs
        .open(&dir.path().join("f"), OpenMode::CreateNew)
        .expect("open");
    let parts: Vec<Vec<u8>> = (0..3000u32).map(|i| i.to_le_bytes().to_vec()).collect();
    let slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    file.write_all_vectored_at(&slices, 7).expect("write");
    let mut back = vec![0; 12_000];
    file.read_exact_at(&mut back, 7).expect("read");
    assert_eq!(back, parts.concat());
}

#[test]
fn appending_read_takes_no_more_than_was_asked_for() {
    let dir = tempfile::tempdir().expect("temp dir");
    let file = RealFs
        .open(&dir.path().join("f"), OpenMode::CreateNew)
        .expect("open");
    file.write_all_vectored_at(&[IoSlice::new(b"0123456789")], 0)
        .expect("write");
    let mut buffer = Vec::with_capacity(100);
    buffer.push(b'x');
    assert_eq!(file.read_append_at(&mut buffer, 4, 3).expect("read"), 4);
    assert_eq!(file.read_append_at(&mut buffer, 9, 7).expect("read"), 3);
    assert_eq!(file.read_append_at(&mut buffer, 9, 10).expect("read"), 0);
    assert_eq!(buffer, b"x3456789");
}

/// Whether the page at `offset` can be read without the disk; some file systems have none.
fn is_in_memory(file: &fs::File, offset: u64) -> bool {
    let mut byte = [0];
    let slice = &mut [IoSliceMut::new(&mut byte)];
    let read = preadv2(file, slice, offset, ReadWriteFlags::NOWAIT);
    matches!(read, Ok(1) | Err(rustix::io::Errno::OPNOTSUPP))
}

#[test]
fn page_that_will_be_written_to_again_is_not_let_go() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("f");
    let file = RealFs.open(&path, OpenMode::CreateNew).expect("open");
    let cached = fs::File::open(&path).expect("open");
    let content = [7; 10 * PAGE_BYTES as usize + 100];
    // The system may take memory away at any moment, too, but not each time.
    let is_kept = (0..20).any(|_| {
        let slices = [IoSlice::new(&content)];
        file.write_all_vectored_at(&slices, 0).expect("write");
        file.sync_data().expect("sync");
        file.let_go(0, content.len() as u64);
        is_in_memory(&cached, 10 * PAGE_BYTES)
    });
    assert!(is_kept);
}

#[test]
fn what_is_no_regular_file_is_refused_at_once() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (fifo, link) = (dir.path().join("fifo"), dir.path().join("link"));
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &fifo,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RWXU,
        0,
    )
    .expect("made");
    std::os::unix::fs::symlink(&link, &link).expect("made");
    for path in [&fifo, &link, &dir.path().to_owned()] {
        let opened = RealFs.open(path, OpenMode::Read);
        assert_eq!(
            opened.err().map(|error| error.kind()),
            Some(io::ErrorKind::InvalidInput),
            "{}",
            path.display()
        );
    }
    assert!(RealFs.open(&fifo, OpenMode::ReadWrite).is_err());
}

#[test]
fn listing_follows_links_and_names_those_that_lead_nowhere() {
    let dir = tempfile::tempdir().expect("temp dir");
    let place = |name: &str| dir.path().join(name);
    fs::create_dir(place("dir")).expect("made");
    fs::write(place("file"), b"abc").expect("made");
    for (name, target) in [
        ("to-dir", "dir"),
        ("to-file", "file"),
        ("to-nothing", "gone"),
    ] {
        std::os::unix::fs::symlink(place(target), place(name)).expect("made");
    }
    let entries = RealFs.read_dir(dir.path()).expect("listed");
    let seen: Vec<_> = entries.iter().map(|e| (&*e.name, e.is_dir)).collect();
    let expected = [
        ("dir", true),
        ("file", false),
        ("to-dir", true),
        ("to-file", false),
        ("to-nothing", false),
    ];
    assert_eq!(seen, expected);
    assert_eq!(
        entries.iter().find(|e| e.name == "to-file").map(|e| e.len),
        Some(3)
    );
}

#[test]
fn second_lock_is_refused_until_the_first_is_dropped() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("lock");
    let first = RealFs.lock(&path).expect("first");
    assert_eq!(
        RealFs.lock(&path).err().map(|e| e.kind()),
        Some(io::ErrorKind::WouldBlock)
    );
    drop(first);
    assert!(RealFs.lock(&path).is_ok());
}
