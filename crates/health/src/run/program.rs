//! Script and OS service checks. Exit code 0 is passing, 1 is warning, anything else is critical.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use herald_types::Status;

use super::{Outcome, Run, passing, report};
use crate::subprocess::Program;

/// The program that queries the service manager.
const SERVICE_MANAGER: &str = "systemctl";

pub(super) async fn run(run: Run<'_>, args: &[String]) -> Outcome {
    let ended = carry_out(run, args).await?;
    let (status, output) = ended.ok_or_else(|| late(run.deadline.limit))?;
    let output = match status.signal() {
        Some(signal) if output.is_empty() => format!("ended by signal {signal}"),
        _ => output,
    };
    Ok(report(judge_code(status.code().map(i64::from)), output))
}

/// Checks an operating system service by querying the service manager.
pub(super) async fn os_service(run: Run<'_>, name: &str) -> Outcome {
    let args = [SERVICE_MANAGER, "is-active", "--", name].map(str::to_owned);
    let failed = |error| format!("no service manager to ask about service {name:?}: {error}");
    let ended = carry_out(run, &args).await.map_err(failed)?;
    let (status, output) = ended.ok_or_else(|| late(run.deadline.limit))?;
    let said = output.trim();
    if !status.success() {
        return Err(format!("service {name:?} is not healthy: {said}"));
    }
    Ok(passing(format!("Service {name:?} is healthy: {said}")))
}

/// Returns the output of a check whose program exceeded `limit`.
pub(super) fn late(limit: Duration) -> String {
    format!("Timed out ({limit:?}) running check")
}

/// Maps an exit code to a status. `None` means that a signal killed the program.
pub(super) fn judge_code(code: Option<i64>) -> Status {
    match code {
        Some(0) => Status::Passing,
        Some(1) => Status::Warning,
        _ => Status::Critical,
    }
}

/// Runs a program and returns its exit status and output, or `None` on timeout.
async fn carry_out(run: Run<'_>, args: &[String]) -> Result<Option<(ExitStatus, String)>, String> {
    let end = Program::start(args, &[])?.finish(&[], run.octets_max);
    run.deadline.within(end).await.transpose()
}
