//! `herald agent`: runs an agent until a signal stops it.

mod options;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{ArgMatches, FromArgMatches};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

pub(super) use options::Options;

use herald_agent::logging::{self, LogGate};
use herald_agent::{Agent, ExitReason, GREETING, banner, recovery_files};
use herald_config::{Config, Flags, Leave, Setting, SettingValue};
use herald_runtime::activation::InheritedSockets;
use herald_runtime::clock;
use herald_runtime::log::warn_if_unsupported;

use super::exit::Exit;
use super::{environment, flags, format_error, print};

/// A second signal within this time counts as a duplicate of the first, because terminals and the
/// `timeout` command send a signal to the program and then to its whole process group.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(250);
/// Timeout for a graceful leave as a whole.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait at exit for runtime threads that do not finish by themselves.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    // Take the sockets inherited from systemd. This must come first, before any thread is spawned.
    let sockets = InheritedSockets::from_environment();
    let flags = read_flags(arguments)?;
    let mut config = Config::load(&flags).map_err(fail)?;

    print(&format!("{GREETING}\n"));
    // Hold back log lines until the banner has been printed.
    let gate = LogGate::default();
    let log = logging::install(&config.log, &gate)
        .map_err(|error| fail(format!("Error starting agent: {error}")))?;
    config.adopt_sockets(sockets);

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(serve(&config, log, &gate));
    // A thread may be stuck in a blocking call, which must not delay the exit.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    // If startup failed, the gate is still closed. Print the log lines that may explain why.
    gate.open();

    match outcome {
        Ok(0) => Ok(()),
        Ok(code) => Err(Exit::Code(code)),
        Err(error) => Err(fail(format!("Error starting agent: {}", format_error(&error)))),
    }
}

/// Prints a startup error in the banner's style.
fn fail(message: impl std::fmt::Display) -> Exit {
    eprintln!("==> {message}");
    Exit::Code(1)
}

fn read_flags(arguments: &[String]) -> Result<Flags, Exit> {
    let matches = flags::matches::<Options>("agent", arguments)?;
    let options = Options::from_arg_matches(&matches)?;
    // Later settings win, so flags override the environment variables.
    let mut settings = interface_settings(|name| std::env::var(name).ok())?;
    settings.extend(options::settings(&matches)?);
    Ok(Flags {
        development: options.dev,
        files: config_paths(&options, &matches),
        format: options.config_format,
        // JSON configuration from `HERALD_LOCAL_CONFIG`, or else `CONSUL_LOCAL_CONFIG`.
        variable: environment::variable("LOCAL_CONFIG"),
        fragments: options.hcl,
        settings,
    })
}

/// Returns the paths of `-config-file` and `-config-dir` in command-line order. The configuration
/// is merged in that order.
fn config_paths(options: &Options, matches: &ArgMatches) -> Vec<PathBuf> {
    let positions = |flag: &str| matches.indices_of(flag).into_iter().flatten();
    let mut paths_by_position: BTreeMap<usize, &PathBuf> = BTreeMap::new();
    paths_by_position.extend(positions("config_file").zip(&options.config_file));
    paths_by_position.extend(positions("config_dir").zip(&options.config_dir));
    paths_by_position.into_values().cloned().collect()
}

/// An environment variable, as used by container images, that names a network interface. The agent
/// binds to that interface's first IPv4 address.
struct InterfaceVariable {
    name: &'static str,
    /// What error messages show in place of a flag's name.
    label: &'static str,
}

/// Each setting's key, with its two variables. The first variable that is set wins, and a flag
/// overrides both variables.
const INTERFACE_VARIABLES: [(&str, [InterfaceVariable; 2]); 2] = [
    (
        "bind_addr",
        [
            InterfaceVariable {
                name: "HERALD_BIND_INTERFACE",
                label: "bind (HERALD_BIND_INTERFACE)",
            },
            InterfaceVariable {
                name: "CONSUL_BIND_INTERFACE",
                label: "bind (CONSUL_BIND_INTERFACE)",
            },
        ],
    ),
    (
        "client_addr",
        [
            InterfaceVariable {
                name: "HERALD_CLIENT_INTERFACE",
                label: "client (HERALD_CLIENT_INTERFACE)",
            },
            InterfaceVariable {
                name: "CONSUL_CLIENT_INTERFACE",
                label: "client (CONSUL_CLIENT_INTERFACE)",
            },
        ],
    ),
];

/// Returns the settings that `INTERFACE_VARIABLES` imply. `lookup` reads an environment variable.
fn interface_settings(lookup: impl Fn(&str) -> Option<String>) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for (key, variables) in INTERFACE_VARIABLES {
        for variable in variables {
            let interface = lookup(variable.name).unwrap_or_default();
            if !interface.is_empty() {
                let value = SettingValue::Text(address_template(variable.name, &interface)?);
                settings.push(Setting { flag: variable.label, key, value });
                break;
            }
        }
    }
    Ok(settings)
}

/// Returns a template for the IPv4 address of `interface`, which is the value of `variable`.
fn address_template(variable: &str, interface: &str) -> Result<String> {
    // The interface name is interpolated into an address template, so restrict its characters.
    let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || "_-.:@".contains(ch);
    if !interface.chars().all(is_allowed) {
        anyhow::bail!("{variable} is {interface:?}, which is not a valid interface name");
    }
    // A dot, as in the VLAN interface `eth0.7`, must match literally.
    let pattern = interface.replace('.', "[.]");
    Ok(format!(
        "{{{{ GetAllInterfaces | include \"name\" \"^{pattern}$\" | include \"type\" \"IPv4\" | attr \"address\" }}}}"
    ))
}

/// Runs an agent until shutdown is requested, and returns the exit code.
async fn serve(config: &Config, log: logging::LogHandles, gate: &LogGate) -> Result<u8> {
    // Install the handlers first, so that no signal is lost during startup.
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let leave = config.leave;

    // A server that recovers from a `peers.json` file can wait indefinitely for other servers while
    // it starts. So its log is shown at once, and a signal may interrupt the start.
    let is_recovering = config.identity.server && !recovery_files(config).is_empty();
    // So can a machine that joins a closed cluster.
    let may_wait = is_recovering || herald_agent::setup::is_pending(config);
    let activity = if is_recovering { "recovery" } else { "join" };
    if may_wait {
        gate.open();
    }
    let agent = tokio::select! {
        started = Agent::start_with_log(config, log) => started?,
        // SIGHUP does nothing here, because there is no agent to reload yet.
        _ = signals.wait(leave, || {}), if may_wait => anyhow::bail!("the {activity} was interrupted"),
    };
    publish_address(&agent);
    print_startup(config, &agent, gate);

    let stop_request = tokio::select! {
        // Dropping the future that `reload` returns does not cancel the reload, which logs its own
        // result.
        stop_request = signals.wait(leave, || drop(agent.reload())) => stop_request,
        reason = agent.wait_for_exit() => StopRequest::from_exit_reason(reason),
    };

    let caught_at = clock::now();
    let mut code = match stop_request {
        StopRequest::Stop { code } => code,
        StopRequest::Restart => 0,
        StopRequest::Leave => leave_gracefully(&agent, &mut signals).await,
    };
    let stop = async {
        if stop_request == StopRequest::Restart {
            agent.announce_restart().await;
        }
        agent.stop().await
    };
    // A second signal cuts the shutdown short.
    let second_signal = signals.wait_for_second(caught_at);
    let all_tasks_finished = tokio::select! {
        stopped = stop => stopped,
        () = second_signal => {
            code = 1;
            false
        }
    };

    if !all_tasks_finished {
        tracing::warn!(target: "herald_agent", "stopped without waiting for all tasks to finish");
    }
    tracing::info!(target: "herald_agent", "Exit code: code={code}");
    Ok(code)
}

/// Prints the banner, the warnings and the log lines that `gate` has held back, and then the line
/// that says that the agent is running.
fn print_startup(config: &Config, agent: &Agent, gate: &LogGate) {
    print(&banner(config, agent));
    for warning in &config.warnings {
        print(&format!("==> {warning}\n"));
        tracing::warn!(target: "herald_agent", "{warning}");
    }
    print("==> Log data will now stream in as it occurs:\n\n");
    gate.open();

    // The Testcontainers library waits for the line that Consul prints. Both lines go into one
    // write, so that no log line can come between them.
    if environment::is_started_as_consul() {
        print("==> Consul agent running!\n==> herald agent running!\n");
    } else {
        print("==> herald agent running!\n");
    }
}

/// Writes the HTTP address to the file named by `HERALD_HTTP_ADDR_FILE`, if that is set, so that
/// other herald commands can find the agent.
fn publish_address(agent: &Agent) {
    if let Some(path) = environment::value(environment::ADDRESS_FILE)
        && let Some(address) = agent.http_addresses().first()
    {
        // A wildcard address is fine here: Linux treats a connection to it as one to loopback.
        let written = std::fs::write(path, address.to_string());
        warn_if_unsupported("a file with the HTTP address", written);
    }
}

/// How the agent should stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopRequest {
    /// Leave the cluster gracefully first.
    Leave,
    /// Announce a restart to the servers first.
    Restart,
    /// Stop immediately, and exit with `code`.
    Stop { code: u8 },
}

impl StopRequest {
    /// Converts the reason why an agent ended on its own, without a signal.
    fn from_exit_reason(exit_reason: ExitReason) -> Self {
        match exit_reason {
            ExitReason::Left => Self::Stop { code: 0 },
            ExitReason::Failed(reason) => {
                tracing::error!(target: "herald_agent", "{reason}");
                Self::Stop { code: 1 }
            }
        }
    }
}

/// Leaves the cluster and returns the exit code, which is 0 if the other members have been
/// informed. HTTP and DNS keep serving meanwhile, because lookups keep arriving until the other
/// members have removed this agent. A second signal aborts the wait.
async fn leave_gracefully(agent: &Agent, signals: &mut Signals) -> u8 {
    print("==> Gracefully shutting down agent...\n");
    let caught_at = clock::now();
    let outcome = tokio::select! {
        outcome = tokio::time::timeout(LEAVE_TIMEOUT, agent.leave()) => outcome,
        () = signals.wait_for_second(caught_at) => {
            tracing::warn!(target: "herald_agent", "Caught second signal, exiting without leaving");
            return 1;
        }
    };
    match outcome {
        Ok(Ok(())) => {
            tracing::info!(target: "herald_agent", "Graceful exit completed");
            return 0;
        }
        Ok(Err(error)) => tracing::error!(target: "herald_agent", "Error on leave: {error}"),
        Err(_) => tracing::warn!(
            target: "herald_agent",
            "graceful leave timed out after {LEAVE_TIMEOUT:?}, exiting anyway"
        ),
    }
    1
}

/// The signals that an agent handles.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    /// SIGUSR2: stop for a restart, without leaving.
    restart: Signal,
    /// SIGUSR1, on which Consul prints its metrics. The handler is never polled. It exists so that
    /// scripts that send this signal do not kill the agent.
    _ignored: Signal,
}

impl Signals {
    fn listen() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            restart: signal(SignalKind::user_defined2())?,
            _ignored: signal(SignalKind::user_defined1())?,
        })
    }

    /// Waits for a signal that stops the agent, and returns how to stop. `leave` says on which
    /// signals the agent leaves the cluster. Calls `reload` on each SIGHUP.
    async fn wait(&mut self, leave: Leave, reload: impl Fn()) -> StopRequest {
        // A requested stop is a success, whether or not the agent leaves.
        let stop_request = |should_leave: bool| {
            if should_leave { StopRequest::Leave } else { StopRequest::Stop { code: 0 } }
        };
        loop {
            tokio::select! {
                _ = self.interrupt.recv() => {
                    tracing::info!(target: "herald_agent", "Caught signal: signal=interrupt");
                    return stop_request(leave.on_interrupt);
                }
                _ = self.terminate.recv() => {
                    tracing::info!(target: "herald_agent", "Caught signal: signal=terminated");
                    return stop_request(leave.on_terminate);
                }
                _ = self.restart.recv() => {
                    // Never leave here, whatever the settings say: leaving would remove the node's
                    // services, sessions and locks.
                    tracing::info!(target: "herald_agent", "Caught signal: signal=user defined signal 2; stopping for a restart");
                    return StopRequest::Restart;
                }
                _ = self.hangup.recv() => {
                    tracing::info!(target: "herald_agent", "Caught signal: signal=hangup; reloading the configuration");
                    reload();
                }
            }
        }
    }

    /// Waits for a second stop signal, ignoring duplicates of the one caught at `caught_at`.
    async fn wait_for_second(&mut self, caught_at: Instant) {
        loop {
            tokio::select! {
                _ = self.interrupt.recv() => {}
                _ = self.terminate.recv() => {}
            }
            if caught_at.elapsed() >= DUPLICATE_SIGNAL_WINDOW {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn read(line: &str) -> Flags {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        read_flags(&arguments).unwrap()
    }

    #[test]
    fn files_and_directories_keep_the_order_given() {
        let flags = read("-config-dir d -config-file=a --config-dir e -config-file b");
        assert_eq!(flags.files, ["d", "a", "e", "b"].map(PathBuf::from));
    }

    #[test]
    fn last_flag_wins_and_list_flags_accumulate() {
        let line =
            "-dev -http-port=1 -node-meta a:1 -hcl x -dev -http-port=2 -node-meta b:2 -hcl y";
        let flags = read(line);
        assert_eq!(flags.fragments, ["x", "y"]);
        let shown: Vec<String> =
            flags.settings.iter().map(|setting| format!("{:?}", setting.value)).collect();
        assert_eq!(shown, ["Number(2)", "Pair(\"a\", \"1\")", "Pair(\"b\", \"2\")"]);
    }

    #[test]
    fn flags_become_settings() {
        let flags = read("-dev -ui=false -dns-port -1 -node-meta rack:7:8 -bind=10.0.0.1");
        assert!(flags.development);
        let shown: Vec<String> = flags
            .settings
            .iter()
            .map(|setting| format!("{} {:?}", setting.key, setting.value))
            .collect();
        assert_eq!(
            shown,
            [
                "bind_addr Text(\"10.0.0.1\")",
                "ports.dns Number(-1)",
                "ui Boolean(false)",
                "node_meta Pair(\"rack\", \"7:8\")",
            ]
        );
    }

    /// Returns the label and the value of each setting that the environment `variables` imply.
    fn settings_from(variables: &[(&str, &str)]) -> Result<Vec<String>> {
        let environment: BTreeMap<&str, &str> = variables.iter().copied().collect();
        let settings =
            interface_settings(|name| environment.get(name).copied().map(str::to_owned))?;
        Ok(settings.iter().map(|setting| format!("{} {:?}", setting.flag, setting.value)).collect())
    }

    #[test]
    fn interface_variables_become_address_templates() {
        assert!(settings_from(&[("CONSUL_BIND_INTERFACE", "")]).unwrap().is_empty());

        let settings = settings_from(&[
            ("CONSUL_BIND_INTERFACE", "eth0"),
            ("HERALD_BIND_INTERFACE", "eth0.7"),
            ("CONSUL_CLIENT_INTERFACE", "lo"),
        ])
        .unwrap();
        let [bind, client] = settings.as_slice() else {
            panic!("two settings");
        };
        assert!(bind.starts_with("bind (HERALD_BIND_INTERFACE) "), "{bind}");
        assert!(bind.contains("^eth0[.]7$"), "{bind}");
        assert!(client.contains("^lo$"), "{client}");

        // A name with a quote could inject further stages into the template.
        let error = settings_from(&[("CONSUL_BIND_INTERFACE", "a\" | x")]).unwrap_err();
        assert!(error.to_string().contains("CONSUL_BIND_INTERFACE is \"a"), "{error}");
    }

    #[test]
    fn every_flag_is_declared_once() {
        Options::command().debug_assert();
    }
}
