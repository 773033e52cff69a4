//! Judges the configuration of an agent as a whole: a setting that has no effect beside the others is no loss. Also names where Konsul
//! behaves differently without any setting.

use super::{
    configuration::{Document, text},
    settings,
};
use crate::cmd::transfer::{Datacenters, Forecast, Verdict};

/// A difference that only the operator can judge, because Consul does not show whether a client depends on it.
pub(crate) struct Difference {
    pub(crate) what: &'static str,
    pub(crate) effect: &'static str,
}

/// Returns the verdicts on all settings.
pub(crate) fn forecast(documents: &[Document], datacenters: &Datacenters) -> Vec<Forecast> {
    let mut all = Vec::new();
    for document in documents {
        let suffix = format!(" in {}", document.origin);
        for mut item in settings::forecast(document) {
            if let Some(verdict) = item.what.strip_suffix(&suffix).and_then(|it| in_force(it, documents, datacenters)) {
                item.verdict = verdict;
            }
            all.push(item);
        }
    }
    all
}

/// Returns the verdict on a setting whose effect depends on the values that are in force.
fn in_force(name: &str, documents: &[Document], datacenters: &Datacenters) -> Option<Verdict<String>> {
    let value = |name: &str| text(documents, name).map(|(value, _)| value);
    let is_closed = |port: &str| value(port).is_some_and(|port| port.starts_with('-'));
    let idle = |why: &str| Some(Verdict::NotNeeded(why.to_owned()));
    let lost = |effect: &str| Some(Verdict::StaysBehind(effect.to_owned()));
    match name {
        "addresses.grpc" if value("ports.grpc").is_none() || is_closed("ports.grpc") => idle("its port is closed"),
        // Servers open this one by default.
        "addresses.grpc_tls" if is_closed("ports.grpc_tls") => idle("its port is closed"),
        "advertise_addr_wan" | "advertise_addr_wan_ipv4" | "advertise_addr_wan_ipv6" | "translate_wan_addrs"
            if datacenters.others.is_empty() =>
        {
            idle("there is no other datacenter")
        }
        "tls_min_version" | "tls.defaults.tls_min_version" | "tls.https.tls_min_version"
            if matches!(value(name), Some("tls12" | "TLSv1_2")) =>
        {
            idle("Konsul also accepts TLS 1.2 and newer")
        }
        "acl.default_policy" | "acl_default_policy"
            if !value("acl.enabled").map_or_else(|| value("acl_datacenter").is_some(), |on| on != "false") =>
        {
            idle("access control is off")
        }
        "discovery_max_stale" if !matches!(value(name), None | Some("0" | "0s")) => {
            lost("reads of the catalog and of health need a leader, unless the client adds ?stale")
        }
        "reconnect_timeout" if value(name).is_some() => lost("a failed host stays until `konsulctl cluster remove`"),
        "discard_check_output" if value(name) == Some("true") => lost("the output of checks is stored and shown"),
        _ => None,
    }
}

pub(crate) fn differences(has_access_control: bool) -> Vec<Difference> {
    let of_permissions = if has_access_control {
        Difference {
            what: "services in files",
            effect: "they need no token, so root on a host can register any service; the role konsul-agents limits that",
        }
    } else {
        Difference {
            what: "administration",
            effect: "it stays open to all clients of servers, but agents refuse commands such as `consul snapshot save`",
        }
    };
    vec![
        Difference {
            what: "`consul snapshot save`",
            effect: "its archive holds only keys; `konsulctl snapshot save` makes a complete backup",
        },
        of_permissions,
        Difference {
            what: "a reverse proxy to 127.0.0.1",
            effect: "it gets status 403 if it forwards a domain in the Host header; add that to http.allowed_hosts",
        },
        Difference {
            what: "Consul's configuration files",
            effect: "they have no effect after the switch; deploy services to /etc/konsul/services.d",
        },
        Difference {
            what: "a host that is shut down",
            effect: "it stays in the catalog as failed, until `konsulctl cluster remove`",
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cmd::transfer::Item, hcl};

    fn losses(files: &[&str], others: &[&str]) -> usize {
        let documents: Vec<_> =
            files.iter().map(|it| Document { origin: "a".to_owned(), settings: hcl::parse(it) }).collect();
        let datacenters =
            Datacenters { own: "dc1".to_owned(), others: others.iter().map(|it| (*it).to_owned()).collect() };
        forecast(&documents, &datacenters).into_iter().filter_map(Item::loss).count()
    }

    #[test]
    fn a_setting_is_a_loss_only_if_it_has_an_effect() {
        for (harmless, addition) in [
            (r#"addresses { grpc = "::1" } ports { grpc = -1 }"#, "ports { grpc = 8502 }"),
            (r#"acl { default_policy = "allow" }"#, "acl { enabled = true }"),
            (r#"acl_default_policy = "allow""#, r#"acl_datacenter = "dc1""#),
            (r#"tls_min_version = "tls12""#, r#"tls_min_version = "tls13""#),
            (r#"discovery_max_stale = "0s""#, r#"discovery_max_stale = "5s""#),
            ("", r#"reconnect_timeout = "8h""#),
            ("discard_check_output = false", "discard_check_output = true"),
        ] {
            assert_eq!(losses(&[harmless], &[]), 0, "{harmless}");
            assert_ne!(losses(&[harmless, addition], &[]), 0, "{addition}");
        }
        let wan = [r#"advertise_addr_wan = "10.0.0.1""#];
        assert_eq!([losses(&wan, &[]), losses(&wan, &["dc2"])], [0, 1]);
    }
}
