//! The operations of a transaction on hosts, services and checks.

use crate::go_format::object::{FieldVisitor, Object};
use crate::http::protocol::query::quoted;
use crate::http::routes::catalog::body::{CheckBody, NodeBody, ServiceBody};
use konsul_state::{CatalogOp, CatalogRow, CatalogVerb, TxnOp};

/// An operation as received.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParsedCatalogOp {
    verb: String,
    row: RowBody,
}

#[derive(Debug, PartialEq, Eq)]
enum RowBody {
    Node(NodeBody),
    Service { node: String, service: Box<ServiceBody> },
    Check(Box<CheckBody>),
}

impl RowBody {
    fn kind_name(&self) -> &'static str {
        match self {
            RowBody::Node(_) => NodeBody::GO_NAME,
            RowBody::Service { .. } => ServiceBody::GO_NAME,
            RowBody::Check(_) => CheckBody::GO_NAME,
        }
    }
}

/// The JSON of an operation. The row is in a field with the name of its type.
#[derive(Debug, Default)]
pub(super) struct CatalogOpBody<R> {
    verb: String,
    /// The host of a service.
    node: String,
    row: R,
}

impl<'j, R: Object<'j>> Object<'j> for CatalogOpBody<R> {
    const GO_NAME: &'static str = "TxnOp";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'j>) {
        let verbs = ["get", "set", "cas", "delete", "delete-cas"];
        list.schema_only_enum_field("Verb", &mut self.verb, &verbs, "What the operation does.");
        list.field(R::GO_NAME, &mut self.row, "The object of the operation.");
        if R::GO_NAME == ServiceBody::GO_NAME {
            list.field("Node", &mut self.node, "The name of the service's host.");
        }
        list.require(&["Verb", R::GO_NAME]);
    }
}

impl From<CatalogOpBody<NodeBody>> for ParsedCatalogOp {
    fn from(CatalogOpBody { verb, row, .. }: CatalogOpBody<NodeBody>) -> ParsedCatalogOp {
        ParsedCatalogOp { verb, row: RowBody::Node(row) }
    }
}

impl From<CatalogOpBody<ServiceBody>> for ParsedCatalogOp {
    fn from(CatalogOpBody { verb, node, row }: CatalogOpBody<ServiceBody>) -> ParsedCatalogOp {
        ParsedCatalogOp { verb, row: RowBody::Service { node, service: Box::new(row) } }
    }
}

impl From<CatalogOpBody<CheckBody>> for ParsedCatalogOp {
    fn from(CatalogOpBody { verb, row, .. }: CatalogOpBody<CheckBody>) -> ParsedCatalogOp {
        ParsedCatalogOp { verb, row: RowBody::Check(Box::new(row)) }
    }
}

impl ParsedCatalogOp {
    pub(super) fn is_write(&self) -> bool {
        matches!(self.verb.as_str(), "set" | "cas" | "delete" | "delete-cas")
    }

    /// Returns the host that the operation writes, if it is one.
    pub(super) fn written_node(&mut self) -> Option<&mut NodeBody> {
        match (self.verb.as_str(), &mut self.row) {
            ("set" | "cas", RowBody::Node(node)) => Some(node),
            _ => None,
        }
    }

    /// Returns the check that the operation writes, if it is one.
    pub(super) fn written_check(&mut self) -> Option<&mut CheckBody> {
        match (self.verb.as_str(), &mut self.row) {
            ("set" | "cas", RowBody::Check(check)) => Some(check),
            _ => None,
        }
    }

    /// Returns the host that the operation reads, if the request has its id and no name.
    pub(super) fn node_read_by_id(&mut self) -> Option<&mut NodeBody> {
        match (self.verb.as_str(), &mut self.row) {
            ("get", RowBody::Node(node))
                if node.name.is_empty() && node.id_error().is_none() && !node.id.is_empty() =>
            {
                Some(node)
            }
            _ => None,
        }
    }

    fn modify_index(&self) -> u64 {
        match &self.row {
            RowBody::Node(node) => node.modify_index,
            RowBody::Service { service, .. } => service.modify_index,
            RowBody::Check(check) => check.modify_index,
        }
    }

    /// Converts to the operation of the state machine. Returns an error if the operation is invalid regardless of the data.
    pub(super) fn to_txn_op(&self) -> Result<TxnOp<'_>, String> {
        let index = self.modify_index();
        let verb = match self.verb.as_str() {
            "get" => CatalogVerb::Get,
            // As for keys, an index other than 0 is a condition.
            "set" if index == 0 => CatalogVerb::Set,
            "set" | "cas" => CatalogVerb::Cas(index),
            "delete" if index == 0 => CatalogVerb::Delete,
            "delete" | "delete-cas" => CatalogVerb::DeleteCas(index),
            other => return Err(format!("unknown {} verb {}", self.row.kind_name(), quoted(other.as_bytes()))),
        };
        if verb != CatalogVerb::Get
            && let Some(error) = self.validation_error()
        {
            return Err(error);
        }
        let row = match &self.row {
            RowBody::Node(node) => CatalogRow::Node(node.to_row()),
            RowBody::Service { node, service } => CatalogRow::Service { node, service: service.to_row() },
            RowBody::Check(check) => CatalogRow::Check(check.to_row()),
        };
        Ok(TxnOp::Catalog(CatalogOp { verb, row }))
    }

    fn validation_error(&self) -> Option<String> {
        match &self.row {
            RowBody::Node(node) if node.name.is_empty() => Some("Must provide node".to_owned()),
            RowBody::Node(node) => node.id_error(),
            RowBody::Service { service, .. } if service.name.is_empty() => {
                Some("Must provide service name with ID".to_owned())
            }
            RowBody::Service { service, .. } => {
                service.has_wildcard_address().then(|| "Invalid service address".to_owned())
            }
            RowBody::Check(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::go_format::object;

    fn op<R>(text: &str) -> ParsedCatalogOp
    where
        R: for<'j> Object<'j>,
        ParsedCatalogOp: From<CatalogOpBody<R>>,
    {
        object::parse_body::<CatalogOpBody<R>>(text.as_bytes()).unwrap().into()
    }

    #[test]
    fn service_and_check_operations_are_parsed_with_the_same_verbs() {
        let text = r#"{"Verb":"cas","Node":"n1","Service":{"Service":"web","ModifyIndex":7}}"#;
        let service = op::<ServiceBody>(text);
        let TxnOp::Catalog(CatalogOp { verb, row: CatalogRow::Service { node, service: row } }) =
            service.to_txn_op().unwrap()
        else {
            panic!("{service:?}")
        };
        assert_eq!((verb, node, row.id), (CatalogVerb::Cas(7), "n1", "web"));
        assert!(service.is_write() && !op::<CheckBody>(r#"{"Verb":"get"}"#).is_write());
    }

    #[test]
    fn a_modify_index_makes_set_and_delete_conditional() {
        for (verb, index, expected) in [
            ("set", 0, CatalogVerb::Set),
            ("set", 7, CatalogVerb::Cas(7)),
            ("delete", 0, CatalogVerb::Delete),
            ("delete", 7, CatalogVerb::DeleteCas(7)),
        ] {
            let node = op::<NodeBody>(&format!(r#"{{"Verb":"{verb}","Node":{{"Node":"n","ModifyIndex":{index}}}}}"#));
            assert!(matches!(node.to_txn_op(), Ok(TxnOp::Catalog(op)) if op.verb == expected), "{verb} {index}");
        }
    }

    #[test]
    fn invalid_operations_have_the_error_texts_of_consul() {
        let table = [
            (op::<NodeBody>(r#"{"Verb":"set"}"#), "Must provide node"),
            (op::<NodeBody>(r#"{"Verb":"lock","Node":{"Node":"n"}}"#), "unknown Node verb \"lock\""),
            (op::<ServiceBody>(r#"{"Verb":"delete","Service":{"ID":"s"}}"#), "Must provide service name with ID"),
        ];
        for (op, error) in table {
            assert_eq!(op.to_txn_op().unwrap_err(), error, "{op:?}");
        }
    }
}
