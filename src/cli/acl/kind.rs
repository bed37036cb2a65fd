//! The five kinds of object: their paths in the API, and their layout as Consul prints it.

/// One kind of object.
pub(super) struct Kind {
    /// The name in messages.
    pub(super) noun: &'static str,
    /// The path of one object below `/v1/acl/`, without its ID.
    pub(super) path: &'static str,
    /// The path of the list.
    pub(super) list_path: &'static str,
    /// The field that identifies an object.
    pub(super) id: &'static str,
    /// The field whose value heads an object in a list, if there is a heading.
    pub(super) heading: Option<&'static str>,
    /// The column at which values start.
    pub(super) width: usize,
    /// The single-line fields, in the order in which they are printed.
    pub(super) lines: &'static [Line],
}

/// A field that is printed on one line.
pub(super) struct Line {
    /// The text before the value.
    pub(super) label: &'static str,
    /// The name of the field in JSON.
    pub(super) field: &'static str,
    pub(super) is_shown_if_empty: bool,
}

impl Line {
    /// Creates a line that is printed even if the field is empty.
    pub(super) const fn always(label: &'static str, field: &'static str) -> Self {
        Self { label, field, is_shown_if_empty: true }
    }

    /// Creates a line that is omitted if the field is empty.
    pub(super) const fn if_set(label: &'static str, field: &'static str) -> Self {
        Self { label, field, is_shown_if_empty: false }
    }
}

pub(super) const TOKEN: Kind = Kind {
    noun: "token",
    path: "token",
    list_path: "tokens",
    id: "AccessorID",
    heading: None,
    width: 18,
    lines: &[
        Line::always("AccessorID", "AccessorID"),
        Line::if_set("SecretID", "SecretID"),
        Line::if_set("Name", "Name"),
        Line::always("Description", "Description"),
        Line::always("Local", "Local"),
        Line::if_set("Auth Method", "AuthMethod"),
        Line::always("Create Time", "CreateTime"),
        Line::if_set("Expiration Time", "ExpirationTime"),
    ],
};

pub(super) const POLICY: Kind = Kind {
    noun: "policy",
    path: "policy",
    list_path: "policies",
    id: "ID",
    heading: Some("Name"),
    width: 14,
    lines: &[
        Line::always("ID", "ID"),
        Line::always("Name", "Name"),
        Line::always("Description", "Description"),
        Line::always("Datacenters", "Datacenters"),
    ],
};

pub(super) const ROLE: Kind = Kind {
    noun: "role",
    path: "role",
    list_path: "roles",
    lines: &[
        Line::always("ID", "ID"),
        Line::always("Name", "Name"),
        Line::always("Description", "Description"),
    ],
    ..POLICY
};

pub(super) const AUTH_METHOD: Kind = Kind {
    noun: "auth method",
    path: "auth-method",
    list_path: "auth-methods",
    id: "Name",
    heading: Some("Name"),
    width: 15,
    lines: &[
        Line::always("Name", "Name"),
        Line::always("Type", "Type"),
        Line::if_set("DisplayName", "DisplayName"),
        Line::always("Description", "Description"),
        Line::if_set("MaxTokenTTL", "MaxTokenTTL"),
        Line::if_set("TokenLocality", "TokenLocality"),
    ],
};

pub(super) const BINDING_RULE: Kind = Kind {
    noun: "binding rule",
    path: "binding-rule",
    list_path: "binding-rules",
    id: "ID",
    heading: Some("ID"),
    width: 14,
    lines: &[
        Line::always("ID", "ID"),
        Line::always("AuthMethod", "AuthMethod"),
        Line::always("Description", "Description"),
        Line::always("BindType", "BindType"),
        Line::always("BindName", "BindName"),
        Line::if_set("BindVars", "BindVars"),
        Line::always("Selector", "Selector"),
    ],
};
