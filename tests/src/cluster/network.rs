//! A test network with links that can be cut: one network namespace per node, connected by a bridge.
//!
//! All namespaces are nested in a namespace that only the test process uses. So the test leaves nothing
//! behind and does not disturb other tests. The test restarts itself under `unshare` ([`enter`]), creates a
//! bridge, and connects one child namespace per node to it. Routers and the test itself use the bridge
//! directly.
//!
//! To cut the link from A to B, A gets a neighbor entry with a wrong hardware address for B. Packets from A
//! then reach no one, while packets from B still arrive. A cut is therefore one-way and neither side gets an
//! error. Two cuts make a full partition.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};

use crate::process::{Finished, Service, remove_configuration, run};

/// This variable is set in the process inside the namespace.
const INSIDE: &str = "FLOTILLA_TEST_NAMESPACE";
/// The address of the bridge. Node addresses count from 1.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);
/// A hardware address that no interface has.
const UNUSED_MAC: &str = "02:00:00:00:ff:fe";
/// Creates a network namespace as root.
const UNSHARE: &[&str] = &["unshare", "--net"];
/// Creates a network namespace as an ordinary user.
const UNSHARE_AS_USER: &[&str] = &["unshare", "--user", "--map-root-user", "--net"];

/// Runs the current test again inside its own network namespace, and returns `None` after it has passed
/// there. Inside the namespace, returns the network.
///
/// # Errors
/// Returns an error if the network cannot be created, or if the test fails inside the namespace.
pub fn enter() -> anyhow::Result<Option<Network>> {
    if std::env::var_os(INSIDE).is_some() {
        return Network::new().map(Some);
    }
    let mut refusals = String::new();
    for unshare in [UNSHARE, UNSHARE_AS_USER] {
        // Probes whether the machine can create a bridge, a veth pair and a nested namespace.
        let probe = "ip link add probe type bridge && ip link add v0 type veth peer name v1 && unshare --net true \
                     && command -v nsenter";
        match run_checked(&[unshare, &["sh", "-c", probe]].concat()) {
            Ok(_) => return rerun_test(unshare).map(|()| None),
            Err(error) => refusals += &format!("{}: {}; ", unshare.join(" "), error.to_string().trim()),
        }
    }
    bail!("cannot create network namespaces: {refusals}")
}

/// Runs only this test, under the command `unshare`.
fn rerun_test(unshare: &[&str]) -> anyhow::Result<()> {
    let thread = std::thread::current();
    let test = thread.name().context("the thread does not have the name of its test")?;
    let program = std::env::current_exe().context("cannot find the program of the test")?;
    let mut command = Command::new(unshare[0]);
    command.args(&unshare[1..]).arg(program).args(["--exact", test, "--include-ignored", "--nocapture"]);
    command.env(INSIDE, "1");
    let Finished { code, stdout, stderr } = run(command)?;
    print!("{stdout}");
    // The exit code is also 0 if the arguments select no test.
    ensure!(code == Some(0) && stdout.contains(" 1 passed;"), "failed inside the namespace:\n{stderr}");
    Ok(())
}

/// Runs a command that must succeed. Returns its stdout.
fn run_checked(args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(args[0]);
    command.args(&args[1..]);
    let Finished { code, stdout, stderr } = run(command)?;
    ensure!(code == Some(0), "{}: {}", args.join(" "), stderr.trim());
    Ok(stdout)
}

/// A bridge and one namespace per node.
pub struct Network {
    /// Each process only keeps its namespace alive.
    namespaces: Vec<Service>,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Network of {} nodes", self.namespaces.len())
    }
}

fn node_address(index: usize) -> Ipv4Addr {
    let [a, b, c, _] = GATEWAY.octets();
    Ipv4Addr::new(a, b, c, u8::try_from(index + 1).unwrap_or(u8::MAX - 1))
}

impl Network {
    /// Creates a bridge in the namespace of this process.
    fn new() -> anyhow::Result<Network> {
        let script = format!(
            "set -e; ip link set lo up; ip link add bridge0 type bridge; ip addr add {GATEWAY}/24 dev bridge0; \
             ip link set bridge0 up"
        );
        run_checked(&["sh", "-c", &script])?;
        Ok(Network { namespaces: vec![] })
    }

    /// Returns the address of the test process.
    pub(super) fn gateway(&self) -> IpAddr {
        IpAddr::V4(GATEWAY)
    }

    /// Returns the address of a node. Creates its namespace on first use.
    pub(super) fn host(&mut self, index: usize) -> anyhow::Result<IpAddr> {
        while self.namespaces.len() <= index {
            let index = self.namespaces.len();
            let mut holder = Command::new("unshare");
            // The process prints a line after it has entered the namespace, so that others can join.
            holder.args(["--net", "sh", "-c", "ip link set lo up; echo inside; exec sleep 100000"]);
            let mut holder = Service::spawn(holder)?;
            holder.ready_line().context("cannot create a network namespace for a node")?;
            let id = holder.id();
            let address = node_address(index);
            let script = format!(
                "set -e; ip link add cable{index} type veth peer name eth0 netns {id}; \
                 ip link set cable{index} master bridge0 up; \
                 nsenter --net=/proc/{id}/ns/net sh -c 'ip addr add {address}/24 dev eth0; ip link set eth0 up'"
            );
            run_checked(&["sh", "-c", &script])?;
            self.namespaces.push(holder);
        }
        Ok(IpAddr::V4(node_address(index)))
    }

    /// Returns a command that runs the binary in the namespace of a node.
    pub(super) fn command(&self, index: usize, binary: &Path, args: &[&str]) -> anyhow::Result<Command> {
        let holder = self.namespaces.get(index).context("the node has no network namespace")?;
        let mut command = Command::new("nsenter");
        remove_configuration(&mut command)
            .arg(format!("--net=/proc/{}/ns/net", holder.id()))
            .arg(binary)
            .args(args);
        Ok(command)
    }

    /// Drops all packets from the node `from` to the node `to`.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn cut(&self, from: usize, to: usize) -> anyhow::Result<()> {
        self.run_in_namespace(
            from,
            &format!("ip neigh replace {} lladdr {UNUSED_MAC} dev eth0 nud permanent", node_address(to)),
        )
    }

    /// Reverts [`Network::cut`].
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn heal(&self, from: usize, to: usize) -> anyhow::Result<()> {
        self.run_in_namespace(from, &format!("ip neigh del {} dev eth0", node_address(to)))
    }

    /// Cuts all links between a node and the other nodes. Routers and the test still reach the node.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn isolate(&self, index: usize) -> anyhow::Result<()> {
        self.others(index).try_for_each(|other| {
            self.cut(index, other)?;
            self.cut(other, index)
        })
    }

    /// Reverts [`Network::isolate`].
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn rejoin(&self, index: usize) -> anyhow::Result<()> {
        self.others(index).try_for_each(|other| {
            self.heal(index, other)?;
            self.heal(other, index)
        })
    }

    /// Connects a node to the bridge or disconnects it. A disconnected node is not reachable for any process.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn set_connected(&self, index: usize, is_connected: bool) -> anyhow::Result<()> {
        let state = if is_connected { "up" } else { "down" };
        run_checked(&["ip", "link", "set", &format!("cable{index}"), state]).map(drop)
    }

    fn others(&self, index: usize) -> impl Iterator<Item = usize> {
        (0..self.namespaces.len()).filter(move |other| *other != index)
    }

    fn run_in_namespace(&self, index: usize, script: &str) -> anyhow::Result<()> {
        let holder = self.namespaces.get(index).context("the node has no network namespace")?;
        let namespace = format!("--net=/proc/{}/ns/net", holder.id());
        run_checked(&["nsenter", &namespace, "sh", "-c", script]).map(drop)
    }
}
