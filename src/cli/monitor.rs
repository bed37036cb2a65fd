//! `herald monitor`: streams an agent's log.

use std::io::Write as _;
use std::ops::ControlFlow;

use anyhow::{Context, Result, bail};

use herald_http_client::{HttpClient, encode};

use super::block_on;
use super::connection::ConnectionFlags;
use super::interrupt::InterruptListener;
use super::output::FormatFlag;
use super::text::StreamEscaper;

/// Streams an agent's log until interrupted.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
    /// Show the log as JSON, as -format=json does.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    log_json: bool,
    /// Minimum log level: trace, debug, info, warn or error. Default info. The agent's own log
    /// level is not changed.
    #[arg(long, value_name = "level", default_value = "info")]
    log_level: String,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    block_on(stream_log(&client, options))?
}

/// Prints the log until interrupted or until standard output is closed.
async fn stream_log(client: &HttpClient, options: &Options) -> Result<()> {
    let is_json = options.log_json || options.format.is_json();
    let json = if is_json { "&logjson" } else { "" };
    let level = encode(&options.log_level.to_lowercase());
    let path = format!("/v1/agent/monitor?loglevel={level}{json}");

    let mut interruption = InterruptListener::listen()?;
    let mut is_stdout_closed = false;
    let mut escaper = StreamEscaper::default();
    let stream = client.stream(&path, |bytes| {
        let mut out = std::io::stdout().lock();
        let written = if is_json {
            // JSON output is already escaped.
            out.write_all(bytes)
        } else {
            out.write_all(escaper.escape_lines(bytes).as_bytes())
        };
        // Flush each chunk, so that a pipe sees lines promptly. A closed pipe ends the command.
        if written.and_then(|()| out.flush()).is_err() {
            is_stdout_closed = true;
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });

    tokio::select! {
        ended = stream => ended.context("Error starting monitor")?,
        () = interruption.wait() => return Ok(()),
    }
    // A running agent never ends the stream, so the end is an error unless this command closed the
    // stream itself.
    if !is_stdout_closed {
        bail!("The log stream ended: the agent has stopped or crashed.");
    }
    Ok(())
}
