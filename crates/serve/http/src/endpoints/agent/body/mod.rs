//! Request bodies for registrations and check updates on the agent.
//!
//! Decoding only reads the fields. The `herald_local` crate validates them, with the error messages
//! that Consul clients expect.

use herald_document::{Dialect, Fields};
use herald_local::{CheckDefinition, DefinitionError, RawCheck, RawService, ServiceDefinition};

use crate::error::{ApiError, ApiResult};
use crate::request_body::ApiBody;

/// Body of `PUT /v1/agent/service/register`.
#[derive(Debug)]
pub(crate) struct ServiceBody(RawService);

/// Body of `PUT /v1/agent/check/register`.
#[derive(Debug)]
pub(crate) struct CheckBody(RawCheck);

/// Body of `PUT /v1/agent/check/update/:id`.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct UpdateBody {
    /// The status, not yet validated.
    pub(crate) status: String,
    /// The check's output.
    pub(crate) output: String,
}

impl ApiBody for ServiceBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self(RawService::from_fields(fields));
}

impl ServiceBody {
    /// Validates the body and converts it into a service definition.
    ///
    /// # Errors
    /// 400: a value is invalid.
    pub(crate) fn validate(self) -> ApiResult<ServiceDefinition> {
        let definition = self.0.validate()?;
        for check in &definition.checks {
            check.validate_url()?;
        }
        Ok(definition)
    }
}

impl ApiBody for CheckBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self(RawCheck::from_fields(fields));
}

impl CheckBody {
    /// Validates the body and converts it into a standalone check definition.
    ///
    /// # Errors
    /// 400: a value is invalid.
    pub(crate) fn validate(self) -> ApiResult<CheckDefinition> {
        let definition = self.0.validate()?;
        definition.validate_url()?;
        Ok(definition)
    }
}

impl From<DefinitionError> for ApiError {
    fn from(error: DefinitionError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl ApiBody for UpdateBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self =
        |fields| Self { status: fields.get("Status"), output: fields.get("Output") };
}

#[cfg(test)]
mod tests;
