//! The fields of each kind of row, and the selectors that name them.

use herald_store::catalog::check_type_name;
use herald_types::{InlineString, TaggedAddresses};

use super::row::{
    CatalogRow, CheckRow, ClaimsRow, HealthRow, MemberRow, NodeRow, ServiceRow, Value, check_row,
};
use super::syntax::Selector;

/// Stands in for the tagged addresses of a service that has none.
static NO_TAGGED_ADDRESSES: TaggedAddresses = TaggedAddresses::new();

/// A row that a filter can be evaluated against.
pub trait Row {
    /// The kind of row, which determines its selectors.
    const KIND: RowKind;

    /// Returns the value of `field`, or `Value::Nothing` if the row has no such field.
    fn value(&self, field: Field) -> Value<'_>;

    /// Returns whether any check of the row satisfies the given test; `false` for a row without
    /// checks.
    fn any_check(&self, predicate: impl Fn(&CheckRow<'_>) -> bool) -> bool {
        let _ = predicate;
        false
    }
}

/// A field of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// A field of the node.
    Node(NodeField),
    /// A field of the service instance.
    Service(ServiceField),
    /// A field of the check, or of each check if the row has several.
    Check(CheckField),
    /// All checks of the row.
    Checks,
    /// A field of a gossip pool member.
    Member(MemberField),
    /// The claims of a login.
    Claims(ClaimsField),
}

/// The type of a field, which decides its operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldType {
    /// Supports `== != in contains matches`; `in` and `contains` search for a substring.
    String,
    /// Supports `==` and `!=`.
    Number,
    /// Supports `==` and `!=`.
    Bool,
    /// A list of strings. Supports `is empty`, and `in` and `contains`, which search for an
    /// element.
    StringList,
    /// A map of strings. Supports `is empty`, and `in` and `contains`, which search for a key. A
    /// selector that ends in a key selects that key's string.
    StringMap,
    /// A map of lists of strings. Like `StringMap`, with a `StringList` below each key.
    ListMap,
    /// A map of addresses with ports. Like `StringMap`, with `Address` and `Port` below each key.
    AddressMap,
    /// One entry of an `AddressMap`. It has no operators; only its subfields can be compared.
    AddressEntry,
    /// A list of structures, such as `Checks`. Supports only `is empty`. A condition on a subfield,
    /// such as `Checks.Status`, is true if it is true for any element.
    List,
}

/// The kind of row that a filter applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    /// `catalog/nodes`.
    Node,
    /// A row of `agent/services`, or a service in the list of one node's services.
    Service,
    /// Checks.
    Check,
    /// `catalog/service`: an instance with its node.
    Catalog,
    /// `health/service`: an instance with its node and checks.
    Health,
    /// `agent/members`.
    Member,
    /// The claims of a login, for the selector of a binding rule.
    Claims,
}

/// Declares the fields of a row, each with its enum variant, selector, `FieldType` and value.
/// Fields are identified by enum variants rather than function pointers, so that reading one is a
/// single `match` that the compiler can inline.
///
/// The heading `Node: NodeField of row: NodeRow` gives the `RowKind`, the enum to define, the name
/// by which the values refer to the row, and the row's type. The line `Port "Port": Number = value`
/// gives the variant, the name in selectors, the `FieldType` and the value.
macro_rules! fields {
    ($kind:ident: $fields:ident of $row:ident: $type:ident {
        $($field:ident $name:literal: $holds:ident = $value:expr,)*
    }) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $fields { $($field),* }

        impl<'a> $type<'a> {
            /// The name, the identifier and the type of each field of this row.
            const COLUMNS: &'static [(&'static str, Field, FieldType)] =
                &[$(($name, Field::$kind($fields::$field), FieldType::$holds)),*];

            /// Returns the value of `field`. Unlike the result of `Row::value`, it borrows from the
            /// catalog rather than from `self`, so it can outlive a temporary row.
            fn value_of(&self, field: Field) -> Value<'a> {
                let $row = self;
                match field {
                    $(Field::$kind($fields::$field) => $value,)*
                    _ => Value::Nothing,
                }
            }
        }

        impl Row for $type<'_> {
            const KIND: RowKind = RowKind::$kind;

            fn value(&self, field: Field) -> Value<'_> {
                self.value_of(field)
            }
        }
    };
}

fields!(Node: NodeField of row: NodeRow {
    Id "ID": String = match row.node.id {
        Some(id) => Value::Formatted(InlineString::new(format_args!("{id}"))),
        None => Value::String(""),
    },
    Name "Node": String = Value::String(row.node.name.as_str()),
    Address "Address": String = Value::from(&row.node.address),
    Datacenter "Datacenter": String = Value::String(row.datacenter.as_str()),
    TaggedAddresses "TaggedAddresses": StringMap = Value::Addresses(&row.node.tagged_addresses),
    Meta "Meta": StringMap = Value::Meta(&row.node.meta),
});

fields!(Service: ServiceField of row: ServiceRow {
    Id "ID": String = Value::String(row.0.id.as_str()),
    Name "Service": String = Value::String(row.0.name.as_str()),
    Tags "Tags": StringList = Value::StringList(&row.0.tags),
    Address "Address": String = Value::from(&row.0.address),
    TaggedAddresses "TaggedAddresses": AddressMap =
        Value::TaggedAddresses(row.0.tagged_addresses.as_deref().unwrap_or(&NO_TAGGED_ADDRESSES)),
    Meta "Meta": StringMap = Value::Meta(&row.0.meta),
    Port "Port": Number = Value::Number(row.0.port.into()),
    WeightPassing "Weights.Passing": Number = Value::Number(row.0.weights.passing.into()),
    WeightWarning "Weights.Warning": Number = Value::Number(row.0.weights.warning.into()),
    EnableTagOverride "EnableTagOverride": Bool = Value::Bool(row.0.enable_tag_override),
    // Service mesh fields: clients filter on them, but they are always empty in herald.
    Kind "Kind": String = Value::String(""),
    DestinationName "Proxy.DestinationServiceName": String = Value::String(""),
    DestinationId "Proxy.DestinationServiceID": String = Value::String(""),
    LocalAddress "Proxy.LocalServiceAddress": String = Value::String(""),
    LocalPort "Proxy.LocalServicePort": Number = Value::Number(0),
    Upstreams "Proxy.Upstreams": List = Value::List { is_empty: true },
    GatewayMode "Proxy.MeshGateway.Mode": String = Value::String(""),
    ExposeChecks "Proxy.Expose.Checks": Bool = Value::Bool(false),
    ExposePaths "Proxy.Expose.Paths": List = Value::List { is_empty: true },
    Native "Connect.Native": Bool = Value::Bool(false),
});

fields!(Check: CheckField of row: CheckRow {
    Node "Node": String = Value::String(row.node),
    Id "CheckID": String = Value::String(row.check.id.as_str()),
    Name "Name": String = Value::String(&row.check.name),
    Status "Status": String = Value::String(row.check.status.as_str()),
    Notes "Notes": String = Value::String(&row.check.notes),
    Output "Output": String = Value::String(&row.check.output),
    ServiceId "ServiceID": String =
        Value::String(row.check.service_id.as_ref().map_or("", |id| id.as_str())),
    ServiceName "ServiceName": String = Value::String(row.service_name),
    ServiceTags "ServiceTags": StringList = Value::StringList(row.service_tags),
    Type "Type": String = Value::String(check_type_name(row.check)),
});

fields!(Member: MemberField of row: MemberRow {
    Name "Name": String = Value::String(&row.0.name),
    Port "Port": Number = Value::Number(row.0.port.into()),
    Tags "Tags": StringMap = Value::StringMap(&row.0.tags),
    Status "Status": Number = Value::Number(row.0.status as i64),
    ProtocolMin "ProtocolMin": Number = Value::Number(row.0.versions[0].into()),
    ProtocolMax "ProtocolMax": Number = Value::Number(row.0.versions[1].into()),
    ProtocolCur "ProtocolCur": Number = Value::Number(row.0.versions[2].into()),
    DelegateMin "DelegateMin": Number = Value::Number(row.0.versions[3].into()),
    DelegateMax "DelegateMax": Number = Value::Number(row.0.versions[4].into()),
    DelegateCur "DelegateCur": Number = Value::Number(row.0.versions[5].into()),
});

impl Row for CatalogRow<'_> {
    const KIND: RowKind = RowKind::Catalog;

    fn value(&self, field: Field) -> Value<'_> {
        match field {
            Field::Node(_) => self.node.value(field),
            _ => self.service.value(field),
        }
    }
}

fields!(Claims: ClaimsField of row: ClaimsRow {
    Values "value": StringMap = Value::StringMap(row.values),
    Lists "list": ListMap = Value::ListMap(row.lists),
});

impl Row for HealthRow<'_> {
    const KIND: RowKind = RowKind::Health;

    fn value(&self, field: Field) -> Value<'_> {
        match field {
            Field::Node(_) => {
                NodeRow { node: &self.node.node, datacenter: self.datacenter }.value_of(field)
            }
            Field::Checks => {
                // The node's checks count for each of its instances.
                let mut node_checks = self.node.node_checks();
                let is_empty = self.instance.checks.is_empty() && node_checks.next().is_none();
                Value::List { is_empty }
            }
            _ => ServiceRow(&self.instance.service).value_of(field),
        }
    }

    fn any_check(&self, predicate: impl Fn(&CheckRow<'_>) -> bool) -> bool {
        let row = |check, owner| check_row(self.node, check, owner);
        let mut node_checks = self.node.node_checks();
        let mut service_checks = self.instance.checks.iter();
        node_checks.any(|entry| predicate(&row(&entry.check, None)))
            || service_checks.any(|entry| predicate(&row(&entry.check, Some(self.instance))))
    }
}

impl RowKind {
    /// Returns the full selector of `field` in this kind of row, or `None` if the row has no such
    /// field. `name` is the field's own name: `Port` becomes `Service.Port` in a health row.
    fn selector(self, field: Field, name: &str) -> Option<String> {
        Some(match (self, field) {
            // Catalog rows are flat, so Consul prefixes their field names instead of nesting them.
            (Self::Catalog, Field::Node(NodeField::Meta)) => "NodeMeta".to_owned(),
            (Self::Catalog, Field::Service(ServiceField::Name)) => "ServiceName".to_owned(),
            (Self::Catalog, Field::Service(_)) => format!("Service{name}"),
            (Self::Health, Field::Node(_)) => format!("Node.{name}"),
            (Self::Health, Field::Service(_)) => format!("Service.{name}"),
            (Self::Health, Field::Check(_)) => format!("Checks.{name}"),
            (Self::Node | Self::Catalog, Field::Node(_))
            | (Self::Service, Field::Service(_))
            | (Self::Check, Field::Check(_))
            | (Self::Member, Field::Member(_))
            | (Self::Claims, Field::Claims(_))
            | (Self::Health, Field::Checks) => name.to_owned(),
            _ => return None,
        })
    }
}

/// The field, or part of a field, that a selector names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SelectorTarget {
    pub(super) field: Field,
    pub(super) part: FieldPart,
    /// The type of `part`.
    pub(super) part_type: FieldType,
    /// Whether `field` belongs to each of the row's checks rather than to the row itself. A
    /// condition on it is then evaluated once per check.
    pub(super) is_per_check: bool,
}

/// The selected part of a field: all of it, or one map entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FieldPart {
    Whole,
    /// The value with this key.
    Key(Box<str>),
    /// The address of the tagged address with this key.
    KeyAddress(Box<str>),
    /// The port of the tagged address with this key.
    KeyPort(Box<str>),
}

impl SelectorTarget {
    /// Looks up `selector` in the given kind of row. Returns `None` if it names no field there.
    pub(super) fn find(row_kind: RowKind, selector: &Selector) -> Option<Self> {
        let checks_column = [("Checks", Field::Checks, FieldType::List)];
        let columns_by_row = [
            NodeRow::COLUMNS,
            ServiceRow::COLUMNS,
            CheckRow::COLUMNS,
            MemberRow::COLUMNS,
            ClaimsRow::COLUMNS,
        ];
        let mut columns = columns_by_row.into_iter().flatten().chain(&checks_column);

        let parts: Vec<&str> = selector.0.iter().map(String::as_str).collect();
        // Try the fields of all rows. `RowKind::selector` rules out those that this kind lacks.
        columns.find_map(|&(name, field, field_type)| {
            let field_selector = row_kind.selector(field, name)?;
            let field_parts: Vec<&str> = field_selector.split('.').collect();
            let rest = parts.strip_prefix(field_parts.as_slice())?;
            Self::within_field(row_kind, field, field_type, rest)
        })
    }

    /// Resolves `rest`, which follows the name of `field` in a selector. It must be empty, a map
    /// key, or a map key followed by `Address` or `Port`.
    fn within_field(
        row_kind: RowKind,
        field: Field,
        field_type: FieldType,
        rest: &[&str],
    ) -> Option<Self> {
        let (part, part_type) = match (field_type, rest) {
            (_, []) => (FieldPart::Whole, field_type),
            (FieldType::StringMap, &[key]) => (FieldPart::Key(key.into()), FieldType::String),
            (FieldType::ListMap, &[key]) => (FieldPart::Key(key.into()), FieldType::StringList),
            (FieldType::AddressMap, &[key]) => {
                (FieldPart::Key(key.into()), FieldType::AddressEntry)
            }
            (FieldType::AddressMap, &[key, "Address"]) => {
                (FieldPart::KeyAddress(key.into()), FieldType::String)
            }
            (FieldType::AddressMap, &[key, "Port"]) => {
                (FieldPart::KeyPort(key.into()), FieldType::Number)
            }
            _ => return None,
        };
        // Only a health row has several checks.
        let is_per_check = row_kind == RowKind::Health && matches!(field, Field::Check(_));
        Some(Self { field, part, part_type, is_per_check })
    }
}
