//! A private network in which a test can partition machines. Each machine is a network namespace
//! attached to two bridges. Servers talk to each other over the bridge `servers`, where packets can
//! be dropped. The test queries them over the bridge `queries`, which is never partitioned.

use std::fs::File;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, bail};
use nix::sched::{CloneFlags, setns};

use herald_testkit::Directory;

use super::cluster::{FAST_TIMERS, Server, TestCluster};

/// Which traffic of a machine is dropped on the bridge `servers`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Partition {
    /// Inbound packets are dropped; the machine can still send.
    Inbound,
    /// All packets are dropped.
    Full,
    /// Only gossip is dropped, in both directions.
    Gossip,
    /// Inbound packets for a protocol (`tcp` or `udp`) and a port number are dropped.
    Port(&'static str, &'static str),
}

/// The network. While it exists, the thread that created it is in a private network namespace, as
/// are the sockets that the thread opens and the processes that it starts.
pub(crate) struct Network {
    /// The prefix of the namespace names, unique to this test.
    name: String,
    /// The number of machines whose namespace has been created, and must be deleted on drop.
    machines: u8,
    original_namespace: File,
}

impl Network {
    /// Creates a network with this many machines, numbered from 1. `test` makes the namespace names
    /// unique. Needs root, `ip` and `nft`.
    pub(crate) fn new(test: &str, machines: u8) -> Self {
        let name = format!("herald-{}-{test}", std::process::id());
        let original_namespace = File::open("/proc/thread-self/ns/net").unwrap();
        let mut network = Self { name, machines: 0, original_namespace };
        network.create_namespaces(machines).expect("the network namespaces are created");
        network
    }

    /// Creates a network without machines, in which sockets can use any address of 198.51.100.0/24,
    /// 203.0.113.0/24 and 10.9.9.0/24. No interface has these addresses, so an agent takes them for
    /// those of distant hosts.
    pub(crate) fn with_foreign_addresses(test: &str) -> Self {
        let network = Self::new(test, 0);
        run(&["ip", "link", "set", "lo", "up"]).unwrap();
        for range in ["198.51.100.0/24", "203.0.113.0/24", "10.9.9.0/24"] {
            run(&["ip", "route", "add", "local", range, "dev", "lo"]).unwrap();
        }
        network
    }

    /// Creates a hub namespace with the two bridges, and a namespace for each machine. Then moves
    /// the calling thread into the hub.
    fn create_namespaces(&mut self, machines: u8) -> Result<()> {
        let hub = self.name.clone();
        run(&["ip", "netns", "add", &hub])?;
        for bridge in ["servers", "queries"] {
            let link = ["ip", "-n", &hub, "link"];
            run(&[&link[..], &["add", bridge, "type", "bridge"]].concat())?;
            run(&[&link[..], &["set", bridge, "up"]].concat())?;
        }
        let hub_address = "10.78.0.254/16";
        run(&["ip", "-n", &hub, "address", "add", hub_address, "dev", "queries"])?;

        for number in 1..=machines {
            let machine = self.namespace(number);
            run(&["ip", "netns", "add", &machine])?;
            self.machines = number;
            run(&["ip", "-n", &machine, "link", "set", "lo", "up"])?;
            self.attach(number, "servers", Self::ip(number))?;
            self.attach(number, "queries", client_ip(number))?;
            reset_firewall(&machine)?;
        }

        let hub_namespace = File::open(format!("/run/netns/{hub}"))?;
        Ok(setns(hub_namespace, CloneFlags::CLONE_NEWNET)?)
    }

    /// Attaches a machine to a bridge with a veth pair. The machine's end is named after the
    /// bridge, and has the address `ip`.
    fn attach(&self, number: u8, bridge: &str, ip: Ipv4Addr) -> Result<()> {
        let machine = self.namespace(number);
        let port = format!("{bridge}{number}");
        let link = ["ip", "-n", &self.name, "link"];
        let pair = ["type", "veth", "peer", "name", bridge, "netns", &machine];
        run(&[&link[..], &["add", &port], &pair[..]].concat())?;
        run(&[&link[..], &["set", &port, "master", bridge, "up"]].concat())?;

        let address = format!("{ip}/16");
        run(&["ip", "-n", &machine, "address", "add", &address, "dev", bridge])?;
        run(&["ip", "-n", &machine, "link", "set", bridge, "up"])
    }

    /// Returns the name of a machine's network namespace.
    pub(crate) fn namespace(&self, number: u8) -> String {
        format!("{}-{number}", self.name)
    }

    /// Returns a machine's address on the bridge `servers`.
    fn ip(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, number)
    }

    /// Starts a server on each machine, and waits for a leader.
    pub(crate) async fn cluster(&self) -> TestCluster {
        self.cluster_of(self.machines).await
    }

    /// Starts a server on each of the first `count` machines, and waits for a leader.
    pub(crate) async fn cluster_of(&self, count: u8) -> TestCluster {
        self.cluster_with(count, &[]).await
    }

    /// Like `cluster_of`, with extra flags.
    pub(crate) async fn cluster_with(&self, count: u8, flags: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::empty();
        for number in 1..=count {
            let mut extra = vec!["-server".to_owned(), format!("-bootstrap-expect={count}")];
            extra.extend(flags.iter().map(|flag| (*flag).to_owned()));
            let server = self.start(number, &extra);
            cluster.servers.push(server);
        }
        cluster.wait_for_leader().await;
        cluster
    }

    /// Starts a client agent on machine `number`.
    pub(crate) fn client(&self, number: u8) -> Server {
        self.start(number, &[])
    }

    /// Starts an agent on a machine, with `extra` flags. It joins the agents on machines 1 and 2,
    /// as far as their numbers are lower than its own.
    pub(crate) fn start(&self, number: u8, extra: &[String]) -> Server {
        let directory = Directory::new();
        let name = format!("s{number}");
        let file = directory.write("quick.json", FAST_TIMERS);
        let data = directory.0.join("data");
        let mut arguments = vec![
            "agent".to_owned(),
            format!("-node={name}"),
            format!("-bind={}", Self::ip(number)),
            format!("-client={}", client_ip(number)),
            format!("-data-dir={}", data.display()),
            format!("-config-file={}", file.display()),
            "-retry-interval=1s".to_owned(),
        ];
        arguments.extend_from_slice(extra);
        let others = (1..number).take(2).map(Self::ip);
        arguments.extend(others.map(|other| format!("-retry-join={other}")));

        let mut server = Server::new(&name, Self::ip(number), directory, &arguments);
        server.client = client_ip(number);
        let namespace = self.namespace(number);
        server.wrapper = ["ip", "netns", "exec", &namespace].map(str::to_owned).into();
        server.start();
        server
    }

    /// Cuts a machine off from the others. `index` counts machines from 0, like the positions in
    /// `TestCluster::servers`, so it is the machine number minus 1.
    pub(crate) fn partition(&self, index: usize, partition: Partition) {
        let machine = self.machine(index);
        let hooks: &[&str] = match partition {
            Partition::Inbound | Partition::Port(..) => &["input"],
            Partition::Full | Partition::Gossip => &["input", "output"],
        };
        let packet_filters: &[&[&str]] = match partition {
            // One rule without a filter matches every packet.
            Partition::Inbound | Partition::Full => &[&[]],
            Partition::Gossip => &[&["udp", "dport", "8301"], &["tcp", "dport", "8301"]],
            Partition::Port(protocol, port) => &[&[protocol, "dport", port]],
        };
        for hook in hooks {
            let direction = if *hook == "input" { "iifname" } else { "oifname" };
            for filter in packet_filters {
                let rule = ["add", "rule", "inet", "cut", hook, direction, "servers"];
                nft(&machine, &[&rule, *filter, &["drop"]].concat()).unwrap();
            }
        }
    }

    /// Drops the Raft and RPC traffic (port 8300) from the addresses `others` to the server at
    /// position `index`. Gossip, and traffic from all other addresses, still reaches that server.
    pub(crate) fn partition_raft(&self, index: usize, others: &[Ipv4Addr]) {
        for other in others {
            // A packet has 8300 as its source port if this server has opened the connection.
            for port in ["sport", "dport"] {
                let rule = format!("add rule inet cut input ip saddr {other} tcp {port} 8300 drop");
                nft(&self.machine(index), &[&rule]).unwrap();
            }
        }
    }

    /// Removes all partitions of the machine at position `index`, counted from 0.
    pub(crate) fn heal(&self, index: usize) {
        reset_firewall(&self.machine(index)).unwrap();
    }

    /// Returns the namespace of the machine at position `index`. Positions start at 0, and machine
    /// numbers at 1.
    fn machine(&self, index: usize) -> String {
        self.namespace(u8::try_from(index + 1).expect("fewer than 256 machines"))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Return to the original namespace, because another test may run on this thread later.
        setns(&self.original_namespace, CloneFlags::CLONE_NEWNET).unwrap();
        let machines = (1..=self.machines).map(|number| self.namespace(number));
        for namespace in machines.chain([self.name.clone()]) {
            // The namespace may never have been created.
            drop(run(&["ip", "netns", "delete", &namespace]));
        }
    }
}

/// Resets a machine's nftables chains to empty.
fn reset_firewall(machine: &str) -> Result<()> {
    // The nftables table `cut` holds the rules of all partitions. Deleting a missing table fails,
    // so add the table first.
    nft(machine, &["add", "table", "inet", "cut"])?;
    nft(machine, &["delete", "table", "inet", "cut"])?;
    nft(machine, &["add", "table", "inet", "cut"])?;
    for hook in ["input", "output"] {
        let chain_spec = format!("{{ type filter hook {hook} priority 0; }}");
        nft(machine, &["add", "chain", "inet", "cut", hook, &chain_spec])?;
    }
    Ok(())
}

/// Returns the address at which the test queries a machine.
fn client_ip(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, number)
}

fn nft(machine: &str, argv: &[&str]) -> Result<()> {
    run(&[&["ip", "netns", "exec", machine, "nft"], argv].concat())
}

/// Runs a short-lived system command.
pub(crate) fn run(argv: &[&str]) -> Result<()> {
    let (program, arguments) = argv.split_first().expect("the command line is not empty");
    let output = herald_testkit::command(program)
        .args(arguments)
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    bail!("{}: {stderr}", argv.join(" "))
}
