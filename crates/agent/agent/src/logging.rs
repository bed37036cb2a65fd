//! Log output: one line per event, to standard output, an optional file, syslog, and each monitor
//! (a client of `/v1/agent/monitor`). Lines use the formats of [`log`], which operators' log
//! pipelines already parse. Standard output is buffered until the startup banner is printed.
//!
//! **Invariant**: only lines at `DEBUG` and `TRACE` have the fields of their spans. Spans exist
//! only while the log or a monitor reads those levels. If other lines had span fields too, they
//! would change whenever a monitor attaches.

use std::fmt;
use std::io::{self, Write as _};
use std::sync::Arc;

use nix::syslog::{self, Facility, Priority, Severity};
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Level as EventLevel, Metadata, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Filter, Layer, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, SpanRef};
use tracing_subscriber::{Registry, reload};

use herald_config::{Level, Log};
use herald_runtime::clock::{self, Utc};
use herald_runtime::log::{self, FileError, Format, LogFile, Monitor};

/// Maximum bytes buffered during startup. Further lines are dropped.
const MAX_BUFFERED_BYTES: usize = 256 * 1024;

/// The most verbose level logged for libraries. This limit also disables the spans of libraries,
/// which have more verbose levels.
const MAX_LIBRARY_LEVEL: EventLevel = EventLevel::WARN;

/// The log target of openraft. The library warns about every unanswered request, several times a
/// second while a server is down, and logs errors when it is stopped. herald's own `raft` and
/// `gossip` crates already log what an operator needs, so openraft's events appear only at the
/// `trace` level.
const OPENRAFT_TARGET: &str = "openraft";

/// The log writer. Lines go to the log file immediately. For standard output it acts as a gate:
/// lines are buffered until `open` is called. Clones share the same writer.
#[derive(Clone, Debug, Default)]
pub struct LogGate(Arc<Mutex<Output>>);

#[derive(Debug)]
struct Output {
    /// Lines buffered until the gate opens, or `None` once it is open.
    buffered: Option<Vec<u8>>,
    file: Option<LogFile>,
    format: Format,
}

impl Default for Output {
    fn default() -> Self {
        Self { buffered: Some(Vec::new()), file: None, format: Format::Plain }
    }
}

impl LogGate {
    /// Flushes the buffered lines. From now on, lines go straight to standard output.
    pub fn open(&self) {
        if let Some(lines) = self.0.lock().buffered.take() {
            write_out(&lines);
        }
    }

    fn write_line(&self, line: &str, format: Format) {
        // Indent a plain line under the startup messages.
        let indentation = if format == Format::Plain { "    " } else { "" };
        let indented = format!("{indentation}{line}");
        self.0.lock().write(indented.as_bytes());
    }
}

impl Output {
    fn write(&mut self, line: &[u8]) {
        // Strip the indentation that separates lines from the banner on standard output.
        if let Some(file) = &mut self.file
            && let Err(error) = file.write(line.trim_ascii_start())
        {
            // Logging this through `tracing` would re-enter this writer.
            let error_event = log::Event {
                time: Utc::new(clock::since_epoch()),
                level: EventLevel::ERROR,
                module: "agent",
                message: &error.to_string(),
                fields: &[],
            };
            // Match the indentation that `LogGate::write_line` adds.
            if self.format == Format::Plain {
                self.write_stdout(b"    ");
            }
            self.write_stdout(error_event.to_line(self.format).as_bytes());
        }
        self.write_stdout(line);
    }

    fn write_stdout(&mut self, line: &[u8]) {
        match self.buffered.as_mut() {
            Some(lines) if lines.len() + line.len() <= MAX_BUFFERED_BYTES => {
                lines.extend_from_slice(line);
            }
            // The startup buffer is full, so drop the line. The file, if any, still has it.
            Some(_) => {}
            None => write_out(line),
        }
    }
}

/// Writes to standard output, ignoring errors: a closed output must not stop the agent.
fn write_out(lines: &[u8]) {
    let mut out = io::stdout().lock();
    drop(out.write_all(lines).and_then(|()| out.flush()));
}

/// A handle for changing the log level. Clones control the same log.
#[derive(Clone, Debug)]
pub struct LevelHandle(reload::Handle<Targets, Registry>);

impl LevelHandle {
    /// Sets the log level.
    pub fn set(&self, level: Level) {
        if let Err(error) = self.0.reload(targets(level)) {
            tracing::warn!("cannot change the log level: {error}");
        }
    }
}

/// An agent's handles to the process's log.
#[derive(Clone, Debug, Default)]
pub struct LogHandles {
    /// Controls the log level. `None` if the agent does not own the log.
    pub level: Option<LevelHandle>,
    /// The clients of `/v1/agent/monitor`. They receive events only if these handles come from
    /// `install`; the default value is not connected to the log.
    pub monitor: Monitor,
}

/// Installs the global subscriber, which sends events to `gate` and, regardless of the log level,
/// to the monitors. Has no effect if the process already has a subscriber.
///
/// # Errors
/// The log file cannot be created.
pub fn install(log: &Log, gate: &LogGate) -> Result<LogHandles, FileError> {
    let file = log.file.clone().map(LogFile::create).transpose()?;
    if log.syslog {
        // This only sets the name in the messages. The C library connects when it first sends one.
        #[cfg(target_os = "linux")]
        let _ = syslog::openlog(Some(c"herald"), syslog::LogFlags::LOG_PID, log.facility);
    }
    let monitor = Monitor::default();
    let (subscriber, level_handle) = subscriber(log, gate.clone(), &monitor);
    gate.0.lock().file = file;
    // Another subscriber may be installed already, as when several agents share a test process.
    let installed = tracing::subscriber::set_global_default(subscriber).is_ok();
    Ok(LogHandles { level: installed.then_some(level_handle), monitor })
}

/// Builds the subscriber. Each of its two layers has its own filter.
fn subscriber(
    log: &Log,
    gate: LogGate,
    monitor: &Monitor,
) -> (impl Subscriber + Send + Sync + use<>, LevelHandle) {
    let (level_filter, handle) = reload::Layer::new(targets(log.level));
    let format = if log.json { Format::Json } else { Format::Plain };
    gate.0.lock().format = format;

    let syslog_facility = log.syslog.then_some(log.facility);
    let write = move |event: &log::Event<'_>| {
        let line = event.to_line(format);
        gate.write_line(&line, format);
        if let Some(facility) = syslog_facility {
            write_syslog(facility, event.level, &line);
        }
    };
    let output_layer = EventLayer(write).with_filter(level_filter);

    let listeners = monitor.clone();
    let publish = move |event: &log::Event<'_>| listeners.publish(event);
    let monitor_layer = EventLayer(publish).with_filter(MonitorFilter(monitor.clone()));

    let subscriber = Registry::default().with(output_layer).with(monitor_layer);
    (subscriber, LevelHandle(handle))
}

/// Returns the filter that sets the log level of herald, of openraft and of all other libraries.
fn targets(level: Level) -> Targets {
    let level = match level {
        Level::Error => LevelFilter::ERROR,
        Level::Warn => LevelFilter::WARN,
        Level::Info => LevelFilter::INFO,
        Level::Debug => LevelFilter::DEBUG,
        Level::Trace => LevelFilter::TRACE,
    };
    // At `trace`, openraft is limited to warnings and errors like any other library.
    let openraft_level =
        if level < LevelFilter::TRACE { LevelFilter::OFF } else { LevelFilter::WARN };
    Targets::new()
        // Targets match by prefix, so this also covers the `herald_*` crates.
        .with_target("herald", level)
        .with_target(OPENRAFT_TARGET, openraft_level)
        .with_default(level.min(LevelFilter::from_level(MAX_LIBRARY_LEVEL)))
}

/// Sends a line to the local syslog daemon.
fn write_syslog(facility: Facility, level: EventLevel, line: &str) {
    let severity = match level {
        EventLevel::ERROR => Severity::LOG_ERR,
        EventLevel::WARN => Severity::LOG_WARNING,
        EventLevel::INFO => Severity::LOG_INFO,
        _ => Severity::LOG_DEBUG,
    };
    // Without a syslog daemon this has no effect, but standard output still has the line.
    let _ = syslog::syslog(Priority::new(severity, facility), line.trim_end());
}

/// Converts each `tracing` event to a [`log::Event`], and calls the function `F` with it.
struct EventLayer<F>(F);

impl<S, F> Layer<S> for EventLayer<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    F: Fn(&log::Event<'_>) + 'static,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            store_fields(&span, &Record::new(attributes.values()));
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            store_fields(&span, values);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let level = *event.metadata().level();
        let mut fields = Fields::default();
        event.record(&mut fields);
        if matches!(level, EventLevel::DEBUG | EventLevel::TRACE)
            && let Some(scope) = context.event_scope(event)
        {
            for span in scope.from_root() {
                let extensions = span.extensions();
                if let Some(span_fields) = extensions.get::<Fields>() {
                    fields.add_missing(span_fields);
                }
            }
        }

        (self.0)(&log::Event {
            time: Utc::new(clock::since_epoch()),
            level,
            module: module(event.metadata().target()),
            message: &fields.message,
            fields: &fields.others,
        });
    }
}

/// Stores `values` in `span`. A field keeps its first value. So the field `accessor` still names
/// the caller's token when a prepared query continues with a token of its own.
fn store_fields<'a, S: LookupSpan<'a>>(span: &SpanRef<'a, S>, values: &Record<'_>) {
    let mut recorded = Fields::default();
    values.record(&mut recorded);

    let mut extensions = span.extensions_mut();
    match extensions.get_mut::<Fields>() {
        Some(stored) => stored.add_missing(&recorded),
        None => extensions.insert(recorded),
    }
}

/// Passes the events that at least one monitor wants. The filter is re-evaluated whenever the
/// monitors' levels change.
struct MonitorFilter(Monitor);

impl MonitorFilter {
    fn wants(&self, metadata: &Metadata<'_>) -> bool {
        // `tracing` orders levels by verbosity, so this means `WARN` or `ERROR`.
        let is_severe = *metadata.level() <= MAX_LIBRARY_LEVEL;
        // As in the agent's own log, openraft's events appear only at `trace`.
        let level = if metadata.target().starts_with(OPENRAFT_TARGET) {
            EventLevel::TRACE
        } else {
            *metadata.level()
        };
        self.0.is_enabled(level) && (is_severe || is_herald_target(metadata.target()))
    }
}

impl<S> Filter<S> for MonitorFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _context: &Context<'_, S>) -> bool {
        self.wants(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.wants(metadata) { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let verbosity = self.0.max_level();
        Some(verbosity.map_or(LevelFilter::OFF, LevelFilter::from_level))
    }
}

/// Returns whether the target belongs to herald rather than a library.
fn is_herald_target(target: &str) -> bool {
    target == "herald" || target.starts_with("herald::") || target.starts_with("herald_")
}

/// Returns the component name of a target: `herald_http::server` is `http`.
fn module(target: &str) -> &str {
    let mut parts = target.split("::");
    let crate_name = parts.next().unwrap_or(target);
    if let Some(module_name) = parts.next() {
        // These crates hold several components, so use the module name there. The modules
        // `events` and `priority` also count as components of their own.
        let has_components = matches!(crate_name, "herald" | "herald_hooks" | "herald_runtime");
        if has_components || matches!(module_name, "events" | "priority") {
            return module_name;
        }
    }
    match crate_name {
        // Operators know the cache as a part of the API.
        "herald_agent_cache" => "api",
        "herald_dns_kernel" => "kernel",
        "herald_dns_tap" => "tap",
        _ => crate_name.strip_prefix("herald_").unwrap_or(crate_name),
    }
}

/// Fields of one event or span.
#[derive(Default)]
struct Fields {
    message: String,
    others: Vec<(&'static str, String)>,
}

impl Fields {
    /// Appends the fields of `source` whose names are not present yet.
    fn add_missing(&mut self, source: &Self) {
        for (name, value) in &source.others {
            if !self.others.iter().any(|(present, _)| present == name) {
                self.others.push((*name, value.clone()));
            }
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        // `Debug` on a `&str` would add quotes; on `Arguments` it does not.
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            name => self.others.push((name, format!("{value:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::Pin;
    use std::task::{self, Poll, Waker};

    use tracing::dispatcher::DefaultGuard;
    use tracing::field::Empty;
    use tracing::{Dispatch, debug, debug_span, warn};

    use herald_runtime::log::{Listener, in_span, record_accessor};
    use herald_runtime::task::named;

    use super::*;

    /// The log of the current thread. Its gate stays closed, and so collects the lines.
    struct TestLog {
        gate: LogGate,
        monitor: Monitor,
        _default: DefaultGuard,
        /// A second subscriber, which only has to exist. While there is just one, `tracing` lets
        /// any thread decide for all threads whether a call site is enabled. That could be a thread
        /// of another test, which has no subscriber.
        _second: Dispatch,
    }

    impl TestLog {
        fn new(level: Level, format: Format) -> Self {
            let second = Dispatch::new(Registry::default());
            let log = Log {
                level,
                json: format == Format::Json,
                file: None,
                syslog: false,
                facility: Facility::LOG_LOCAL0,
            };
            let gate = LogGate::default();
            let monitor = Monitor::default();
            let (subscriber, _level_handle) = subscriber(&log, gate.clone(), &monitor);
            let default = tracing::subscriber::set_default(subscriber);
            Self { gate, monitor, _default: default, _second: second }
        }

        fn output(&self) -> String {
            String::from_utf8(self.gate.0.lock().buffered.clone().unwrap()).unwrap()
        }
    }

    /// Returns the message and the fields of each plain line, without its time, level and
    /// component.
    fn messages(lines: &str) -> Vec<&str> {
        lines.lines().map(|line| line.split_once(" agent: ").unwrap().1).collect()
    }

    fn read(listener: &mut Listener) -> String {
        match listener.poll_lines(&mut task::Context::from_waker(Waker::noop())) {
            Poll::Ready(lines) => lines,
            Poll::Pending => String::new(),
        }
    }

    fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
        Pin::new(future).poll(&mut task::Context::from_waker(Waker::noop()))
    }

    #[test]
    fn debug_line_has_its_own_fields_and_then_those_of_its_spans() {
        let log = TestLog::new(Level::Debug, Format::Plain);
        let _request = debug_span!("http", path = "/a", peer = "span", accessor = Empty).entered();

        debug!("before");
        record_accessor("first");
        record_accessor("second");
        let _call = debug_span!("call", call = "KVS.Get").entered();
        debug!(peer = "event", "after");

        let expected =
            ["before: path=/a peer=span", "after: peer=event path=/a accessor=first call=KVS.Get"];
        assert_eq!(messages(&log.output()), expected);
    }

    #[test]
    fn span_fields_are_escaped_in_both_formats() {
        let log = TestLog::new(Level::Debug, Format::Json);
        let mut listener = log.monitor.listen(EventLevel::DEBUG, Format::Plain).unwrap();

        debug_span!("rpc", rpc = "a\n\"b").in_scope(|| debug!("served"));

        let json: serde_json::Value = serde_json::from_str(&log.output()).unwrap();
        assert_eq!(json["rpc"], "a\n\"b");
        assert_eq!(messages(&read(&mut listener)), [r#"served: rpc=a\n"b"#]);
    }

    #[test]
    fn lines_above_debug_have_no_span_fields() {
        for level in [Level::Info, Level::Debug] {
            let log = TestLog::new(level, Format::Plain);
            let mut listener = log.monitor.listen(EventLevel::DEBUG, Format::Plain).unwrap();

            debug_span!("http", path = "/a").in_scope(|| warn!(key = 1, "failed"));

            assert_eq!(messages(&log.output()), ["failed: key=1"]);
            assert_eq!(messages(&read(&mut listener)), ["failed: key=1"]);
        }
    }

    #[test]
    fn end_of_a_call_is_logged_in_its_span() {
        let log = TestLog::new(Level::Debug, Format::Plain);
        let span = debug_span!("rpc", rpc = "KVS.Get");
        let mut call = in_span(span, std::future::ready(7), |reply| debug!(reply, "served"));

        assert_eq!(poll_once(&mut call), Poll::Ready(7));
        debug!("outside");

        assert_eq!(messages(&log.output()), ["served: reply=7 rpc=KVS.Get", "outside"]);
    }

    #[test]
    fn monitor_gets_the_name_of_a_loop_that_is_already_running() {
        let log = TestLog::new(Level::Info, Format::Plain);
        let rounds = poll_fn(|_| {
            debug!("round");
            Poll::<()>::Pending
        });
        let mut running = Box::pin(named("sync", rounds));
        assert!(poll_once(&mut running).is_pending());

        let mut listener = log.monitor.listen(EventLevel::DEBUG, Format::Plain).unwrap();
        assert!(poll_once(&mut running).is_pending());

        assert_eq!(messages(&read(&mut listener)), ["round: task=sync"]);
        // The agent's own log is still at `INFO`.
        assert_eq!(log.output(), "");
    }

    #[test]
    fn spans_of_libraries_add_no_fields() {
        let log = TestLog::new(Level::Trace, Format::Plain);
        let mut listener = log.monitor.listen(EventLevel::TRACE, Format::Plain).unwrap();
        let _openraft = tracing::info_span!(target: "openraft::core", "main", id = 1).entered();
        let _h2 = debug_span!(target: "h2::proto", "Connection", peer = "Server").entered();

        debug!("applied");

        assert_eq!(messages(&log.output()), ["applied"]);
        assert_eq!(messages(&read(&mut listener)), ["applied"]);
    }

    #[test]
    fn verbose_events_are_enabled_only_while_monitored() {
        let monitor = Monitor::default();
        let log = Log {
            level: Level::Error,
            json: false,
            file: None,
            syslog: false,
            facility: Facility::LOG_LOCAL0,
        };
        let (subscriber, _level_handle) = subscriber(&log, LogGate::default(), &monitor);
        // With no monitor, the agent's own level, `ERROR`, is the maximum. It also caps the
        // libraries, which could otherwise log warnings.
        assert_eq!(subscriber.max_level_hint(), Some(LevelFilter::ERROR));
        let listener = monitor.listen(EventLevel::TRACE, Format::Plain).unwrap();
        assert_eq!(subscriber.max_level_hint(), Some(LevelFilter::TRACE));
        drop(listener);
        assert_eq!(subscriber.max_level_hint(), Some(LevelFilter::ERROR));
    }

    #[test]
    fn targets_are_classified_by_module() {
        for target in ["herald", "herald::cli", "herald_http"] {
            assert!(is_herald_target(target), "{target}");
        }
        for target in ["heralds", "hyper"] {
            assert!(!is_herald_target(target), "{target}");
        }

        assert_eq!(module("herald_agent::join"), "agent");
        assert_eq!(module("herald_http::server"), "http");
        assert_eq!(module("herald_agent_cache::task"), "api");
        assert_eq!(module("herald_tls::endpoint"), "tls");
        assert_eq!(module("herald_local::events"), "events");
        assert_eq!(module("herald_dns::priority"), "priority");
        assert_eq!(module("herald_runtime::rate_limit::requests"), "rate_limit");
        assert_eq!(module("herald_hooks::exec::worker"), "exec");
        assert_eq!(module("herald_hooks::watch"), "watch");
        assert_eq!(module("herald_dns_kernel::table"), "kernel");
        assert_eq!(module("herald_dns_tap::dnstap"), "tap");
        assert_eq!(module("herald::cli::sync"), "cli");
        assert_eq!(module("hyper::proto"), "hyper");
    }
}
