use std::fs::{self, File};
use std::hint::black_box;
use std::io::ErrorKind;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;

use super::file::FileExt as _;
use super::*;

#[test]
fn reserved_names_are_not_portable() {
    for name in
        ["", ".", "..", "con", "NUL.txt", "aux .a.b", "com1", "LPT²", "a.", "a ", "a:b", r"a\b", "a/b"]
    {
        assert!(!names::is_portable(name), "{name}");
    }
    for name in ["com", "com10", "console", "_con", "a.con", ".hidden", "seg-1"] {
        assert!(names::is_portable(name), "{name}");
    }
}

#[test]
fn lock_excludes_other_handles_but_not_readers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    let [first, second] =
        [(); 2].map(|()| private::open(File::options().read(true).write(true), &path).unwrap());
    assert!(file::try_lock(&first).unwrap());
    assert!(!file::try_lock(&second).unwrap());
    first.write_all_at(b"text", 2).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"\0\0text");
    assert_eq!(second.read_exact_at(&mut [0; 4], 3).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    drop(first);
    assert!(file::try_lock(&second).unwrap());
}

#[test]
fn identity_follows_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("long".repeat(40)).join("path".repeat(40));
    private::create_dir_all(&folder).unwrap();
    let [new, old, link] = ["new", "old", "link"].map(|name| folder.join(name));
    fs::write(&old, "old").unwrap();
    let created = File::create(&new).unwrap();
    file::reserve(&created, 1 << 20).unwrap();
    file::reserve(&created, 1).unwrap();
    let before = file::info(&created).unwrap();
    assert_ne!(file::info_at(&old).unwrap().id, before.id);
    private::copy_permissions(&old, &new).unwrap();
    file::rename(&new, &old).unwrap();
    fs::hard_link(&old, &link).unwrap();
    file::sync_dir(&folder).unwrap();
    let after = file::info_at(&link).unwrap();
    assert_eq!((after.id, after.created, after.links), (before.id, before.created, 2));
    assert!(after.allocated_bytes >= 1 << 20 && !after.is_dir && file::info_at(&folder).unwrap().is_dir);
    let space = file::disk_space(&folder).unwrap();
    assert!(0 < space.free_bytes && space.free_bytes < space.total_bytes);
}

#[test]
fn used_memory_counts_the_heap_but_not_mapped_files() {
    const BYTES: usize = 128 << 20;
    let file = tempfile::tempfile().unwrap();
    file.set_len(BYTES as u64).unwrap();
    let threshold = process::used_memory().unwrap() + BYTES as u64 / 2;
    // SAFETY: nothing changes the file.
    let mapped = unsafe { memmap2::Mmap::map(&file) }.unwrap();
    map::prefetch(&mapped, 1..70_001).unwrap();
    assert!(mapped.iter().step_by(4_096).all(|byte| *byte == 0));
    assert!(process::used_memory().unwrap() < threshold);
    // SAFETY: the range is within a shared map.
    unsafe { map::release(&mapped, 1..BYTES - 1) }.unwrap();
    let _heap = black_box(vec![1_u8; BYTES]);
    assert!((threshold..process::machine_memory().unwrap()).contains(&process::used_memory().unwrap()));
}

#[test]
fn cpu_clocks_advance() {
    process::lower_thread_priority(1).unwrap();
    for clock in [process::cpu_time, process::thread_cpu_time] {
        let start = clock();
        assert!((0..100_000_000).any(|_| clock() > start));
    }
}

#[tokio::test]
async fn private_listener_accepts_several_clients() {
    let dir = private::temp_dir_in(&std::env::temp_dir(), "test-").unwrap();
    assert!(private::is_own(dir.path()).unwrap());
    let path = dir.path().join("socket");
    let mut listener = socket::PrivateListener::bind(&path).unwrap();
    for byte in 0..3 {
        let mut client = socket::connect_private(&path).await.unwrap();
        let mut server = listener.accept().await.unwrap();
        server.write_u8(byte).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), byte);
        drop(client);
        assert!(server.read_u8().await.is_err());
    }
}

#[tokio::test]
async fn port_has_only_one_listener() {
    let listen = |address| {
        let socket = TcpSocket::new_v4()?;
        socket::prepare_bind(&socket, false)?;
        socket.bind(address)?;
        socket.listen(1)
    };
    let first = listen(([127, 0, 0, 1], 0).into()).unwrap();
    assert_eq!(listen(first.local_addr().unwrap()).unwrap_err().kind(), ErrorKind::AddrInUse);
}
