//! Servers that another program starts: `flotilla open`, and the notifications for systemd.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use flotilla_tests::process::{Service, command};
use flotilla_tests::server::Server;
use rustix::process::{Pid, Signal, kill_process};

/// A running `flotilla open`. It ends when it is dropped, because its standard input ends.
struct User {
    command: Child,
    socket: PathBuf,
    server: Pid,
}

impl User {
    fn open(folder: &Path) -> User {
        let mut open = command(crate::binary(), &["open"]);
        open.arg(folder).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut command = open.spawn().unwrap();
        let Some(line) = BufReader::new(command.stdout.take().unwrap()).lines().next() else {
            panic!("{:?}", command.wait_with_output());
        };
        let ready: serde_json::Value = serde_json::from_str(&line.unwrap()).unwrap();
        let server = Pid::from_raw(ready["pid"].as_i64().unwrap() as i32).unwrap();
        User { command, socket: ready["socket"].as_str().unwrap().into(), server }
    }

    fn call(&self, method: &str, body: &str) -> String {
        let mut stream = UnixStream::connect(&self.socket).unwrap();
        let headers = format!("content-type: application/json\r\ncontent-length: {}", body.len());
        write!(stream, "POST /v1/{method} HTTP/1.0\r\n{headers}\r\n\r\n{body}").unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
        response
    }

    fn close(self) {
        let output = self.command.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn server_stops_with_its_last_user() {
    let dir = crate::folder();
    let folder = dir.path().join("long".repeat(40));
    let first = User::open(&folder);
    let second = User::open(&folder);
    assert_eq!(first.server, second.server);
    let sockets = first.socket.parent().unwrap().to_owned();
    for private in [&sockets, &folder, &folder.join("NODE")] {
        assert_eq!(private.metadata().unwrap().permissions().mode() & 0o077, 0);
    }
    first.close();
    second.call("collections/list", "");
    second.close();
    assert!(!sockets.exists());

    let _up = Server::start(crate::binary(), &folder, &[]).unwrap();
    // `flotilla up` accepts users, and outlives them.
    let user = User::open(&folder);
    let server = user.server;
    user.close();
    assert_eq!(User::open(&folder).server, server);
}

#[test]
fn users_arrive_while_the_server_starts_and_stops() {
    let dir = crate::folder();
    std::thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| {
                for _ in 0..8 {
                    let user = User::open(dir.path());
                    user.call("collections/list", "");
                    user.close();
                }
            });
        }
    });
}

#[test]
fn server_waits_for_the_command_that_has_started_it() {
    let dir = crate::folder();
    let mut serve = command(crate::binary(), &["open", "--serve"]);
    let mut server = serve.arg(dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    for _ in 0..2 {
        let other = User::open(dir.path());
        assert_eq!(other.server, Pid::from_child(&server));
        other.close();
    }
    // This closes the input, as the end of that command would.
    assert!(server.wait().unwrap().success());
}

#[test]
fn killed_server_is_reported_and_replaced() {
    let dir = crate::folder();
    let mut first = User::open(dir.path());
    first.call("collections/create", r#"{"spec": {"name": "kept"}}"#);
    kill_process(first.server, Signal::KILL).unwrap();
    let _open_input = first.command.stdin.take();
    let output = first.command.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("ended unexpectedly"), "{output:?}");

    let second = User::open(dir.path());
    assert!(!first.socket.exists());
    assert!(second.call("collections/list", "").contains("kept"));
    second.close();
}

#[test]
fn server_ends_if_its_folder_is_replaced() {
    let dir = crate::folder();
    let folder = dir.path().join("data");
    let mut old = User::open(&folder);
    std::fs::rename(&folder, dir.path().join("moved")).unwrap();
    let new = User::open(&folder);
    let _open_input = old.command.stdin.take();
    let output = old.command.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("was deleted or moved"), "{output:?}");
    assert!(!old.socket.exists());
    new.call("collections/list", "");
    new.close();
}

#[test]
fn copy_of_an_open_folder_has_its_own_server() {
    let dir = crate::folder();
    let copied_dir = crate::folder();
    let original = User::open(dir.path());
    std::fs::copy(dir.path().join("server.lock"), copied_dir.path().join("server.lock")).unwrap();
    let copy = User::open(copied_dir.path());
    assert_ne!(copy.server, original.server);
    copy.close();
    original.call("collections/list", "");
    original.close();
}

#[test]
fn systemd_is_notified() {
    let dir = crate::folder();
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut up = command(crate::binary(), &["up", "--port", "0", "--data"]);
    up.arg(dir.path().join("data")).env("NOTIFY_SOCKET", &socket);
    let mut service = Service::spawn(up).unwrap();
    service.ready_line().unwrap();
    service.stop().unwrap();
    for state in ["READY=1", "STOPPING=1"] {
        let mut message = [0; 64];
        let len = systemd.recv(&mut message).unwrap();
        assert_eq!(&message[..len], state.as_bytes());
    }
}
