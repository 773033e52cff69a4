//! Translates the addresses of Consul's web UI, which users have in bookmarks, wikis and alerts.

use crate::cluster::datacenter::check_name;

/// Returns the address of the view that corresponds to this path of a request, which is not decoded. The address is relative, because a
/// proxy may add a path.
pub(super) fn view_address(path: &str, own_datacenter: &str) -> Option<String> {
    let segments: Vec<&str> = path.strip_prefix("/ui/")?.split('/').collect();
    let (datacenter, below) = segments.split_first()?;
    // A file is not mistaken for a datacenter, because the dot in its name fails this check.
    if *datacenter != own_datacenter && check_name(datacenter).is_err() {
        return None;
    }
    let mut parameters = Vec::new();
    let view = match below {
        ["services", service, "instances", host, id, ..] => {
            parameters = vec![format!("host={}", as_query_value(host)), format!("id={}", as_query_value(id))];
            format!("instance/{service}")
        }
        ["services", service, ..] => format!("services/{service}"),
        [] | [""] | ["services"] => "services/".to_owned(),
        ["nodes", host, ..] => format!("hosts/{host}"),
        ["nodes"] => "hosts/".to_owned(),
        ["kv", prefix @ .., "create"] => format!("keys/{}", [prefix, &[""]].concat().join("/")),
        ["kv", key @ .., "edit"] | ["kv", key @ ..] => format!("keys/{}", key.join("/")),
        ["acls", ..] => "tokens/".to_owned(),
        ["overview" | "intentions" | "peers", ..] => String::new(),
        _ => return None,
    };
    if *datacenter != own_datacenter {
        parameters.push(format!("dc={datacenter}"));
    }
    let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };
    Some(format!("./{}#/{view}{query}", "../".repeat(below.len())))
}

/// Escapes the characters that have a meaning in a query, but not in a path.
fn as_query_value(segment: &str) -> String {
    segment.replace('&', "%26").replace('+', "%2B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_of_consuls_ui_leads_to_the_same_object() {
        for (path, expected) in [
            ("dc1", "./#/services/"),
            ("dc1/", "./../#/services/"),
            ("dc1/services", "./../#/services/"),
            ("dc2/services/web/instances", "./../../../#/services/web?dc=dc2"),
            ("dc2/services/web/instances/n1/a+b", "./../../../../../#/instance/web?host=n1&id=a%2Bb&dc=dc2"),
            ("dc1/nodes", "./../#/hosts/"),
            ("dc1/nodes/n1/health-checks", "./../../../#/hosts/n1"),
            ("dc1/kv", "./../#/keys/"),
            ("dc1/kv/app/", "./../../../#/keys/app/"),
            ("dc1/kv/app/create", "./../../../#/keys/app/"),
            ("dc1/kv/app/a%3Fb/edit", "./../../../../#/keys/app/a%3Fb"),
            ("dc1/acls/policies", "./../../#/tokens/"),
            ("dc1/overview/server-status", "./../../#/"),
        ] {
            assert_eq!(view_address(&format!("/ui/{path}"), "dc1").as_deref(), Some(expected), "{path}");
        }
        for file in ["/ui/app.js", "/ui/0123456789abcdef/app.js"] {
            assert_eq!(view_address(file, "dc1"), None, "{file}");
        }
    }
}
