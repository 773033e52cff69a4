//! Translates the addresses of Consul's web UI, which users have in bookmarks, wikis and alerts.

use crate::cluster::datacenter::check_name;

/// The first segments that name a view of the own datacenter.
const VIEW_NAMES: [&str; 12] = [
    "access", "acls", "backups", "changes", "hosts", "keys", "kv", "nodes", "services", "sessions", "settings",
    "tokens",
];

/// Returns the address of the view that corresponds to this path of a request, which is not decoded. The address is relative, because a
/// proxy may add a path.
pub(super) fn view_address(path: &str, query: &str, own_datacenter: &str) -> Option<String> {
    let segments: Vec<&str> = path.strip_prefix("/ui/")?.split('/').collect();
    let (first, rest) = segments.split_first()?;
    // `/ui/nodes/services` may mean the services of a datacenter `nodes`, but that name is far less likely than the view.
    let (datacenter, below) = if first.eq_ignore_ascii_case(own_datacenter) {
        (own_datacenter, rest)
    } else if VIEW_NAMES.contains(first) {
        (own_datacenter, segments.as_slice())
    } else {
        (*first, rest)
    };
    // A file is not mistaken for a datacenter, because the dot in its name fails this check.
    if datacenter != own_datacenter && check_name(datacenter).is_err() {
        return None;
    }
    let mut parameters = Vec::new();
    let view = match below {
        ["services", service, "instances", host, id, ..] => {
            parameters = vec![format!("host={}", as_query_value(host)), format!("id={}", as_query_value(id))];
            format!("instance/{service}")
        }
        ["services", service, ..] => format!("services/{service}"),
        [] | [""] | ["services"] => {
            parameters = list_parameters(query, "Service");
            "services/".to_owned()
        }
        ["nodes" | "hosts", host, ..] => format!("hosts/{host}"),
        ["nodes" | "hosts"] => {
            parameters = list_parameters(query, "Host");
            "hosts/".to_owned()
        }
        ["kv", prefix @ .., "create"] => format!("keys/{}", [prefix, &[""]].concat().join("/")),
        ["kv", key @ .., "edit"] | ["kv", key @ ..] => format!("keys/{}", key.join("/")),
        ["acls", ..] => "tokens/".to_owned(),
        ["overview" | "intentions" | "peers", ..] => String::new(),
        [view, name @ ..] if VIEW_NAMES.contains(view) => format!("{view}/{}", name.join("/")),
        _ => return None,
    };
    if datacenter != own_datacenter {
        parameters.push(format!("dc={datacenter}"));
    }
    let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };
    Some(format!("./{}#/{view}{query}", "../".repeat(rest.len())))
}

/// Translates the search, the filter by status and the order of one of Consul's lists. `name_column`: the title of the column with names.
fn list_parameters(query: &str, name_column: &str) -> Vec<String> {
    let translate = |parameter: &str| match parameter.replace("%3A", ":").split_once('=')? {
        ("filter", text) => Some(format!("find={text}")),
        ("status", statuses) => Some(format!("status={statuses}")),
        ("sort", "Name:asc") => Some(format!("sort={name_column}")),
        ("sort", "Name:desc") => Some(format!("sort=-{name_column}")),
        ("sort", "Status:asc") => Some("sort=State".to_owned()),
        ("sort", "Status:desc") => Some("sort=-State".to_owned()),
        _ => None,
    };
    query.split('&').filter_map(translate).collect()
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
            ("DC1/services", "./../#/services/"),
            ("services", "./#/services/"),
            ("hosts/n1", "./../#/hosts/n1"),
            ("settings", "./#/settings/"),
            (
                "dc1/services?filter=pay&status=critical&sort=Name:desc",
                "./../#/services/?find=pay&status=critical&sort=-Service",
            ),
            ("dc2/nodes?sort=Name%3Aasc", "./../#/hosts/?sort=Host&dc=dc2"),
        ] {
            let (path, query) = path.split_once('?').unwrap_or((path, ""));
            assert_eq!(view_address(&format!("/ui/{path}"), query, "dc1").as_deref(), Some(expected), "{path}");
        }
        for file in ["/ui/app.js", "/ui/0123456789abcdef/app.js"] {
            assert_eq!(view_address(file, "", "dc1"), None, "{file}");
        }
    }
}
