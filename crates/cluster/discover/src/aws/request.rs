//! Sends one request to AWS or to a metadata service, and says how a lookup can fail.

use std::io;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{HOST, HeaderName, HeaderValue};
use url::{Position, Url};

use herald_http_client::{HttpAddress, HttpClient, HttpResponse, Method, RequestError, Target};
use herald_runtime::task::spawn_blocking;
use herald_tls::{TlsClient, TlsSettings};

/// Maximum size of a response. A page of 1,000 instances has about 10 MB.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// Why a lookup in AWS failed. No variant quotes a response, which may repeat credentials.
#[derive(Debug, thiserror::Error)]
pub enum AwsError {
    /// A configured endpoint is malformed.
    #[error("an endpoint is not a URL that begins with http:// or https://")]
    Endpoint,
    /// The region cannot be part of a host name.
    #[error("the region is not a name such as eu-west-1")]
    Region,
    /// A credential cannot be sent in this header.
    #[error("the value for the header {0} has characters that are not valid there")]
    Header(&'static str),
    /// The file with the container's token cannot be read.
    #[error("cannot read AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE: {0}")]
    TokenFile(#[source] io::Error),
    /// The system's CA certificates cannot be loaded.
    #[error("cannot set up TLS: {0}")]
    Tls(#[source] io::Error),
    /// There was no response.
    #[error(transparent)]
    Request(Box<RequestError>),
    /// A metadata service refused a request.
    #[error("the metadata service responds with {0}")]
    Metadata(StatusCode),
    /// The environment forbids the use of the instance's metadata.
    #[error("AWS_EC2_METADATA_DISABLED is true")]
    MetadataDisabled,
    /// A response does not have the documented form. The field says what the response should have
    /// held, such as "the region".
    #[error("cannot decode the response with {0}")]
    Malformed(&'static str),
    /// Neither the arguments nor the environment have a region, and the request for it to the
    /// metadata service failed with this error.
    #[error("no region in the arguments, AWS_REGION or the metadata: {0}")]
    NoRegion(#[source] Box<AwsError>),
    /// Neither the arguments nor the environment have credentials, and the request for them to the
    /// metadata service failed with this error.
    #[error("no credentials in the arguments, AWS_ACCESS_KEY_ID or a role: {0}")]
    NoCredentials(#[source] Box<AwsError>),
    /// EC2 refused the request.
    #[error("ec2:DescribeInstances fails with {status}: {code}")]
    Refused {
        /// The response's status.
        status: StatusCode,
        /// EC2's error code, such as `UnauthorizedOperation`.
        code: String,
    },
    /// The list of instances does not end.
    #[error("ec2:DescribeInstances returns more than {0} pages")]
    TooManyPages(usize),
}

/// A request that has not been sent yet.
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) url: Url,
    /// Headers besides `Host`, with names in lower case.
    pub(super) headers: Vec<Header>,
    pub(super) body: String,
}

/// The name and the value of a header.
pub(super) type Header = (&'static str, String);

impl Request {
    /// Creates a request without headers or a body.
    pub(super) fn new(method: Method, url: &str) -> Result<Self, AwsError> {
        let url = Url::parse(url).map_err(|_| AwsError::Endpoint)?;
        Ok(Self { method, url, headers: Vec::new(), body: String::new() })
    }

    /// Returns the value of the `Host` header, which omits a default port.
    pub(super) fn host(&self) -> &str {
        &self.url[Position::BeforeHost..Position::AfterPort]
    }

    /// Sends the request and returns the response, whatever its status.
    pub(super) async fn send(self, timeout: Duration) -> Result<HttpResponse, AwsError> {
        let host = self.url.host_str().ok_or(AwsError::Endpoint)?;
        let port = self.url.port_or_known_default().ok_or(AwsError::Endpoint)?;
        let target = Target::new(host, port);
        let mut client = match self.url.scheme() {
            "http" => HttpClient::new(HttpAddress::Plain(target), None, timeout),
            "https" => {
                let mut client = HttpClient::new(HttpAddress::Secure(target), None, timeout);
                client.tls = Some(system_tls().await.map_err(AwsError::Tls)?);
                client
            }
            _ => return Err(AwsError::Endpoint),
        };
        client.max_body_bytes = MAX_RESPONSE_BYTES;

        let host_header = HeaderValue::from_str(self.host()).map_err(|_| AwsError::Endpoint)?;
        client.headers.insert(HOST, host_header);
        for (name, value) in self.headers {
            let value = HeaderValue::from_str(&value).map_err(|_| AwsError::Header(name))?;
            client.headers.insert(HeaderName::from_static(name), value);
        }

        let path = &self.url[Position::BeforePath..Position::AfterQuery];
        let response = client.send(self.method, path, self.body.into()).await;
        response.map_err(|error| AwsError::Request(Box::new(error)))
    }
}

async fn system_tls() -> io::Result<TlsClient> {
    // Loading the system's CAs reads files.
    let load = || TlsClient::new(&TlsSettings::default()).map_err(io::Error::other);
    spawn_blocking(load).await?
}
