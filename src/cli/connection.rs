//! The flags and environment variables that select an agent and the credentials to use.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustls::{AlertDescription, CertificateError};

use herald_config::closed_cluster_store;
use herald_tls::{TlsClient, TlsSettings, tls_cause};

use super::environment::{ADDRESS_FILE, DEFAULT_DATA_DIR, switch, value, variable};
pub(super) use herald_http_client::with_query;
use herald_http_client::{HttpAddress, HttpClient, encode};

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The default HTTP address of an agent.
const DEFAULT_ADDRESS: &str = "127.0.0.1:8500";
/// The HTTP port to assume when only an agent's RPC address is given.
const DEFAULT_HTTP_PORT: u16 = 8500;

// Each shared flag names its section of the help, because clap's `next_help_heading` would also
// apply to the flags that a command declares after them.
const CONNECTION_HEADING: &str = "Connection options";
const READ_HEADING: &str = "Read options";

/// The first client that the command has built. If the command fails for lack of a leader,
/// `status::explain_missing_leader` uses this client to ask the same agent why.
pub(super) static FIRST_CLIENT: OnceLock<HttpClient> = OnceLock::new();

/// Flags shared by every command that talks to an agent.
#[derive(Debug, clap::Args)]
pub(super) struct ConnectionFlags {
    /// CA file for verifying the agent's certificate. Also `HERALD_CACERT` or `CONSUL_CACERT`.
    /// Default: the system's CAs, and that of this machine's closed cluster.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    #[arg(help_heading = CONNECTION_HEADING)]
    ca_file: Option<PathBuf>,
    /// Directory of CA files. Also `HERALD_CAPATH` or `CONSUL_CAPATH`.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::DirPath)]
    #[arg(help_heading = CONNECTION_HEADING)]
    ca_path: Option<PathBuf>,
    /// Client certificate file. Also `HERALD_CLIENT_CERT` or `CONSUL_CLIENT_CERT`.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    #[arg(help_heading = CONNECTION_HEADING)]
    client_cert: Option<PathBuf>,
    /// Key file for the client certificate. Also `HERALD_CLIENT_KEY` or `CONSUL_CLIENT_KEY`.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    #[arg(help_heading = CONNECTION_HEADING)]
    client_key: Option<PathBuf>,
    /// Address of the agent's HTTP interface: host:port, http://host:port, https://host:port or
    /// `unix:///path`. Also `HERALD_HTTP_ADDR` or `CONSUL_HTTP_ADDR`. Default 127.0.0.1:8500.
    #[arg(long, value_name = "address", help_heading = CONNECTION_HEADING)]
    http_addr: Option<String>,
    /// Address of the agent in the form that old Consul versions used, such as host:8400. The port
    /// is ignored: the command uses HTTP on port 8500 of that host.
    #[arg(long, value_name = "address", hide = true, help_heading = CONNECTION_HEADING)]
    rpc_addr: Option<String>,
    /// Server name to verify the agent's certificate against. Also `HERALD_TLS_SERVER_NAME` or
    /// `CONSUL_TLS_SERVER_NAME`. Default: the host of the address.
    #[arg(long, value_name = "name", help_heading = CONNECTION_HEADING)]
    tls_server_name: Option<String>,
    /// Token sent with each request. Also `HERALD_HTTP_TOKEN` or `CONSUL_HTTP_TOKEN`.
    #[arg(long, value_name = "token", help_heading = CONNECTION_HEADING)]
    token: Option<String>,
    /// File that contains the token. Also `HERALD_HTTP_TOKEN_FILE` or `CONSUL_HTTP_TOKEN_FILE`.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    #[arg(help_heading = CONNECTION_HEADING)]
    token_file: Option<String>,
}

/// Flags shared by commands that read replicated state.
#[derive(Debug, clap::Args)]
pub(super) struct ReadFlags {
    /// Datacenter to query. Default: the agent's own.
    #[arg(long, value_name = "name", help_heading = READ_HEADING)]
    pub(super) datacenter: Option<String>,
    /// Let any server respond, not only the leader.
    #[arg(long, num_args = 0..=1, default_value_t = false, help_heading = READ_HEADING)]
    pub(super) stale: bool,
}

impl ConnectionFlags {
    /// Builds an HTTP client for the agent. Flags override environment variables, which override
    /// the defaults.
    pub(super) fn client(&self) -> Result<HttpClient> {
        self.client_with_token(self.read_token()?)
    }

    /// Like [`Self::client`], but sends `token` instead of the one from the flags and variables.
    pub(super) fn client_with_token(&self, token: Option<String>) -> Result<HttpClient> {
        let address = self.address()?;
        let mut client = HttpClient::new(address.clone(), token, REQUEST_TIMEOUT);
        // `value`, `variable` and `switch` read the environment variable `HERALD_<name>` or
        // `CONSUL_<name>`. `switch` parses it as a boolean.
        if let Some(credentials) = value("HTTP_AUTH") {
            // The form is `user` or `user:password`.
            let (user, password) = credentials.split_once(':').unwrap_or((&credentials, ""));
            client.credentials = Some((user.to_owned(), password.to_owned()));
        }

        if address.is_secure() {
            client.tls = Some(TlsClient::new(&self.tls()?)?);
        } else if let Some(flag) = self.first_tls_flag() {
            eprintln!("{flag} has no effect: {address} is queried without TLS");
        }

        FIRST_CLIENT.get_or_init(|| client.clone());
        Ok(client)
    }

    /// Returns the agent's HTTP address.
    pub(super) fn address(&self) -> Result<HttpAddress> {
        let address = match (&self.http_addr, &self.rpc_addr) {
            (Some(_), Some(_)) => {
                bail!("Specify either -http-addr or -rpc-addr, not both.")
            }
            (Some(address), None) => address.parse()?,
            (None, Some(address)) => rpc_address(address)?,
            (None, None) => match variable("HTTP_ADDR") {
                Some((name, address)) => address.parse().context(name)?,
                None => default_address()?,
            },
        };
        // `HERALD_HTTP_SSL` or `CONSUL_HTTP_SSL` can only turn TLS on. It never downgrades an
        // `https://` address.
        Ok(if switch("HTTP_SSL")? == Some(true) { address.with_tls() } else { address })
    }

    /// Returns the TLS settings. Each comes from its flag, or else from its environment variable.
    fn tls(&self) -> Result<TlsSettings> {
        let path = |name: &str| value(name).map(PathBuf::from);
        let mut settings = TlsSettings {
            ca_file: self.ca_file.clone(),
            ca_path: self.ca_path.clone(),
            // The file is missing outside a closed cluster, and hidden from other users.
            additional_cas: std::fs::read_to_string(
                closed_cluster_store(DEFAULT_DATA_DIR.as_ref()).ca_file(),
            )
            .ok(),
            client_cert: self.client_cert.clone().or_else(|| path("CLIENT_CERT")),
            client_key: self.client_key.clone().or_else(|| path("CLIENT_KEY")),
            server_name: self.tls_server_name.clone().or_else(|| value("TLS_SERVER_NAME")),
            skip_verify: switch("HTTP_SSL_VERIFY")? == Some(false),
        };

        // If `-ca-file` or `-ca-path` is given, both environment variables are ignored, so that CAs
        // from flags and from the environment are never mixed.
        if self.ca_file.is_none() && self.ca_path.is_none() {
            settings.ca_file = path("CACERT");
            // If both variables are set, the file wins, as scripts that set both expect.
            if settings.ca_file.is_none() {
                settings.ca_path = path("CAPATH");
            }
        }
        Ok(settings)
    }

    /// Returns the first TLS-only flag that is set.
    fn first_tls_flag(&self) -> Option<&'static str> {
        let flags = [
            ("-ca-file", self.ca_file.is_some()),
            ("-ca-path", self.ca_path.is_some()),
            ("-client-cert", self.client_cert.is_some()),
            ("-client-key", self.client_key.is_some()),
            ("-tls-server-name", self.tls_server_name.is_some()),
        ];
        flags.into_iter().find(|(_, is_set)| *is_set).map(|(flag, _)| flag)
    }

    /// Returns the token to send, if there is one. The order of precedence is `-token`,
    /// `-token-file`, the variable `HTTP_TOKEN_FILE`, and the variable `HTTP_TOKEN`.
    fn read_token(&self) -> Result<Option<String>> {
        if let Some(token) = &self.token
            && !token.is_empty()
        {
            return Ok(Some(token.clone()));
        }
        let Some(file) = self.token_file.clone().or_else(|| value("HTTP_TOKEN_FILE")) else {
            return Ok(value("HTTP_TOKEN"));
        };
        let token = std::fs::read_to_string(&file)
            .with_context(|| format!("Error loading token file {file}"))?;
        Ok(Some(token.trim().to_owned()))
    }
}

impl ReadFlags {
    /// Converts these flags to query parameters.
    pub(super) fn parameters(&self) -> Vec<String> {
        let mut parameters = self.datacenter();
        if self.stale {
            parameters.push("stale=".to_owned());
        }
        parameters
    }

    /// Returns only the query parameter for `-datacenter`.
    pub(super) fn datacenter(&self) -> Vec<String> {
        parameter("dc", self.datacenter.as_slice())
    }
}

/// Returns a hint at the flags that fix the TLS failure behind `error`, or an empty string.
pub(super) fn tls_hint(error: &anyhow::Error) -> &'static str {
    // A TLS alert can arrive at any step of a request, so every cause in the chain is examined.
    match error.chain().find_map(|cause| tls_cause(cause.downcast_ref()?)) {
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "; pass -client-cert and -client-key, or set HERALD_CLIENT_CERT and HERALD_CLIENT_KEY"
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "; pass -ca-file, or set HERALD_CACERT"
        }
        _ => "",
    }
}

/// Returns an encoded `name=value` query parameter for each of `values`.
pub(super) fn parameter(name: &str, values: &[String]) -> Vec<String> {
    values.iter().map(|value| format!("{name}={}", encode(value))).collect()
}

/// Returns the address in the file named by `HERALD_HTTP_ADDR_FILE`, or else the default. The
/// container image sets that variable, and the agent writes its address to the file.
fn default_address() -> Result<HttpAddress> {
    // A missing file is not an error: the agent may not have started yet.
    let published = value(ADDRESS_FILE).and_then(|path| std::fs::read_to_string(path).ok());
    let text = published.as_deref().unwrap_or(DEFAULT_ADDRESS);
    text.trim()
        .parse::<HttpAddress>()
        .with_context(|| format!("invalid address in the file named by HERALD_{ADDRESS_FILE}"))
}

/// Converts a legacy `-rpc-addr` to the same host's HTTP address, and prints a notice.
fn rpc_address(text: &str) -> Result<HttpAddress> {
    let Ok(HttpAddress::Plain(mut target) | HttpAddress::Secure(mut target)) = text.parse() else {
        bail!("-rpc-addr {text:?} is not of the form host:port");
    };
    target.port = DEFAULT_HTTP_PORT;
    let address = HttpAddress::Plain(target);
    eprintln!(
        "-rpc-addr={text}: commands no longer use RPC; connecting to {address} over \
         HTTP. Use -http-addr={address} to avoid this notice."
    );
    Ok(address)
}

#[cfg(test)]
mod tests {
    use std::io;

    use herald_tls::explain_handshake_error;

    use super::*;

    fn hint(cause: io::Error) -> &'static str {
        tls_hint(&anyhow::Error::new(cause).context("Error querying agent"))
    }

    #[test]
    fn hint_names_the_flag_for_the_tls_error() {
        let alert = rustls::Error::AlertReceived(AlertDescription::CertificateRequired);
        assert!(hint(io::Error::other(alert)).contains("-client-cert"));

        let untrusted = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        assert!(hint(explain_handshake_error(&io::Error::other(untrusted))).contains("-ca-file"));

        assert_eq!(hint(io::Error::other(rustls::Error::DecryptError)), "");
        assert_eq!(hint(io::Error::other("not trusted here")), "");
    }
}
