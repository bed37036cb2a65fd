//! Instructions per DNS query, counted by callgrind. The counts do not depend on how busy the
//! machine is, and exclude the kernel's work.
//!
//! The DNS engine is linked into this benchmark binary. Here, `--before` must therefore name
//! another build of the benchmark, not a herald binary.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};

use herald_dns_client::{Question, send_query};
use herald_types::Transport;

use super::engine::{Engine, Mode};
use crate::bench::{Bench, full_or_smoke, require};
use crate::daemon::{Daemon, number_after, output};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::scaled;

/// The UDP payload size that a query with EDNS advertises.
const EDNS_BYTES: u16 = 4_096;

/// Whether a query has EDNS.
#[derive(Clone, Copy)]
enum Edns {
    Off,
    On,
}

type Questions = &'static [(&'static str, Edns)];

/// Questions for a catalog with one instance of `web` on the node `n1`.
const SINGLE: Questions = &[
    ("web.service.consul SRV", Edns::Off),
    ("web.service.consul SRV", Edns::On),
    ("web.service.consul A", Edns::Off),
    ("web.service.consul A", Edns::On),
    ("n1.node.consul A", Edns::On),
    ("no.service.consul A", Edns::On),
    ("web.service.consul AAAA", Edns::On),
];

/// Questions for a catalog whose services have 100 instances each.
const FILLED: Questions = &[
    ("service-0.service.consul SRV", Edns::Off),
    ("service-0.service.consul SRV", Edns::On),
    ("service-0.service.consul A", Edns::On),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Queries counted for each question
    #[arg(long, default_value_t = full_or_smoke(300, 10))]
    queries: usize,
}

/// Counts the instructions of a process that runs under callgrind.
pub(crate) struct Callgrind {
    /// The base path of callgrind's output. Dump number N is written to `{profile}.N-THREAD`.
    profile: PathBuf,
    /// Number of dumps so far, which is also the number of the latest dump.
    dumps: usize,
}

/// A server that runs under callgrind.
pub(crate) struct Profiled<S> {
    pub(crate) server: S,
    pub(crate) callgrind: Callgrind,
}

/// The cost of one query.
pub(crate) struct QueryCost {
    /// Instructions in the busiest thread of the server.
    pub(crate) instructions: f64,
    response_bytes: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let mut builds = vec![("herald", std::env::current_exe()?.display().to_string())];
    if let Some(before) = &bench.before {
        builds.push((before.name, before.path.clone()));
    }
    let mut table = Table::new("instructions per query", builds.iter().map(|(name, _)| name));

    let catalogs = [(Mode::Single, SINGLE), (Mode::filled(10, 100), FILLED)];
    // valgrind takes seconds to start a debug build. So a smoke run, which only checks that the
    // measurement works, uses only the first catalog.
    for &(mode, questions) in &catalogs[..full_or_smoke(2, 1)] {
        let mut subjects = Vec::new();
        for (_, path) in &builds {
            let callgrind = Callgrind::new(bench)?;
            let mut command = callgrind.command_prefix();
            command.push(path.clone());
            let server = Engine::start_with(bench, command, mode).await?;
            subjects.push(Profiled { server, callgrind });
        }

        for &(text, edns) in questions {
            let plain: Question = text.parse()?;
            let (question, title) = match edns {
                Edns::On => (plain.with_edns(EDNS_BYTES), format!("{text} with EDNS")),
                Edns::Off => (plain, text.to_owned()),
            };
            let count = async |subject: &mut Profiled<Engine>, _| {
                let Profiled { server, callgrind } = subject;
                callgrind.count(&server.daemon, server.address, &question, options.queries).await
            };
            let results = interleave(1, &mut subjects, count).await?;
            table.median(title, &results, |cost| cost.instructions);
            table.sum("… bytes of the response", &results, |cost| cost.response_bytes);
        }
    }
    table.print();
    Ok(())
}

impl Callgrind {
    pub(crate) fn new(bench: &Bench) -> Result<Self> {
        require("valgrind", "valgrind")?;
        Ok(Self { profile: bench.new_directory()?.join("profile"), dumps: 0 })
    }

    /// Returns the command prefix that runs a process under callgrind.
    pub(crate) fn command_prefix(&self) -> Vec<String> {
        vec![
            "valgrind".to_owned(),
            "--tool=callgrind".to_owned(),
            "--separate-threads=yes".to_owned(),
            format!("--callgrind-out-file={}", self.profile.display()),
            format!("--vgdb-prefix={}-vgdb", self.profile.display()),
        ]
    }

    /// Sends `question` to `server`, whose process is `daemon`. Returns the mean cost of `queries`
    /// queries.
    pub(crate) async fn count(
        &mut self,
        daemon: &Daemon,
        server: SocketAddr,
        question: &Question,
        queries: usize,
    ) -> Result<QueryCost> {
        let prefix = format!("--vgdb-prefix={}-vgdb", self.profile.display());
        let process = format!("--pid={}", daemon.process.id());
        let mut bytes = 0;
        // Send the queries twice. The first pass only fills the DNS worker's caches, and `zero`
        // then resets the counters. After the second pass, `dump` writes the counters to files.
        for command in ["zero", "dump"] {
            // Only one query is in flight at a time, so that the engine cannot batch them.
            for _ in 0..queries {
                let timeout = scaled(Duration::from_secs(40));
                bytes = send_query(server, Transport::Udp, question, timeout).await?.bytes;
            }
            output(&["vgdb", &prefix, &process, command])?;
        }

        self.dumps += 1;
        // Each thread has its own file. The number of threads is unknown, so try every two-digit
        // thread number. The busiest thread is the DNS worker.
        let totals = (1..100).filter_map(|thread| {
            let file = self.profile.with_extension(format!("{}-{thread:02}", self.dumps));
            number_after("\ntotals:", &fs::read_to_string(file).ok()?)
        });
        let total = totals.max().context("the profile has no totals")?;
        Ok(QueryCost { instructions: total as f64 / queries as f64, response_bytes: bytes })
    }
}
