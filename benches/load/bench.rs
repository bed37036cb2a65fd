//! What all measurements share: the programs to compare, cores, addresses and a directory.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use procfs::{CpuInfo, Current, LoadAverage};

use crate::daemon::output;
use crate::support::disk::Scratch;

/// The flags that every subcommand takes.
#[derive(clap::Args)]
#[group(id = "global")]
#[command(next_help_heading = "Global options")]
pub(crate) struct Options {
    /// The herald binary to measure [default: $HERALD, or the one built with this program]
    #[arg(long, global = true, value_name = "PATH")]
    herald: Option<String>,
    /// An earlier herald binary to compare with [default: $BEFORE]
    #[arg(long, global = true, value_name = "PATH")]
    before: Option<String>,
    /// A Consul binary to compare with [default: $CONSUL]
    #[arg(long, global = true, value_name = "PATH")]
    consul: Option<String>,
    /// Do a smoke run: use small defaults, to check quickly that the measurement works; Consul and
    /// the other programs used for comparison are then required
    #[arg(long, global = true)]
    smoke: bool,
    /// Where servers store their data; must be on a disk [default: below the target directory]
    #[arg(long, global = true, value_name = "PATH")]
    directory: Option<PathBuf>,
    /// The CPU core for the server, in measurements that pin processes
    #[arg(long, global = true, default_value_t = 1, value_name = "CORE")]
    server_cpu: usize,
    /// The CPU core for the load generator, in measurements that pin processes
    #[arg(long, global = true, default_value_t = 0, value_name = "CORE")]
    load_cpu: usize,
}

/// Returns `smoke` in a smoke run, and `full` otherwise. A smoke run (`--smoke`) only checks that a
/// measurement works.
///
/// This function inspects the command line itself, because clap needs the default values before it
/// parses the arguments.
pub(crate) fn full_or_smoke<T>(full: T, smoke: T) -> T {
    if env::args_os().any(|argument| argument == "--smoke") { smoke } else { full }
}

/// A herald or Consul binary. Both accept the same flags.
#[derive(Clone)]
pub(crate) struct Program {
    /// The heading of this program's column in result tables.
    pub(crate) name: &'static str,
    pub(crate) path: String,
    pub(crate) is_consul: bool,
    /// Flags for every agent of this program.
    pub(crate) flags: Vec<String>,
}

impl Program {
    /// Locates the program that a command-line `flag` names, or else the environment `variable`.
    /// Returns `None` if neither names one.
    fn find(name: &'static str, flag: Option<String>, variable: &str) -> Result<Option<Self>> {
        // An empty flag value overrides the environment variable, so that a single run can leave a
        // program out.
        let path = flag.or_else(|| env::var(variable).ok()).unwrap_or_default();
        if path.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            name,
            path: locate(&path).with_context(|| format!("{name} is not at {path}"))?,
            is_consul: variable == "CONSUL",
            flags: Vec::new(),
        }))
    }
}

/// The environment of one run.
pub(crate) struct Bench {
    /// The build of herald that is measured.
    pub(crate) herald: Program,
    /// An earlier build of herald to compare with.
    pub(crate) before: Option<Program>,
    consul: Option<Program>,
    /// Whether this is a smoke run; see [`full_or_smoke`].
    pub(crate) smoke: bool,
    /// The number of the core reserved for servers.
    pub(crate) server_cpu: usize,
    /// The number of the core reserved for the load generator.
    pub(crate) load_cpu: usize,
    scratch: Scratch,
    addresses_used: Cell<u32>,
}

impl Bench {
    pub(crate) fn new(options: Options) -> Result<Self> {
        let default_herald = || Program {
            name: "herald",
            path: env!("CARGO_BIN_EXE_herald").to_owned(),
            is_consul: false,
            flags: Vec::new(),
        };
        Ok(Self {
            herald: Program::find("herald", options.herald, "HERALD")?
                .unwrap_or_else(default_herald),
            before: Program::find("before", options.before, "BEFORE")?,
            consul: Program::find("Consul", options.consul, "CONSUL")?,
            smoke: options.smoke,
            server_cpu: options.server_cpu,
            load_cpu: options.load_cpu,
            scratch: Scratch::new(options.directory)?,
            addresses_used: Cell::new(0),
        })
    }

    /// Returns the Consul binary, if one was given. In a smoke run, a missing binary is an error.
    pub(crate) fn consul(&self) -> Result<Option<&Program>> {
        ensure!(
            self.consul.is_some() || !self.smoke,
            "--smoke needs --consul or CONSUL; .ci/fetch-consul gets the binary"
        );
        Ok(self.consul.as_ref())
    }

    /// Returns herald, and the earlier build if it was given.
    pub(crate) fn builds(&self) -> Vec<&Program> {
        [&self.herald].into_iter().chain(&self.before).collect()
    }

    /// Returns the builds of herald, then Consul if it was given.
    pub(crate) fn programs(&self) -> Result<Vec<&Program>> {
        Ok(self.builds().into_iter().chain(self.consul()?).collect())
    }

    /// Returns an unused loopback address, on which a server can listen with its default ports.
    pub(crate) fn new_address(&self) -> Ipv4Addr {
        let number = self.addresses_used.get();
        self.addresses_used.set(number + 1);
        // Derive the second byte from the process ID, so that simultaneous runs use different
        // addresses.
        let run = 40 + std::process::id() % 200;
        // The last byte runs from 1 to 250, so it is never 0 or 255.
        Ipv4Addr::new(127, run as u8, (number / 250) as u8, (1 + number % 250) as u8)
    }

    /// Creates a directory that is removed at the end of the run.
    pub(crate) fn new_directory(&self) -> Result<PathBuf> {
        let directory = self.scratch.new_path();
        fs::create_dir(&directory)?;
        Ok(directory)
    }

    /// Pins this process, and any children that it starts from now on, to the core reserved for the
    /// load generator.
    pub(crate) fn pin_load(&self) -> Result<()> {
        println!("\nServers run on core {}, the load on core {}.", self.server_cpu, self.load_cpu);
        crate::daemon::pin(std::process::id(), self.load_cpu)
    }

    pub(crate) fn describe_machine(&self) -> Result<String> {
        let mut text = format!(
            "Machine: {}, {} cores, Linux {}, load {}; {}.",
            CpuInfo::current()?.model_name(0).unwrap_or("unknown CPU"),
            std::thread::available_parallelism()?,
            fs::read_to_string("/proc/sys/kernel/osrelease")?.trim(),
            LoadAverage::current()?.one,
            self.scratch.describe()?,
        );
        if let Some(consul) = &self.consul {
            let version = output(&[&consul.path, "version"])?;
            text.extend([" ", version.lines().next().unwrap_or_default(), "."]);
        }
        Ok(text)
    }
}

/// Finds a program as a shell does, and returns its absolute path.
pub(crate) fn locate(program: &str) -> Option<String> {
    let found = if program.contains('/') {
        Path::new(program).canonicalize().ok()
    } else {
        let directories = env::var_os("PATH")?;
        let mut paths = env::split_paths(&directories).map(|directory| directory.join(program));
        paths.find(|path| path.is_file())
    };
    found?.into_os_string().into_string().ok()
}

/// Fails unless `program` is installed. The error names `package`, the Debian package to install.
pub(crate) fn require(program: &str, package: &str) -> Result<()> {
    ensure!(locate(program).is_some(), "{program} is missing: apt-get install {package}");
    Ok(())
}
