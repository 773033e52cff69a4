//! Builds DescribeInstances requests of EC2's query API (a form), and parses the responses (XML). Does no I/O.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::net::IpAddr;

/// One page of a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) addresses: Vec<IpAddr>,
    /// Messages about instances without an address.
    pub(super) warnings: Vec<String>,
    /// Token for the next page, if there is one.
    pub(super) next_token: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(in crate::cluster::discovery) enum DescribeError {
    #[error("EC2 refused with {status} {code}: {message}")]
    Refused { status: u16, code: String, message: String },
    #[error("EC2 answered with {status} and an unreadable body")]
    HttpStatus { status: u16 },
    #[error("EC2's response is not valid XML")]
    InvalidXml(#[source] Box<quick_xml::DeError>),
    #[error("EC2's response is not text")]
    NotUtf8(#[source] std::str::Utf8Error),
}

/// Characters to escape in a form: all but letters, digits and the four that EC2 leaves unescaped.
const FORM_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

#[derive(Deserialize)]
struct DescribeResponse {
    #[serde(rename = "reservationSet", default)]
    reservations: Items<Reservation>,
    #[serde(rename = "nextToken")]
    next: Option<String>,
}

#[derive(Deserialize)]
struct Reservation {
    #[serde(rename = "instancesSet", default)]
    instances: Items<Instance>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Instance {
    instance_id: String,
    private_ip_address: Option<String>,
    ipv6_address: Option<String>,
}

#[derive(Deserialize)]
struct Items<T> {
    #[serde(rename = "item", default = "Vec::new")]
    items: Vec<T>,
}

impl<T> Default for Items<T> {
    fn default() -> Items<T> {
        Items { items: Vec::new() }
    }
}

#[derive(Deserialize)]
struct Ec2ErrorResponse {
    #[serde(rename = "Errors")]
    errors: Ec2ErrorList,
}

#[derive(Deserialize)]
struct Ec2ErrorList {
    #[serde(rename = "Error")]
    errors: Vec<Ec2ErrorDetail>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ec2ErrorDetail {
    code: String,
    message: String,
}

/// Returns the address of EC2's API in this region.
pub(super) fn endpoint(region: &str) -> String {
    let suffix = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
    format!("https://ec2.{region}.{suffix}")
}

/// Returns the request for running instances with this tag. `next` is the token of a further page.
pub(super) fn request_form(tag_key: &str, tag_value: Option<&str>, next: Option<&str>) -> String {
    let (filter_name, filter_value) = match tag_value {
        Some(value) => (format!("tag:{tag_key}"), value),
        None => ("tag-key".to_owned(), tag_key),
    };
    let mut fields = vec![
        ("Action", "DescribeInstances".to_owned()),
        ("Version", "2016-11-15".to_owned()),
        ("Filter.1.Name", filter_name),
        ("Filter.1.Value.1", filter_value.to_owned()),
        ("Filter.2.Name", "instance-state-name".to_owned()),
        ("Filter.2.Value.1", "running".to_owned()),
        ("MaxResults", "1000".to_owned()),
    ];
    if let Some(next) = next {
        fields.push(("NextToken", next.to_owned()));
    }
    let pairs = fields.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, FORM_ESCAPES)));
    pairs.collect::<Vec<_>>().join("&")
}

/// Parses one page.
pub(super) fn parse_page(body: &[u8]) -> Result<Page, DescribeError> {
    let text = std::str::from_utf8(body).map_err(DescribeError::NotUtf8)?;
    let response: DescribeResponse =
        quick_xml::de::from_str(text).map_err(|source| DescribeError::InvalidXml(Box::new(source)))?;
    let mut page =
        Page { addresses: Vec::new(), warnings: Vec::new(), next_token: response.next.filter(|next| !next.is_empty()) };
    for instance in response.reservations.items.into_iter().flat_map(|reservation| reservation.instances.items) {
        let mut addresses = [&instance.private_ip_address, &instance.ipv6_address].into_iter().flatten();
        match addresses.find_map(|address| address.parse().ok()) {
            Some(address) => page.addresses.push(address),
            None => page.warnings.push(format!("the instance {} has no private address", instance.instance_id)),
        }
    }
    Ok(page)
}

/// Parses the error of a refused request.
pub(super) fn parse_error(status: u16, body: &[u8]) -> DescribeError {
    if let Ok(text) = std::str::from_utf8(body)
        && let Ok(response) = quick_xml::de::from_str::<Ec2ErrorResponse>(text)
        && let Some(Ec2ErrorDetail { code, message }) = response.errors.errors.into_iter().next()
    {
        return DescribeError::Refused { status, code, message };
    }
    DescribeError::HttpStatus { status }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shortened example from EC2's documentation of DescribeInstances.
    const SAMPLE_RESPONSE: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
    <requestId>8f7724cf-496f-496e-8fe3-example</requestId>
    <reservationSet>
        <item>
            <reservationId>r-1234567890abcdef0</reservationId>
            <groupSet/>
            <instancesSet>
                <item>
                    <instanceId>i-1</instanceId>
                    <instanceState><code>16</code><name>running</name></instanceState>
                    <privateIpAddress>192.168.1.88</privateIpAddress>
                    <ipAddress>54.194.252.215</ipAddress>
                    <tagSet><item><key>konsul</key><value>prod</value></item></tagSet>
                    <networkInterfaceSet>
                        <item><privateIpAddress>192.168.1.99</privateIpAddress></item>
                    </networkInterfaceSet>
                </item>
                <item><instanceId>i-2</instanceId><ipv6Address>fd00::2</ipv6Address></item>
            </instancesSet>
        </item>
        <item>
            <instancesSet><item><instanceId>i-3</instanceId></item></instancesSet>
        </item>
    </reservationSet>
    <nextToken>more</nextToken>
</DescribeInstancesResponse>"#;

    #[test]
    fn the_private_address_of_each_instance_is_parsed_from_the_response() {
        let expected = Page {
            addresses: vec!["192.168.1.88".parse().unwrap(), "fd00::2".parse().unwrap()],
            warnings: vec!["the instance i-3 has no private address".into()],
            next_token: Some("more".into()),
        };
        assert_eq!(parse_page(SAMPLE_RESPONSE.as_bytes()).unwrap(), expected);
    }

    #[test]
    fn an_empty_list_is_valid_and_garbage_is_an_error() {
        let none = r#"<DescribeInstancesResponse><reservationSet/></DescribeInstancesResponse>"#;
        assert_eq!(parse_page(none.as_bytes()).unwrap().addresses, [] as [IpAddr; 0]);
        for bad in [&b"\xff\xfe"[..], b"", b"<a", b"<html><p>busy</html>"] {
            assert!(parse_page(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn the_error_for_a_refused_request_contains_the_ec2_message() {
        let body = br#"<Response><Errors><Error><Code>UnauthorizedOperation</Code><Message>You are not authorized.</Message></Error></Errors><RequestID>x</RequestID></Response>"#;
        assert_eq!(
            parse_error(403, body).to_string(),
            "EC2 refused with 403 UnauthorizedOperation: You are not authorized."
        );
        assert_eq!(parse_error(502, b"bad gateway").to_string(), "EC2 answered with 502 and an unreadable body");
    }

    #[test]
    fn requests_are_form_encoded() {
        let with_value = request_form("konsul/role", Some("a b"), None);
        assert!(with_value.contains("Filter.1.Name=tag%3Akonsul%2Frole&Filter.1.Value.1=a%20b&"), "{with_value}");
        let any_value = request_form("konsul", None, Some("p2="));
        assert!(any_value.contains("Filter.1.Name=tag-key&Filter.1.Value.1=konsul&"), "{any_value}");
        assert!(any_value.ends_with("&NextToken=p2%3D"), "{any_value}");
    }

    #[test]
    fn endpoints_of_china_regions_use_their_own_domain() {
        assert_eq!(endpoint("eu-west-1"), "https://ec2.eu-west-1.amazonaws.com");
        assert_eq!(endpoint("cn-north-1"), "https://ec2.cn-north-1.amazonaws.com.cn");
    }
}
