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

/// The label of a field, its name in JSON, and whether it is printed even if it is empty.
pub(super) type Line = (&'static str, &'static str, bool);

pub(super) const TOKEN: Kind = Kind {
    noun: "token",
    path: "token",
    list_path: "tokens",
    id: "AccessorID",
    heading: None,
    width: 18,
    lines: &[
        ("AccessorID", "AccessorID", true),
        ("SecretID", "SecretID", false),
        ("Name", "Name", false),
        ("Description", "Description", true),
        ("Local", "Local", true),
        ("Auth Method", "AuthMethod", false),
        ("Create Time", "CreateTime", true),
        ("Expiration Time", "ExpirationTime", false),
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
        ("ID", "ID", true),
        ("Name", "Name", true),
        ("Description", "Description", true),
        ("Datacenters", "Datacenters", true),
    ],
};

pub(super) const ROLE: Kind = Kind {
    noun: "role",
    path: "role",
    list_path: "roles",
    lines: &[("ID", "ID", true), ("Name", "Name", true), ("Description", "Description", true)],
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
        ("Name", "Name", true),
        ("Type", "Type", true),
        ("DisplayName", "DisplayName", false),
        ("Description", "Description", true),
        ("MaxTokenTTL", "MaxTokenTTL", false),
        ("TokenLocality", "TokenLocality", false),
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
        ("ID", "ID", true),
        ("AuthMethod", "AuthMethod", true),
        ("Description", "Description", true),
        ("BindType", "BindType", true),
        ("BindName", "BindName", true),
        ("BindVars", "BindVars", false),
        ("Selector", "Selector", true),
    ],
};
