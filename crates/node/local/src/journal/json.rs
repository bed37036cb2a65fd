//! The JSON encoding of services and checks in the journal.
//!
//! Decoding reuses the parser for configuration files and request bodies. This module handles the
//! fields that the journal names differently. Fields are only ever added to the format, and a
//! missing field takes its type's default.

use data_encoding::BASE64;
use serde::Serialize;

use herald_api::wire::{Map, NodeService, ServiceAddress, Weights};
use herald_document::Fields;
use herald_health::CheckKind;
use herald_types::{CheckId, PassthroughFields, Service, ServiceId, Status};

use crate::definition::CheckDefinition;
use crate::parse::{DefinitionError, RawCheck, validate_service};

/// Writes the members of one JSON object.
pub(super) struct ObjectWriter<'a>(&'a mut Vec<u8>);

impl ObjectWriter<'_> {
    /// Appends an object whose members `fill` writes.
    pub(super) fn write(out: &mut Vec<u8>, fill: impl FnOnce(&mut ObjectWriter<'_>)) {
        out.push(b'{');
        fill(&mut ObjectWriter(out));
        out.push(b'}');
    }

    /// Writes a member's key, which is not escaped, and returns the buffer for its value.
    pub(super) fn key(&mut self, key: &str) -> &mut Vec<u8> {
        // Directly after the opening brace, this is the object's first member.
        let comma = if self.0.ends_with(b"{") { "" } else { "," };
        for text in [comma, "\"", key, "\":"] {
            self.0.extend_from_slice(text.as_bytes());
        }
        self.0
    }

    /// Writes a member.
    pub(super) fn required(&mut self, key: &str, value: impl Serialize) {
        serde_json::to_writer(self.key(key), &value)
            .expect("records contain no maps, so they always serialize");
    }

    /// Writes a member unless it has its default value.
    pub(super) fn optional<T: Serialize + Default + PartialEq>(&mut self, key: &str, value: &T) {
        if *value != T::default() {
            self.required(key, value);
        }
    }
}

pub(super) fn write_service(service: &Service, out: &mut ObjectWriter<'_>) {
    let mut tagged_addresses = Vec::new();
    if let Some(by_label) = service.tagged_addresses.as_deref() {
        for (label, tagged) in by_label {
            tagged_addresses.push((label, tagged.address.to_string(), tagged.port));
        }
    }

    out.required("id", service.id.as_str());
    out.required("name", service.name.as_str());
    out.optional("tags", &service.tags);
    out.optional("address", &service.address.to_string());
    out.optional("port", &service.port);
    out.optional("meta", &service.meta.iter().collect::<Vec<_>>());
    out.required("weights", (service.weights.passing, service.weights.warning));
    out.optional("enable_tag_override", &service.enable_tag_override);
    out.optional("tagged_addresses", &tagged_addresses);
    // `rest` is the on-disk name of the passthrough fields, which herald stores without
    // interpreting them.
    let passthrough = service.passthrough.as_ref().map(|fields| BASE64.encode(fields.as_bytes()));
    out.optional("rest", &passthrough);
}

pub(super) fn read_service(fields: &mut Fields<'_>) -> Result<Service, DefinitionError> {
    let (passing, warning) = fields.get_with("weights", |field| field.deserialize());
    let tagged: Vec<_> = fields.get_with("tagged_addresses", |field| field.deserialize());
    let tagged_addresses =
        tagged.into_iter().map(|(label, address, port)| (label, ServiceAddress { address, port }));
    // "Name" is the field that holds the service's name.
    let mut service = validate_service(NodeService {
        weights: Some(Weights { passing, warning }),
        tagged_addresses: Some(Map(tagged_addresses.collect())),
        ..NodeService::from_fields(fields, "Name")
    })?;

    let decode = |text: &str| BASE64.decode(text.as_bytes());
    let passthrough: Vec<u8> = fields.get_with("rest", |field| field.parse("Base64", decode));
    service.passthrough = PassthroughFields::new(passthrough);
    Ok(service)
}

pub(super) fn write_check(id: &CheckId, check: &CheckDefinition, out: &mut ObjectWriter<'_>) {
    let service_id = check.service_id.as_ref();
    out.required("id", id.as_str());
    out.required("name", &check.name);
    // The ID that the check requested. It is set only if the check had to take a different ID,
    // because another service's check requested the same one.
    out.optional("asked_id", &check.id.as_ref().map(CheckId::as_str));
    out.optional("notes", &check.notes);
    out.optional("status", &check.status.map(Status::as_str));
    out.optional("service_id", &service_id.map(ServiceId::as_str));
    out.optional("deregister_after", &check.deregister_critical_service_after);
    out.optional("success_before_passing", &check.success_before_passing);
    out.optional("failures_before_warning", &check.failures_before_warning);
    out.optional("failures_before_critical", &check.failures_before_critical);
    // The key says "octets" for bytes. That spelling is part of the file format.
    out.optional("output_octets_max", &check.max_output_bytes);
    out.optional("token", &check.token.as_deref());
    if let Some(schedule) = check.kind.schedule() {
        out.required("interval", schedule.interval);
        out.required("timeout", schedule.timeout);
    }
    write_kind(&check.kind, out);
}

pub(super) fn read_check(
    fields: &mut Fields<'_>,
) -> Result<(CheckId, CheckDefinition), DefinitionError> {
    let id = fields.get::<String>("id").parse()?;
    // The journal's `id` is the check's current ID. The definition's `ID` field is the ID that the
    // check requested, which the journal calls `asked_id`.
    fields.alias("asked_id", "ID");
    fields.alias("deregister_after", "DeregisterCriticalServiceAfter");
    fields.alias("output_octets_max", "OutputMaxSize");
    fields.alias("container", "DockerContainerID");

    let mut raw = RawCheck::from_fields(fields);
    raw.is_maintenance = fields.get("maintenance");

    // The journal has a single `tls` flag. Only the setting for the check's type has an effect.
    let tls: bool = fields.get("tls");
    raw.settings.tcp_use_tls = tls;
    raw.settings.grpc_use_tls = tls;
    raw.settings.h2ping_use_tls = tls;
    Ok((id, raw.into_definition()?))
}

fn write_kind(check_kind: &CheckKind, out: &mut ObjectWriter<'_>) {
    // The type name is also the key under which the parser expects the check's target.
    let type_name = check_kind.check_type().as_str();
    match check_kind {
        CheckKind::Maintenance => out.required(type_name, true),
        CheckKind::Ttl(ttl) => out.required(type_name, ttl),
        CheckKind::Http(_, http) => {
            out.required(type_name, &http.url);
            out.optional("header", &http.header);
            out.optional("method", &http.method);
            out.optional("body", &http.body);
            out.optional("disable_redirects", &http.disable_redirects);
            out.optional("tls_skip_verify", &http.tls_skip_verify);
            out.optional("tls_server_name", &http.tls_server_name);
        }
        CheckKind::Tcp { target, tls, tls_skip_verify, tls_server_name, .. }
        | CheckKind::H2Ping { target, tls, tls_skip_verify, tls_server_name, .. }
        | CheckKind::Grpc { target, tls, tls_skip_verify, tls_server_name, .. } => {
            out.optional("tls", tls);
            out.optional("tls_skip_verify", tls_skip_verify);
            out.optional("tls_server_name", tls_server_name);
            out.required(type_name, target);
        }
        CheckKind::Udp(_, target) | CheckKind::OsService(_, target) => {
            out.required(type_name, target);
        }
        CheckKind::Script(_, args) => out.required("args", args),
        CheckKind::Docker { container, shell, args, .. } => {
            out.optional("args", args);
            out.required("container", container);
            out.optional("shell", shell);
        }
        CheckKind::Alias { node, service } => {
            out.optional("alias_node", node);
            out.optional("alias_service", service);
        }
    }
}
