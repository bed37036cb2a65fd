use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::thread::JoinHandle;

use super::*;

/// A server that sends one scripted response on each connection.
struct ScriptedServer {
    url: String,
    /// Returns the requests, once all responses are sent.
    requests: JoinHandle<Vec<String>>,
}

impl ScriptedServer {
    fn start(status: u16, bodies: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = std::thread::spawn(move || {
            bodies.iter().map(|body| respond(&listener, status, body)).collect()
        });
        Self { url, requests }
    }
}

/// Responds to the next request, and returns the text of that request.
fn respond(listener: &TcpListener, status: u16, body: &str) -> String {
    let mut stream = BufReader::new(listener.accept().unwrap().0);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut request).unwrap(), 0);
    }

    let lower_case = request.to_lowercase();
    let content_length = lower_case.lines().find_map(|line| line.strip_prefix("content-length: "));
    let body_bytes: u64 = content_length.unwrap_or("0").parse().unwrap();
    stream.by_ref().take(body_bytes).read_to_string(&mut request).unwrap();

    let response = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.get_mut().write_all(response.as_bytes()).unwrap();
    request
}

fn values(text: &str) -> Arguments {
    Arguments::parse(text).unwrap()
}

/// Returns a page with one instance, whose addresses end in `number`. An empty `next_token` marks
/// the last page. The address 10.9.9.9 is nested in a network interface, and must never be chosen.
fn page(number: u8, next_token: &str) -> String {
    format!(
        r#"<DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
          <reservationSet><item><instancesSet><item>
            <privateIpAddress>10.0.0.{number}</privateIpAddress>
            <ipAddress>192.0.2.{number}</ipAddress>
            <networkInterfaceSet><item>
              <privateIpAddress>10.9.9.9</privateIpAddress>
              <ipv6AddressesSet><item><ipv6Address>fd00::{number}</ipv6Address></item></ipv6AddressesSet>
            </item></networkInterfaceSet>
          </item></instancesSet></item></reservationSet>
          <nextToken>{next_token}</nextToken>
        </DescribeInstancesResponse>"#
    )
}

#[tokio::test]
async fn every_page_gives_the_addresses_of_the_chosen_type() {
    for (address_type, expected) in [
        ("private_v4", ["10.0.0.1", "10.0.0.2"]),
        ("public_v4", ["192.0.2.1", "192.0.2.2"]),
        ("public_v6", ["fd00::1", "fd00::2"]),
    ] {
        let ec2 = ScriptedServer::start(200, vec![page(1, "a+b"), page(2, "")]);
        let arguments = values(&format!(
            "tag_key=role tag_value=server addr_type={address_type} access_key_id=own secret_access_key=s"
        ));
        let environment = values(&format!(
            "AWS_REGION=eu-west-1 AWS_ACCESS_KEY_ID=other AWS_SECRET_ACCESS_KEY=s AWS_ENDPOINT_URL={}",
            ec2.url
        ));

        assert_eq!(addresses(&arguments, &environment).await.unwrap(), expected);

        let requests = ec2.requests.join().unwrap();
        assert!(requests[0].contains("Filter.1.Name=tag%3Arole&Filter.1.Value.1=server"));
        // The access key in the arguments takes precedence over the one in the environment.
        assert!(requests[0].contains("Credential=own/"));
        assert!(!requests[0].contains("application/json"));
        assert!(requests[1].ends_with("&NextToken=a%2Bb"));
    }
}

#[tokio::test]
async fn instance_provides_the_region_and_its_role() {
    // The lookups of the region and of the credentials each begin by requesting a token. So the
    // responses are a token, the region, another token, the role's name, and its credentials.
    let bodies = [
        "first",
        r#"{"region": "eu-north-1"}"#,
        "second",
        "joiner",
        r#"{"AccessKeyId": "temporary", "SecretAccessKey": "s", "Token": "session"}"#,
    ];
    let instance = ScriptedServer::start(200, bodies.map(str::to_owned).into());
    let ec2 = ScriptedServer::start(200, vec![page(1, "")]);
    let arguments = values(&format!("endpoint={}", ec2.url));
    let environment = values(&format!("AWS_EC2_METADATA_SERVICE_ENDPOINT={}/", instance.url));

    assert_eq!(addresses(&arguments, &environment).await.unwrap(), ["10.0.0.1"]);

    let requests = instance.requests.join().unwrap();
    assert!(requests[0].starts_with("PUT /latest/api/token "));
    // The last request asks for the role's credentials, with the second token in a header.
    assert!(requests[4].starts_with("GET /latest/meta-data/iam/security-credentials/joiner "));
    assert!(requests[4].contains(": second\r\n"));
    let request = ec2.requests.join().unwrap().remove(0);
    for part in ["Credential=temporary/", "/eu-north-1/ec2/", ": session\r\n"] {
        assert!(request.contains(part), "{request}");
    }
}

#[tokio::test]
async fn refusal_gives_the_code_but_not_the_message() {
    let body = "<Response><Errors><Error><Code>AuthFailure</Code><Message>session</Message></Error></Errors></Response>";
    let ec2 = ScriptedServer::start(401, vec![body.to_owned()]);
    let arguments =
        values(&format!("region=r access_key_id=a secret_access_key=s endpoint={}", ec2.url));

    let error = addresses(&arguments, &values("")).await.unwrap_err();

    assert_eq!(error.to_string(), "ec2:DescribeInstances fails with 401 Unauthorized: AuthFailure");
}
