//! `herald services`: registers and deregisters services with an agent, from flags or files. The
//! files have the agent's configuration format and are validated by the same rules before the agent
//! is contacted.

mod drain;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use herald_config::{self as config, ServiceFile};
use herald_http_client::encode;

use self::drain::is_unknown_instance;
use super::connection::{ConnectionFlags, ReadFlags, with_query};
use super::exit::Exit;
use super::text::escape;
use super::{Command, block_on, commands, print};

const FLAGS_AND_FILES: &str = "Specify services with either flags or files, not both.";

// Each entry is `"subcommand" => function(its options): "summary for the help"`.
pub(super) const COMMANDS: [Command; 3] = commands! {
    "deregister" => deregister(DeregisterOptions): "Removes services from an agent",
    "drain" => drain::run(drain::Options): "Removes an instance from lookups before it stops",
    "register" => register(RegisterOptions): "Adds services to an agent",
};

/// Registers a service described by flags, or the services in JSON or HCL files, with an agent.
#[derive(Debug, clap::Parser)]
struct RegisterOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    /// Address of the instance. Default: the address of the agent's node.
    #[arg(long, value_name = "address")]
    address: Option<String>,
    /// ID of the instance. Default: the service name.
    #[arg(long, value_name = "id")]
    id: Option<String>,
    /// Metadata; may be repeated.
    #[arg(long, value_name = "key=value")]
    meta: Vec<String>,
    /// Name of the service.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Port of the instance.
    #[arg(long, value_name = "port")]
    port: Option<i64>,
    /// A tag; may be repeated.
    #[arg(long, value_name = "tag")]
    tag: Vec<String>,
    /// An additional address; may be repeated.
    #[arg(long, value_name = "label=address:port")]
    tagged_address: Vec<String>,
    /// JSON or HCL files with service definitions.
    #[arg(value_hint = clap::ValueHint::FilePath)]
    files: Vec<String>,
}

/// Deregisters services from an agent: either the one given by -id, or those defined in JSON or HCL
/// files. If the agent does not have one of them, the others are still deregistered and the exit
/// code is 1.
#[derive(Debug, clap::Parser)]
struct DeregisterOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    /// ID of the instance.
    #[arg(long, value_name = "id")]
    id: Option<String>,
    /// JSON or HCL files with service definitions.
    #[arg(value_hint = clap::ValueHint::FilePath)]
    files: Vec<String>,
}

/// An item of `/v1/agent/services`.
#[derive(Deserialize)]
struct RegisteredInstance {
    #[serde(rename = "Service")]
    service: String,
}

fn register(options: &RegisterOptions) -> Result<()> {
    let services = match (&options.name, options.files.as_slice()) {
        (Some(_), [_, ..]) => bail!(FLAGS_AND_FILES),
        (None, []) => {
            bail!("Service registration requires at least one argument or the -name flag.")
        }
        (Some(name), []) => vec![from_flags(name, options)?],
        // All files are validated before the first registration.
        (None, files) => from_files(files)?,
    };

    let client = options.connection.client()?;
    let path = with_query("/v1/agent/service/register", &options.read.parameters());
    for service in services {
        let name = string_field(&service, "name").unwrap_or_default();
        block_on(client.put(&path, &service))?
            .with_context(|| format!("Error registering service {name:?}"))?;
        print(&format!("Registered service: {}\n", escape(name)));
    }
    Ok(())
}

fn deregister(options: &DeregisterOptions) -> Result<(), Exit> {
    let ids = match (&options.id, options.files.as_slice()) {
        (Some(_), [_, ..]) => return Err(anyhow!(FLAGS_AND_FILES).into()),
        (None, []) => {
            let error = "Service deregistration requires at least one argument or the -id flag.";
            return Err(anyhow!(error).into());
        }
        (Some(id), []) => vec![id.clone()],
        (None, files) => ids_from_files(files)?,
    };

    let client = options.connection.client()?;
    let mut outcome = Ok(());
    for id in ids {
        let endpoint = format!("/v1/agent/service/deregister/{}", encode(&id));
        let path = with_query(&endpoint, &options.read.parameters());
        match block_on(client.put(&path, &Value::Null))? {
            Err(error) if is_unknown_instance(&error) => {
                // The hint is optional, so a failure to list the services is not reported.
                let registered = block_on(client.get("/v1/agent/services"))?.unwrap_or_default();
                let hint = suggest_id(&id, &registered);
                eprintln!("This agent has no service with ID {id:?}{hint}");
                // Continue with the other services, and fail at the end.
                outcome = Err(Exit::Code(1));
            }
            result => {
                result.with_context(|| format!("Error deregistering service {id:?}"))?;
                print(&format!("Deregistered service: {}\n", escape(&id)));
            }
        }
    }
    outcome
}

/// Returns the hint to append to the error message about `unknown`, an ID that the agent does not
/// have. `registered` holds the agent's services by ID.
fn suggest_id(unknown: &str, registered: &BTreeMap<String, RegisteredInstance>) -> String {
    // A common error is to give the service name instead of an instance ID.
    let by_name = registered
        .iter()
        .find(|(_, instance)| instance.service == unknown)
        .map(|(id, _)| id.as_str());
    let ids: Vec<&str> = registered.keys().map(String::as_str).collect();
    match by_name.or_else(|| herald_document::closest_match(unknown, &ids)) {
        Some(id) => format!(", did you mean {id:?}?"),
        None => {
            ". Only the agent that registered a service can remove it: see -http-addr.".to_owned()
        }
    }
}

fn string_field<'a>(service: &'a Value, key: &str) -> Option<&'a str> {
    // Files may spell a key in any case.
    let (_, value) =
        service.as_object()?.iter().find(|(name, _)| name.eq_ignore_ascii_case(key))?;
    value.as_str()
}

/// Returns a service's ID, or its name if it has no ID.
fn service_id(service: &Value) -> Option<String> {
    match string_field(service, "id") {
        Some(id) if !id.is_empty() => Some(id.to_owned()),
        _ => string_field(service, "name").map(str::to_owned),
    }
}

/// Builds the API's definition of the service `name` from the flags.
fn from_flags(name: &str, options: &RegisterOptions) -> Result<Value> {
    let mut service = json!({"name": name, "tags": options.tag});
    if let Some(id) = &options.id {
        service["id"] = json!(id);
    }
    if let Some(address) = &options.address {
        service["address"] = json!(address);
    }
    if let Some(port) = options.port {
        service["port"] = json!(port);
    }
    for (key, value) in split_pairs("meta", &options.meta)? {
        service["meta"][key] = json!(value);
    }
    for (label, target) in split_pairs("tagged-address", &options.tagged_address)? {
        service["taggedaddresses"][label] = tagged_address(target)?;
    }
    Ok(service)
}

/// Splits each `key=value` argument of the flag named `flag`.
fn split_pairs<'a>(flag: &str, pairs: &'a [String]) -> Result<Vec<(&'a str, &'a str)>> {
    pairs
        .iter()
        .map(|pair| pair.split_once('=').with_context(|| format!("-{flag}: expected key=value")))
        .collect()
}

fn tagged_address(target: &str) -> Result<Value> {
    // Split at the last colon, since an IPv6 address contains others.
    let (host, digits) = target
        .rsplit_once(':')
        .with_context(|| format!("-tagged-address {target:?} is not of the form address:port"))?;
    let port: u16 = digits
        .parse()
        .with_context(|| format!("-tagged-address {target:?} has no port from 0 to 65535"))?;
    let address = host.trim_start_matches('[').trim_end_matches(']');
    Ok(json!({"address": address, "port": port}))
}

fn print_warnings(file: &ServiceFile) {
    for warning in &file.warnings {
        eprintln!("{warning}");
    }
}

/// Reads the services of JSON or HCL files, converted to the API's format.
fn from_files(files: &[String]) -> Result<Vec<Value>> {
    let mut services = Vec::new();
    for file in files {
        let service_file = config::read_services(Path::new(file))?;
        print_warnings(&service_file);
        services.extend(service_file.services.into_iter().map(service_for_api));
    }
    Ok(services)
}

/// Reads the service IDs of JSON or HCL files.
fn ids_from_files(files: &[String]) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for file in files {
        let service_file = config::read_services_to_remove(Path::new(file))?;
        print_warnings(&service_file);
        for service in service_file.services {
            let id = service_id(&service);
            ids.push(id.with_context(|| format!("{file}: a service has neither id nor name"))?);
        }
    }
    Ok(ids)
}

/// Converts a definition from the file format to the API's: keys lose their underscores (the API
/// ignores case), all checks go into one list, and a check's `id` becomes `checkid`.
fn service_for_api(service: Value) -> Value {
    let Value::Object(members) = service else {
        return service;
    };
    let mut translated = Map::new();
    let mut checks = Vec::new();
    // The entries of the key `check`, which go after those of `checks`.
    let mut trailing_checks = Vec::new();
    for (file_key, value) in members {
        let key = key_for_api(&file_key);
        match key.as_str() {
            "checks" => checks.extend(checks_for_api(value)),
            "check" => trailing_checks.extend(checks_for_api(value)),
            _ => {
                let converted = field_for_api(&key, value);
                translated.insert(key, converted);
            }
        }
    }

    // Checks without an ID are numbered by position. Put the entries of `checks` before those of
    // `check`, so that they get the same IDs as when an agent loads the file itself.
    checks.append(&mut trailing_checks);
    if !checks.is_empty() {
        translated.insert("checks".to_owned(), Value::Array(checks));
    }
    Value::Object(translated)
}

fn key_for_api(file_key: &str) -> String {
    file_key.replace('_', "").to_ascii_lowercase()
}

/// Converts the value of a service's field other than its checks.
fn field_for_api(key: &str, value: Value) -> Value {
    match key {
        "weights" => weights_for_api(value),
        // The API expects a list here, even if it has only one element.
        "tags" => value,
        // The API expects a list here too. If the file has a list of one object, `herald_config`
        // returns only the object, so wrap it again.
        "ports" if value.is_object() => Value::Array(vec![value]),
        _ => unwrap_single(value),
    }
}

/// Converts one check, or a list of checks.
fn checks_for_api(value: Value) -> Vec<Value> {
    match value {
        Value::Array(checks) => checks.into_iter().map(check_for_api).collect(),
        check => vec![check_for_api(check)],
    }
}

/// Unwraps a list of one element. Files may write a scalar as such a list, but the API does not.
fn unwrap_single(value: Value) -> Value {
    match value {
        Value::Array(mut items) if items.len() == 1 => items.remove(0),
        other => other,
    }
}

/// Fills in missing weights, which default to 1 in files but to 0 in the API.
fn weights_for_api(weights: Value) -> Value {
    let Value::Object(members) = weights else {
        return weights;
    };
    let mut complete = json!({"passing": 1, "warning": 1});
    for (key, weight) in members {
        complete[key.to_ascii_lowercase()] = weight;
    }
    complete
}

/// Converts a check from the file format to the API's: keys lose their underscores, and `id`
/// becomes `checkid`.
fn check_for_api(check: Value) -> Value {
    let Value::Object(members) = check else {
        return check;
    };
    let mut translated = Map::new();
    for (file_key, value) in members {
        let key = key_for_api(&file_key);
        match key.as_str() {
            "id" => translated.insert("checkid".to_owned(), unwrap_single(value)),
            // The API expects lists here, even if they have only one element.
            "args" | "scriptargs" => translated.insert(key, value),
            _ => translated.insert(key, unwrap_single(value)),
        };
    }
    Value::Object(translated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_definitions_are_converted_for_the_api() {
        let service = json!({
            "name": ["web"], "enable_tag_override": true, "meta": {"Keep_Me": "1"},
            "weights": {"Passing": 5},
            "check": {"id": "c", "ttl": "10s", "deregister_critical_service_after": "1m"},
        });
        let expected = json!({
            "name": "web", "enabletagoverride": true, "meta": {"Keep_Me": "1"},
            // The missing weight gets the default of files.
            "weights": {"passing": 5, "warning": 1},
            "checks": [{"checkid": "c", "ttl": "10s", "deregistercriticalserviceafter": "1m"}],
        });
        assert_eq!(service_for_api(service), expected);
    }

    #[test]
    fn tagged_addresses_are_split_at_the_last_colon() {
        let expected = json!({"address": "2001:db8::1", "port": 80});
        assert_eq!(tagged_address("[2001:db8::1]:80").unwrap(), expected);
        assert!(tagged_address("10.0.0.1").is_err());
        assert!(tagged_address("10.0.0.1:70000").is_err());
    }
}
