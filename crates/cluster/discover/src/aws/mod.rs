//! Lists the running EC2 instances that have a tag, with the action `DescribeInstances`.
//!
//! The region, the credentials and the endpoint each come from the entry's arguments, or else from
//! the environment variables that AWS's own tools read, or else from the metadata services.

mod metadata;
mod request;
mod signature;

use std::net::IpAddr;
use std::time::Duration;

use hyper::StatusCode;
use roxmltree::{Document, Node};
use url::form_urlencoded;

use herald_http_client::{HttpResponse, Method};
use herald_runtime::clock;

pub use self::request::AwsError;
use self::request::Request;
use self::signature::{Credentials, sign};
use crate::arguments::Arguments;

/// Timeout of the request for one page.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of pages, each of up to 1,000 instances.
const MAX_PAGES: usize = 100;

const KNOWN_ARGUMENTS: [&str; 10] = [
    "provider",
    "service",
    "region",
    "tag_key",
    "tag_value",
    "addr_type",
    "endpoint",
    "access_key_id",
    "secret_access_key",
    "session_token",
];

/// Returns a warning for each argument that is ignored or missing. These are not errors, because
/// Consul starts with such an entry, too.
pub(crate) fn warnings(arguments: &Arguments) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in arguments.names() {
        if !KNOWN_ARGUMENTS.contains(&name) {
            warnings.push(format!("the argument {name} has no effect"));
        }
    }
    if arguments.get("tag_key").is_none() {
        warnings.push("no instance matches without tag_key".to_owned());
    }
    if !matches!(arguments.get("addr_type"), None | Some("private_v4" | "public_v4" | "public_v6"))
    {
        warnings.push(
            "addr_type is not private_v4, public_v4 or public_v6: using private_v4".to_owned(),
        );
    }
    if !matches!(arguments.get("service"), None | Some("ec2")) {
        warnings.push("service is not ec2 or ecs: using ec2".to_owned());
    }
    if arguments.get("access_key_id").is_some() != arguments.get("secret_access_key").is_some() {
        warnings
            .push("access_key_id and secret_access_key have an effect only together".to_owned());
    }
    warnings
}

/// Returns the addresses of the instances that `arguments` select.
pub(crate) async fn addresses(
    arguments: &Arguments,
    environment: &Arguments,
) -> Result<Vec<String>, AwsError> {
    let region = region(arguments, environment).await?;
    let credentials = credentials(arguments, environment).await?;
    let endpoint = endpoint(arguments, environment, &region);

    let mut addresses = Vec::new();
    let mut next_token: Option<String> = None;
    for _ in 0..MAX_PAGES {
        let mut request = Request::new(Method::POST, &endpoint)?;
        request.headers.push(("content-type", "application/x-www-form-urlencoded".to_owned()));
        request.body = request_body(arguments, next_token.as_deref());
        sign(&mut request, &credentials, &region, "ec2", clock::since_epoch());

        let response = request.send(TIMEOUT).await?;
        let page = Page::parse(&response, arguments.get("addr_type"))?;
        addresses.extend(page.addresses.iter().map(IpAddr::to_string));
        next_token = page.next_token;
        if next_token.is_none() {
            return Ok(addresses);
        }
    }
    Err(AwsError::TooManyPages(MAX_PAGES))
}

async fn region(arguments: &Arguments, environment: &Arguments) -> Result<String, AwsError> {
    let configured = arguments
        .get("region")
        .or(environment.get("AWS_REGION"))
        .or(environment.get("AWS_DEFAULT_REGION"));
    let region = match configured {
        Some(region) => region.to_owned(),
        None => metadata::region(environment)
            .await
            .map_err(|error| AwsError::NoRegion(Box::new(error)))?,
    };

    // The region becomes part of the endpoint's host name. Characters such as `.` or `/` could
    // direct the signed request to another host, so they are rejected.
    if !region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Err(AwsError::Region);
    }
    Ok(region)
}

async fn credentials(
    arguments: &Arguments,
    environment: &Arguments,
) -> Result<Credentials, AwsError> {
    let argument_names = ["access_key_id", "secret_access_key", "session_token"];
    if let Some(credentials) = read_credentials(arguments, argument_names) {
        return Ok(credentials);
    }
    let variable_names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
    if let Some(credentials) = read_credentials(environment, variable_names) {
        return Ok(credentials);
    }
    metadata::credentials(environment)
        .await
        .map_err(|error| AwsError::NoCredentials(Box::new(error)))
}

/// Reads credentials from `values`, given the names of their three parts. Returns `None` if the key
/// ID or the secret is missing. The session token is optional.
fn read_credentials(values: &Arguments, [id, secret, token]: [&str; 3]) -> Option<Credentials> {
    Some(Credentials {
        access_key_id: values.get(id)?.to_owned(),
        secret_access_key: values.get(secret)?.to_owned(),
        token: values.get(token).map(str::to_owned),
    })
}

fn endpoint(arguments: &Arguments, environment: &Arguments, region: &str) -> String {
    let configured = arguments
        .get("endpoint")
        .or(environment.get("AWS_ENDPOINT_URL_EC2"))
        .or(environment.get("AWS_ENDPOINT_URL"));
    if let Some(url) = configured {
        return url.to_owned();
    }
    // The regions in China have a domain of their own.
    let domain = if region.starts_with("cn-") {
        "amazonaws.com.cn"
    } else if environment.has("AWS_USE_DUALSTACK_ENDPOINT", "true") {
        "api.aws"
    } else {
        "amazonaws.com"
    };
    format!("https://ec2.{region}.{domain}")
}

/// Encodes the request for the page that `next_token` names, or else for the first.
fn request_body(arguments: &Arguments, next_token: Option<&str>) -> String {
    let tag = format!("tag:{}", arguments.get("tag_key").unwrap_or_default());
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.append_pair("Action", "DescribeInstances")
        .append_pair("Version", "2016-11-15")
        .append_pair("MaxResults", "1000")
        .append_pair("Filter.1.Name", &tag)
        .append_pair("Filter.1.Value.1", arguments.get("tag_value").unwrap_or_default())
        .append_pair("Filter.2.Name", "instance-state-name")
        .append_pair("Filter.2.Value.1", "running");
    if let Some(token) = next_token {
        form.append_pair("NextToken", token);
    }
    form.finish()
}

/// One response of `DescribeInstances`.
struct Page {
    addresses: Vec<IpAddr>,
    /// The token with which to request the next page, or `None` on the last page.
    next_token: Option<String>,
}

impl Page {
    /// Reads the addresses of `address_type`. An instance without such an address is skipped.
    fn parse(response: &HttpResponse, address_type: Option<&str>) -> Result<Self, AwsError> {
        let text = response.text();
        let document = Document::parse(&text).ok();
        let root = document.as_ref().map(Document::root_element);
        if response.status != StatusCode::OK {
            // Report only EC2's error code. Its message for a wrong signature repeats the session
            // token, which is a secret.
            let code = root.and_then(error_code).unwrap_or_else(|| "no error code".to_owned());
            return Err(AwsError::Refused { status: response.status, code });
        }
        let root = root
            .filter(|root| root.has_tag_name("DescribeInstancesResponse"))
            .ok_or(AwsError::Malformed("the instances"))?;

        // The path of the address within the XML element of an instance.
        let address_path = match address_type {
            Some("public_v4") => "ipAddress",
            Some("public_v6") => "networkInterfaceSet/item/ipv6AddressesSet/item/ipv6Address",
            _ => "privateIpAddress",
        };
        let addresses =
            texts(root, &format!("reservationSet/item/instancesSet/item/{address_path}"));
        Ok(Self {
            addresses: addresses.iter().filter_map(|text| text.parse().ok()).collect(),
            next_token: texts(root, "nextToken").pop(),
        })
    }
}

/// Returns the code in an error response, such as `AuthFailure`.
fn error_code(root: Node<'_, '_>) -> Option<String> {
    let element = root.descendants().find(|node| node.has_tag_name("Code"))?;
    element.text().map(str::to_owned)
}

/// Returns the texts of the non-empty elements at `path` below `root`. `path` consists of element
/// names separated by `/`.
fn texts(root: Node<'_, '_>, path: &str) -> Vec<String> {
    let mut nodes = vec![root];
    for name in path.split('/') {
        let children = nodes.iter().flat_map(Node::children);
        nodes = children.filter(|child| child.has_tag_name(name)).collect();
    }
    let texts = nodes.iter().filter_map(Node::text).map(str::trim);
    texts.filter(|text| !text.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
