//! Converts the addresses and the metadata in the catalog to records.

use super::records::{OwnerName, Record};
use hickory_proto::rr::rdata::{A, AAAA, SRV, TXT};
use hickory_proto::rr::{Name, RData, RecordType};
use konsul_state::Node;
use std::net::IpAddr;

/// Maximum length of each string in a TXT record.
const TXT_BYTES_MAX: usize = 255;

/// The address or the name at which a service or a host is reached.
pub(super) enum ServiceTarget {
    Address(IpAddr),
    /// A name from a registration, instead of an address.
    Name(Name),
}

pub(super) fn srv_record(ttl: u32, weight: u16, port: u16, target: Name) -> Option<Record> {
    Record::new(OwnerName::Question, ttl, RData::SRV(SRV::new(1, weight, port, target)))
}

pub(super) fn node_target(node: &Node<'_>, kind: RecordType) -> Option<ServiceTarget> {
    let tagged =
        |tag: &str| node.tagged_addresses.iter().flatten().find(|(name, _)| *name == tag).map(|(_, address)| *address);
    select_target(node.address, tagged, kind)
}

/// Returns an address of the requested family. A host with addresses of both families has the second one as a tagged address.
pub(super) fn select_target<'v>(
    address: &'v str,
    tagged: impl Fn(&str) -> Option<&'v str>,
    kind: RecordType,
) -> Option<ServiceTarget> {
    let of_family = match kind {
        RecordType::A => tagged("lan_ipv4").and_then(|text| text.parse().ok()).filter(IpAddr::is_ipv4),
        RecordType::AAAA => tagged("lan_ipv6").and_then(|text| text.parse().ok()).filter(IpAddr::is_ipv6),
        _ => None,
    };
    if let Some(address) = of_family {
        return Some(ServiceTarget::Address(address));
    }
    if let Ok(address) = address.parse::<IpAddr>() {
        return Some(ServiceTarget::Address(address.to_canonical()));
    }
    if address.is_empty() {
        return None;
    }
    let mut name = Name::from_ascii(address).ok().filter(|name| !name.is_root())?;
    name.set_fqdn(true);
    Some(ServiceTarget::Name(name))
}

pub(super) fn address_record(kind: RecordType, ttl: u32, address: IpAddr) -> Option<Record> {
    Record::new(OwnerName::Question, ttl, address_rdata(kind, address)?)
}

/// Returns the additional records for an entry whose target has this address.
pub(super) fn glue_records(ttl: u32, address: IpAddr) -> Vec<Record> {
    let record = address_rdata(RecordType::ANY, address).and_then(|data| Record::new(OwnerName::Target, ttl, data));
    Vec::from_iter(record)
}

/// Returns the data of a record for this address, or `None` if questions of this type do not ask for it. TXT does, as in Consul.
pub(super) fn address_rdata(kind: RecordType, address: IpAddr) -> Option<RData> {
    use RecordType as T;
    match (address, kind) {
        (IpAddr::V4(address), T::A | T::ANY | T::TXT) => Some(RData::A(A(address))),
        (IpAddr::V6(address), T::AAAA | T::ANY | T::TXT) => Some(RData::AAAA(AAAA(address))),
        _ => None,
    }
}

pub(super) fn has_metadata(node: &Node<'_>) -> bool {
    node.meta.as_ref().is_some_and(|meta| !meta.is_empty())
}

/// Returns the metadata of a host as TXT records in the format of RFC 1464.
pub(super) fn metadata_records(node: &Node<'_>, owner: &OwnerName, ttl: u32) -> Vec<Record> {
    let pairs = node.meta.iter().flatten();
    pairs.filter_map(|(key, value)| Record::new(owner.clone(), ttl, metadata_rdata(key, value)?)).collect()
}

fn metadata_rdata(key: &str, value: &str) -> Option<RData> {
    let is_plain = key.get(..8).is_some_and(|start| start.eq_ignore_ascii_case("rfc1035-"));
    let text = if is_plain { value.to_owned() } else { format_txt_attribute(key, value) };
    let parts: Vec<&[u8]> =
        if text.is_empty() { vec![text.as_bytes()] } else { text.as_bytes().chunks(TXT_BYTES_MAX).collect() };
    Some(RData::TXT(TXT::try_new(parts.into_iter()).ok()?))
}

/// Formats `key=value`. A backquote escapes special characters in the key.
pub(super) fn format_txt_attribute(key: &str, value: &str) -> String {
    let inner = key.trim_matches(' ');
    let before = key.len() - key.trim_start_matches(' ').len();
    let after = if inner.is_empty() { 0 } else { key.len() - key.trim_end_matches(' ').len() };
    let spaces = |count: usize| "` ".repeat(count);
    let inner = inner.replace('`', "``").replace('=', "`=");
    format!("{}{inner}{}={}", spaces(before), spaces(after), value.replace('`', "``"))
}
