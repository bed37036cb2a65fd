//! Asks the metadata service of the ECS container or EC2 instance that this agent runs in for the
//! region, and for the credentials of the container's or instance's IAM role.

use std::time::Duration;

use hyper::StatusCode;
use serde::Deserialize;

use herald_http_client::Method;

use super::request::{AwsError, Request};
use super::signature::Credentials;
use crate::arguments::Arguments;

/// Timeout of one request. It is short, because the metadata services are local, and because
/// outside AWS a request gets no response at all.
const TIMEOUT: Duration = Duration::from_secs(3);

const INSTANCE_ENDPOINT: &str = "http://169.254.169.254";
const INSTANCE_ENDPOINT_IPV6: &str = "http://[fd00:ec2::254]";
const CONTAINER_ENDPOINT: &str = "http://169.254.170.2";

#[derive(Deserialize)]
struct InstanceIdentity {
    region: String,
}

#[derive(Deserialize)]
struct Task {
    /// The task's Amazon Resource Name, as in `arn:aws:ecs:eu-west-1:…`.
    #[serde(rename = "TaskARN")]
    arn: String,
}

/// Returns the region of this ECS task, or else of this instance.
pub(super) async fn region(environment: &Arguments) -> Result<String, AwsError> {
    let malformed = || AwsError::Malformed("the region");
    if let Some(base) = environment.get("ECS_CONTAINER_METADATA_URI_V4") {
        let request = Request::new(Method::GET, &format!("{base}/task"))?;
        let text = fetch(request).await?;
        let task: Task = serde_json::from_str(&text).map_err(|_| malformed())?;
        // The region is the fourth field of an ARN.
        let region = task.arn.split(':').nth(3).ok_or_else(malformed)?;
        return Ok(region.to_owned());
    }

    let session = MetadataSession::connect(environment).await?;
    let text = session.get("dynamic/instance-identity/document").await?;
    let identity: InstanceIdentity = serde_json::from_str(&text).map_err(|_| malformed())?;
    Ok(identity.region)
}

/// Returns the credentials of this container's role, or else of this instance's.
pub(super) async fn credentials(environment: &Arguments) -> Result<Credentials, AwsError> {
    let text = if let Some(request) = container_request(environment)? {
        fetch(request).await?
    } else {
        let session = MetadataSession::connect(environment).await?;
        let roles = session.get("meta-data/iam/security-credentials/").await?;
        let role = roles.lines().next().ok_or(AwsError::Malformed("the role"))?;
        let path = format!("meta-data/iam/security-credentials/{role}");
        session.get(&path).await?
    };
    serde_json::from_str(&text).map_err(|_| AwsError::Malformed("the credentials"))
}

/// Returns the request for the credentials of a container, or `None` if the environment names no
/// endpoint for such credentials.
fn container_request(environment: &Arguments) -> Result<Option<Request>, AwsError> {
    let url = if let Some(path) = environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        format!("{CONTAINER_ENDPOINT}{path}")
    } else if let Some(url) = environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        url.to_owned()
    } else {
        return Ok(None);
    };

    let mut request = Request::new(Method::GET, &url)?;
    if let Some(path) = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
        let token = std::fs::read_to_string(path).map_err(AwsError::TokenFile)?;
        request.headers.push(("authorization", token.trim().to_owned()));
    } else if let Some(token) = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN") {
        request.headers.push(("authorization", token.to_owned()));
    }
    Ok(Some(request))
}

/// A session with the instance metadata service.
struct MetadataSession {
    /// The URL of `/latest`.
    base: String,
    /// The session token, or `None` if the request for one has failed.
    token: Option<String>,
}

impl MetadataSession {
    async fn connect(environment: &Arguments) -> Result<Self, AwsError> {
        if environment.has("AWS_EC2_METADATA_DISABLED", "true") {
            return Err(AwsError::MetadataDisabled);
        }
        let endpoint = match environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            Some(endpoint) => endpoint.trim_end_matches('/'),
            None if environment.has("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "IPv6") => {
                INSTANCE_ENDPOINT_IPV6
            }
            None => INSTANCE_ENDPOINT,
        };
        let base = format!("{endpoint}/latest");

        let mut request = Request::new(Method::PUT, &format!("{base}/api/token"))?;
        request.headers.push(("x-aws-ec2-metadata-token-ttl-seconds", "60".to_owned()));
        // By default, the response with the token may travel only one network hop, so it does not
        // reach a container. Like AWS's own clients, go on without a token. That works unless the
        // instance requires tokens.
        let token = fetch(request).await.ok();
        Ok(Self { base, token })
    }

    async fn get(&self, path: &str) -> Result<String, AwsError> {
        let mut request = Request::new(Method::GET, &format!("{}/{path}", self.base))?;
        if let Some(token) = &self.token {
            request.headers.push(("x-aws-ec2-metadata-token", token.clone()));
        }
        fetch(request).await
    }
}

async fn fetch(request: Request) -> Result<String, AwsError> {
    let response = request.send(TIMEOUT).await?;
    if response.status != StatusCode::OK {
        return Err(AwsError::Metadata(response.status));
    }
    Ok(response.text())
}
