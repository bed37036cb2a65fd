//! Finds the addresses for an entry of `retry_join` that is not an address itself:
//!
//! - `exec=PROGRAM ARGUMENT…` runs a program that prints them.
//! - `provider=aws …` lists EC2 instances by a tag.
//! - Any other `provider=…`, except `k8s`, runs `discover`, the command of go-discover.
//!
//! **Invariant**: an entry may hold credentials, so the values of its arguments never appear in an
//! error, a warning or a formatted [`Source`]. The exceptions are the provider's name and the
//! endpoint's address.

mod arguments;
mod aws;
mod program;

use std::time::Duration;

use self::arguments::Arguments;
pub use self::arguments::ParseError;
pub use self::aws::AwsError;
pub use self::program::ProgramError;

/// The start of an entry that is a program with its arguments.
const EXEC_PREFIX: &str = "exec=";

/// The program that looks up addresses for the providers that are not built in.
const DISCOVER: &str = "discover";

/// How long one lookup may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Why a lookup failed. A lookup changes nothing, so it is safe to retry.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The program failed.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// A request to AWS failed.
    #[error(transparent)]
    Aws(#[from] AwsError),
    /// The provider needs the program `discover`, which is not installed.
    #[error(
        "only EC2 is built in, and the program `discover` is not in PATH: install it from \
         go-discover, or write \"exec=PROGRAM ARGUMENT…\" for another program that prints addresses"
    )]
    NoDiscover,
    /// The lookup took too long.
    #[error("no result within {} s", TIMEOUT.as_secs())]
    Timeout,
}

/// Where addresses to join come from. It is displayed as `exec=PROGRAM` or `provider=NAME`.
#[derive(derive_more::Debug, derive_more::Display)]
#[debug("Source({name})")]
#[display("{name}")]
pub struct Source {
    name: String,
    method: Method,
}

/// How the addresses are looked up.
enum Method {
    /// Run the program that an `exec=` entry names.
    Program { program: String, arguments: Vec<String> },
    /// Query the EC2 API.
    Ec2(Arguments),
    /// Pass the whole `entry` to `discover`. Its parsed `arguments` serve only to redact their
    /// values in that program's log.
    Discover { entry: String, arguments: Arguments },
}

impl Source {
    /// Parses an entry of `retry_join`. Returns `None` if the entry has neither `exec=` nor
    /// `provider=`, and so is a host name or an address.
    ///
    /// # Errors
    /// The entry names no program, its arguments are malformed, or its provider is `k8s`.
    pub fn parse(entry: &str) -> Result<Option<Self>, ParseError> {
        if let Some(line) = entry.strip_prefix(EXEC_PREFIX) {
            let mut words = line.split_whitespace().map(str::to_owned);
            let program = words.next().ok_or(ParseError::NoProgram)?;
            return Ok(Some(Self {
                name: format!("{EXEC_PREFIX}{program}"),
                method: Method::Program { program, arguments: words.collect() },
            }));
        }
        if !entry.contains("provider=") {
            return Ok(None);
        }

        let arguments = Arguments::parse(entry)?;
        let provider = arguments.get("provider").ok_or(ParseError::NoProvider)?;
        if provider == "k8s" {
            return Err(ParseError::Kubernetes);
        }
        let name = format!("provider={provider}");
        let method = if provider == "aws" && arguments.get("service") != Some("ecs") {
            Method::Ec2(arguments)
        } else {
            Method::Discover { entry: entry.to_owned(), arguments }
        };
        Ok(Some(Self { name, method }))
    }

    /// Returns the reasons why lookups will fail, or will not do what the entry says.
    pub fn warnings(&self) -> Vec<String> {
        match &self.method {
            Method::Ec2(arguments) => aws::warnings(arguments),
            Method::Discover { .. } if !program::is_installed(DISCOVER) => {
                vec![LookupError::NoDiscover.to_string()]
            }
            Method::Discover { .. } | Method::Program { .. } => Vec::new(),
        }
    }

    /// Looks up the addresses, for at most 30 s. Nothing is cached, not even credentials.
    ///
    /// # Errors
    /// [`LookupError`].
    pub async fn addresses(&self) -> Result<Vec<String>, LookupError> {
        let lookup = tokio::time::timeout(TIMEOUT, self.look_up());
        lookup.await.unwrap_or(Err(LookupError::Timeout))
    }

    async fn look_up(&self) -> Result<Vec<String>, LookupError> {
        match &self.method {
            Method::Program { program, arguments } => Ok(program::run(program, arguments).await?),
            Method::Ec2(arguments) => {
                let environment = Arguments::from_environment();
                Ok(aws::addresses(arguments, &environment).await?)
            }
            Method::Discover { .. } if !program::is_installed(DISCOVER) => {
                Err(LookupError::NoDiscover)
            }
            Method::Discover { entry, arguments } => {
                // `discover` parses the quotes itself, so the entry is passed as one argument.
                // Its log may repeat secrets. The flag `-q` would silence the log, but would also
                // discard the reason for a failure, so the log is captured instead.
                let words = ["addrs", entry.as_str()].map(str::to_owned);
                Ok(program::run_quietly(DISCOVER, &words, arguments).await?)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(entry: &str) -> Source {
        Source::parse(entry).unwrap().unwrap()
    }

    #[test]
    fn only_ec2_is_built_in() {
        assert!(matches!(source("provider=aws").method, Method::Ec2(_)));
        for entry in ["provider=aws service=ecs", "provider=gce"] {
            assert!(matches!(source(entry).method, Method::Discover { .. }));
        }
        let program = source("exec=discover addrs provider=aws");
        assert!(matches!(program.method, Method::Program { .. }));
        assert!(Source::parse("provider.example:8301").unwrap().is_none());
    }

    #[test]
    fn arguments_are_not_shown() {
        let aws = source("secret_access_key=hunter2 provider=aws");
        assert_eq!(format!("{aws} {aws:?}"), "provider=aws Source(provider=aws)");
        assert_eq!(source("exec=find-servers hunter2").to_string(), "exec=find-servers");
    }

    #[test]
    fn kubernetes_is_refused() {
        let error = Source::parse("provider=k8s namespace=default").unwrap_err();
        assert_eq!(error, ParseError::Kubernetes);
    }
}
