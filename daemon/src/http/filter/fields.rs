//! The fields of the elements in responses, by their JSON names.

use FieldType::{Flag, Map, Number, Record, RecordList, Text, TextList};

/// The name and the kind of a field.
pub(crate) type Field = (&'static str, FieldType);

/// The type of a field's value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FieldType {
    Text,
    /// A number, or a duration, which is text in JSON and is compared in nanoseconds.
    Number,
    Flag,
    TextList,
    /// A map from arbitrary names to values of this kind.
    Map(&'static FieldType),
    Record(&'static [Field]),
    /// A list of records. A comparison of a field in it holds if it holds for any of them.
    RecordList(&'static [Field]),
}

/// A host.
pub(crate) const NODE_FIELDS: &[Field] = &[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("Meta", Map(&Text)),
    ("PeerName", Text),
    ("Partition", Text),
];

const ADDRESS_RECORD: FieldType = Record(&[("Address", Text), ("Port", Number)]);
const WEIGHTS_RECORD: FieldType = Record(&[("Passing", Number), ("Warning", Number)]);
const CONNECT_RECORD: FieldType = Record(&[("Native", Flag)]);
const PROXY_RECORD: FieldType =
    Record(&[("DestinationServiceName", Text), ("DestinationServiceID", Text), ("Mode", Text)]);

/// A service, in responses of the agent and of the catalog.
pub(crate) const SERVICE_FIELDS: &[Field] = &[
    ("Kind", Text),
    ("ID", Text),
    ("Service", Text),
    ("Tags", TextList),
    ("Address", Text),
    ("TaggedAddresses", Map(&ADDRESS_RECORD)),
    ("Meta", Map(&Text)),
    ("Port", Number),
    ("Weights", WEIGHTS_RECORD),
    ("EnableTagOverride", Flag),
    ("Proxy", PROXY_RECORD),
    ("Connect", CONNECT_RECORD),
    ("SocketPath", Text),
    ("PeerName", Text),
];

/// An instance of a service with its host, in one record.
pub(crate) const CATALOG_SERVICE_FIELDS: &[Field] = &[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("NodeMeta", Map(&Text)),
    ("ServiceKind", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", TextList),
    ("ServiceAddress", Text),
    ("ServiceTaggedAddresses", Map(&ADDRESS_RECORD)),
    ("ServiceWeights", WEIGHTS_RECORD),
    ("ServiceMeta", Map(&Text)),
    ("ServicePort", Number),
    ("ServiceEnableTagOverride", Flag),
    ("ServiceProxy", PROXY_RECORD),
    ("ServiceConnect", CONNECT_RECORD),
    ("ServiceSocketPath", Text),
    ("PeerName", Text),
];

/// A check.
pub(crate) const CHECK_FIELDS: &[Field] = &[
    ("Node", Text),
    ("CheckID", Text),
    ("Name", Text),
    ("Status", Text),
    ("Notes", Text),
    ("Output", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", TextList),
    ("Type", Text),
    ("Interval", Text),
    ("Timeout", Text),
    ("ExposedPort", Number),
    ("PeerName", Text),
    ("Definition", Record(CHECK_DEFINITION_FIELDS)),
];

const CHECK_DEFINITION_FIELDS: &[Field] = &[
    ("HTTP", Text),
    ("TLSSkipVerify", Flag),
    ("Header", Map(&TextList)),
    ("Method", Text),
    ("Body", Text),
    ("TCP", Text),
    ("Interval", Number),
    ("OutputMaxSize", Number),
    ("Timeout", Number),
    ("DeregisterCriticalServiceAfter", Number),
    ("ScriptArgs", TextList),
    ("DockerContainerID", Text),
    ("Shell", Text),
    ("GRPC", Text),
    ("GRPCUseTLS", Flag),
    ("AliasNode", Text),
    ("AliasService", Text),
    ("TTL", Number),
];

/// A client that logs in: its claims, under the names that the auth method gives them.
pub(crate) const LOGIN_CLAIM_FIELDS: &[Field] = &[("value", Map(&Text)), ("list", Map(&TextList))];

/// A member of the cluster, in responses of the agent.
pub(crate) const MEMBER_FIELDS: &[Field] =
    &[("Name", Text), ("Addr", Text), ("Port", Number), ("Tags", Map(&Text)), ("Status", Number)];

/// An instance with its host and the checks of both.
pub(crate) const SERVICE_HEALTH_FIELDS: &[Field] =
    &[("Node", Record(NODE_FIELDS)), ("Service", Record(SERVICE_FIELDS)), ("Checks", RecordList(CHECK_FIELDS))];
