//! Script and OS service checks. For a script, exit code 0 is passing, 1 is warning, and anything
//! else is critical.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use herald_types::Status;

use super::{RunContext, passing, report};
use crate::CheckResult;
use crate::subprocess::{ProcessError, Subprocess};

/// The program that queries the service manager.
const SERVICE_MANAGER: &str = "systemctl";

/// The program of a check has exceeded this timeout.
#[derive(Debug, thiserror::Error)]
#[error("Timed out ({0:?}) running check")]
pub(super) struct TimedOut(pub(super) Duration);

/// Why a script has no exit status.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptError {
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    TimedOut(#[from] TimedOut),
}

/// Why an OS service check is critical.
#[derive(Debug, thiserror::Error)]
pub(super) enum OsServiceError {
    #[error("cannot query the service manager for service {name:?}: {source}")]
    Query { name: String, source: ProcessError },
    #[error(transparent)]
    TimedOut(#[from] TimedOut),
    /// The service is not active. `state` is the output of the service manager.
    #[error("service {name:?} is not healthy: {state}")]
    Unhealthy { name: String, state: String },
}

/// How a program ended, and the end of its output.
struct Exit {
    status: ExitStatus,
    output: String,
}

pub(super) async fn run(run: RunContext<'_>, args: &[String]) -> Result<CheckResult, ScriptError> {
    let Some(Exit { status, output }) = execute(run, args).await? else {
        return Err(TimedOut(run.deadline.timeout).into());
    };
    // If a signal killed a script that printed nothing, name the signal. The check would otherwise
    // be critical with no explanation.
    let output = match status.signal() {
        Some(signal) if output.is_empty() => format!("ended by signal {signal}"),
        _ => output,
    };
    let code = status.code().map(i64::from);
    Ok(report(status_from_exit_code(code), output))
}

/// Checks an operating system service by querying the service manager.
pub(super) async fn os_service(
    run: RunContext<'_>,
    name: &str,
) -> Result<CheckResult, OsServiceError> {
    // `--` stops a name that starts with `-` from being parsed as an option.
    let args = [SERVICE_MANAGER, "is-active", "--", name].map(str::to_owned);
    let query_error = |source| OsServiceError::Query { name: name.to_owned(), source };
    let Some(Exit { status, output }) = execute(run, &args).await.map_err(query_error)? else {
        return Err(TimedOut(run.deadline.timeout).into());
    };
    let state = output.trim();
    if !status.success() {
        return Err(OsServiceError::Unhealthy { name: name.to_owned(), state: state.to_owned() });
    }
    Ok(passing(format!("Service {name:?} is healthy: {state}")))
}

/// Maps an exit code to a status. `None` means that a signal killed the program.
pub(super) fn status_from_exit_code(code: Option<i64>) -> Status {
    match code {
        Some(0) => Status::Passing,
        Some(1) => Status::Warning,
        _ => Status::Critical,
    }
}

/// Runs a program and returns its exit status and output, or `None` on timeout.
async fn execute(run: RunContext<'_>, args: &[String]) -> Result<Option<Exit>, ProcessError> {
    // A check adds no environment variables, and gives the program no input.
    let program = Subprocess::spawn(args, &[], Some(&run.runner.restrictions.load()))?;
    let exit = program.wait_with_output(&[], run.max_output_bytes);
    // On timeout the future is dropped, which kills the process group.
    let Some(exited) = run.deadline.within(exit).await else {
        return Ok(None);
    };
    let (status, output) = exited?;
    Ok(Some(Exit { status, output }))
}
