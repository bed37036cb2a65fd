//! Instructions per DNS query, counted by callgrind. The counts do not depend on how busy the
//! machine is, and exclude the kernel's work.
//!
//! The DNS engine is linked into this benchmark binary. Here, `--before` must therefore name
//! another build of the benchmark, not a herald binary.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};

use herald_client::Transport;
use herald_client::dns::{Question, send_query};

use super::engine::{Engine, Mode};
use crate::bench::{Bench, full_or_smoke, require};
use crate::daemon::{number_after, output};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::scaled;

/// Each question, and whether it has EDNS.
type Questions = &'static [(&'static str, bool)];

/// Questions for a catalog with one instance of `web` on the node `n1`.
const SINGLE: Questions = &[
    ("web.service.consul SRV", false),
    ("web.service.consul SRV", true),
    ("web.service.consul A", false),
    ("web.service.consul A", true),
    ("n1.node.consul A", true),
    ("no.service.consul A", true),
    ("web.service.consul AAAA", true),
];

/// Questions for a catalog whose services have 100 instances each.
const FILLED: Questions = &[
    ("service-0.service.consul SRV", false),
    ("service-0.service.consul SRV", true),
    ("service-0.service.consul A", true),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Queries counted for each question
    #[arg(long, default_value_t = full_or_smoke(300, 10))]
    queries: usize,
}

/// herald's DNS engine in a child process that runs under callgrind.
struct Profiled {
    engine: Engine,
    /// The base path of callgrind's output. Dump number N is written to `{profile}.N`.
    profile: PathBuf,
    dumps: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    require("valgrind", "valgrind")?;
    let mut builds = vec![("herald", std::env::current_exe()?.display().to_string())];
    builds.extend(bench.before.iter().map(|it| (it.name, it.path.clone())));
    let mut table = Table::new("instructions per query", builds.iter().map(|it| it.0));
    let catalogs = [(Mode::Single, SINGLE), (Mode::filled(10, 100), FILLED)];
    // valgrind takes seconds to start a debug build. So a smoke run, which only checks that the
    // measurement works, uses only the first catalog.
    for &(mode, questions) in &catalogs[..full_or_smoke(2, 1)] {
        let mut subjects = Vec::new();
        for (_, path) in &builds {
            subjects.push(Profiled::start(bench, path, mode).await?);
        }
        for &(text, has_edns) in questions {
            let (question, title) = match text.parse::<Question>()? {
                question if has_edns => (question.with_edns(4_096), format!("{text} with EDNS")),
                question => (question, text.to_owned()),
            };
            let count = async |it: &mut Profiled, _| it.count(&question, options.queries).await;
            let results = interleave(1, &mut subjects, count).await?;
            table.median(title, &results, |(instructions, _)| *instructions);
            table.sum("… bytes of the response", &results, |(_, bytes)| *bytes);
        }
    }
    table.print();
    Ok(())
}

impl Profiled {
    async fn start(bench: &Bench, program: &str, mode: Mode) -> Result<Self> {
        let profile = bench.new_directory()?.join("profile");
        let command = vec![
            "valgrind".to_owned(),
            "--tool=callgrind".to_owned(),
            format!("--callgrind-out-file={}", profile.display()),
            format!("--vgdb-prefix={}-vgdb", profile.display()),
            program.to_owned(),
        ];
        Ok(Self {
            engine: Engine::start_with(bench, command, mode).await?,
            profile,
            dumps: 0,
        })
    }

    /// Returns the instructions per query, and the length of the response.
    async fn count(&mut self, question: &Question, queries: usize) -> Result<(f64, usize)> {
        // The first queries only fill the DNS worker's caches, and are not counted.
        self.send(question, queries).await?;
        self.command("zero")?;
        let bytes = self.send(question, queries).await?;
        self.command("dump")?;
        self.dumps += 1;
        let dump = fs::read_to_string(self.profile.with_extension(self.dumps.to_string()))?;
        let total = number_after("\ntotals:", &dump).context("the profile has no totals")?;
        Ok((total as f64 / queries as f64, bytes))
    }

    /// Sends `question` `queries` times, and returns the length of the last response. Only one
    /// query is in flight at a time, so that the engine cannot batch them.
    async fn send(&self, question: &Question, queries: usize) -> Result<usize> {
        let (server, timeout) = (self.engine.address, scaled(Duration::from_secs(40)));
        let mut bytes = 0;
        for _ in 0..queries {
            bytes = send_query(server, Transport::Udp, question, timeout)
                .await?
                .bytes;
        }
        Ok(bytes)
    }

    /// Sends a command to callgrind: `zero` resets its counters, and `dump` writes them to a file.
    fn command(&self, command: &str) -> Result<()> {
        let prefix = format!("--vgdb-prefix={}-vgdb", self.profile.display());
        let process = format!("--pid={}", self.engine.daemon.process.id());
        output(&["vgdb", &prefix, &process, command]).map(drop)
    }
}
