//! Protects the services and checks that the files of a host define from writes of clients.
//!
//! A client may repeat a definition, completely or in part, because that is how it sets the tags of a service with `enable_tag_override` or
//! the status of a check. A field that it leaves out keeps the value of the file, and a field with another value is refused.
//!
//! A request that only repeats the definition succeeds. A deregistration on the host itself lasts until the next
//! reload, and one through the catalog is accepted only while the host is silent.

use konsul_state::{Check, RegistrationOrigin, Service};

/// A client has tried to change what a file defines.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the {kind} {id:?} is defined by a service file of its host; change that file, and reload konsuld there")]
pub struct DefinedByFile {
    kind: &'static str,
    id: String,
}

impl DefinedByFile {
    pub(crate) fn service(id: &str) -> DefinedByFile {
        DefinedByFile { kind: "service", id: id.to_owned() }
    }

    pub(crate) fn check(id: &str) -> DefinedByFile {
        DefinedByFile { kind: "check", id: id.to_owned() }
    }
}

/// Returns whether a file defines this check. The marks that a host sets for itself have the same origin, but no job.
pub(crate) fn is_check_of_file(check: &Check<'_>) -> bool {
    check.origin == RegistrationOrigin::ConfigFile && !check.agent_run_spec.is_empty()
}

/// Returns the row to write if a client wants to replace `stored` by `wanted`.
pub(crate) fn service_to_write<'r>(wanted: Service<'r>, stored: &Service<'r>) -> Result<Service<'r>, DefinedByFile> {
    if stored.origin != RegistrationOrigin::ConfigFile {
        return Ok(wanted);
    }
    let Service {
        id: _,
        name,
        tags,
        address,
        port,
        tagged_addresses,
        meta,
        weight_passing,
        weight_warning,
        enable_tag_override,
        locality,
        socket_path,
        origin: _,
    } = wanted;
    let omitted = Service::default();
    let weights = [weight_passing, weight_warning];
    let keeps_tags = tags.as_ref().is_none_or(Vec::is_empty) || tags == stored.tags;
    let is_repetition = name == stored.name
        && (keeps_tags || stored.enable_tag_override)
        && [omitted.address, stored.address].contains(&address)
        && [omitted.port, stored.port].contains(&port)
        && is_part_of(&tagged_addresses, &stored.tagged_addresses)
        && is_part_of(&meta, &stored.meta)
        && [&omitted, stored].iter().any(|row| [row.weight_passing, row.weight_warning] == weights)
        && [omitted.enable_tag_override, stored.enable_tag_override].contains(&enable_tag_override)
        && [omitted.locality, stored.locality].contains(&locality)
        && [omitted.socket_path, stored.socket_path].contains(&socket_path);
    if !is_repetition {
        return Err(DefinedByFile::service(stored.id));
    }
    Ok(if stored.enable_tag_override { Service { tags, ..stored.clone() } } else { stored.clone() })
}

/// Returns the row to write if a client wants to replace `stored` by `wanted`.
pub(crate) fn check_to_write<'r>(wanted: Check<'r>, stored: &Check<'r>) -> Result<Check<'r>, DefinedByFile> {
    if !is_check_of_file(stored) {
        return Ok(wanted);
    }
    let texts = [
        (wanted.name, stored.name),
        (wanted.notes, stored.notes),
        (wanted.definition, stored.definition),
        (wanted.agent_run_spec, stored.agent_run_spec),
    ];
    let is_repetition = wanted.service_id.eq_ignore_ascii_case(stored.service_id)
        && texts.iter().all(|(wanted, stored)| wanted.is_empty() || wanted == stored);
    if !is_repetition {
        return Err(DefinedByFile::check(stored.id));
    }
    Ok(Check { status: wanted.status, output: wanted.output, ..stored.clone() })
}

fn is_part_of<T: PartialEq>(part: &Option<Vec<T>>, whole: &Option<Vec<T>>) -> bool {
    part.iter().flatten().all(|element| whole.iter().flatten().any(|other| other == element))
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::CheckStatus;

    fn web() -> Service<'static> {
        Service {
            id: "web",
            name: "web",
            tags: Some(vec!["a", "b"]),
            address: "10.0.0.1",
            port: 80,
            meta: Some(vec![("version", "1")]),
            origin: RegistrationOrigin::ConfigFile,
            ..Service::default()
        }
    }

    #[test]
    fn a_client_may_repeat_the_service_of_a_file_but_not_change_it() {
        let named = Service { id: "WEB", name: "web", ..Service::default() };
        for repetition in [web(), named.clone(), Service { port: 80, tags: Some(Vec::new()), ..named }] {
            assert_eq!(service_to_write(repetition, &web()), Ok(web()));
        }
        for change in [
            Service { name: "shop", ..web() },
            Service { tags: Some(vec!["a"]), ..web() },
            Service { address: "10.0.0.2", ..web() },
            Service { port: 81, ..web() },
            Service { tagged_addresses: Some(vec![("lan_ipv4", "10.0.0.2", 80)]), ..web() },
            Service { meta: Some(vec![("version", "2")]), ..web() },
            Service { weight_warning: 0, ..web() },
            Service { enable_tag_override: true, ..web() },
            Service { socket_path: "/run/web", ..web() },
        ] {
            assert_eq!(service_to_write(change.clone(), &web()), Err(DefinedByFile::service("web")), "{change:?}");
        }
    }

    #[test]
    fn a_client_sets_only_the_tags_of_a_service_with_tag_override() {
        let stored = Service { enable_tag_override: true, ..web() };
        let wanted = Service { id: "web", name: "web", tags: Some(vec!["primary"]), ..Service::default() };
        let expected = Service { tags: wanted.tags.clone(), ..stored.clone() };
        assert_eq!(service_to_write(wanted.clone(), &stored), Ok(expected));
        assert!(service_to_write(Service { port: 81, ..wanted }, &stored).is_err());
    }

    #[test]
    fn a_client_sets_only_the_result_of_the_check_of_a_file() {
        let origin = RegistrationOrigin::ConfigFile;
        let stored = Check { id: "c", name: "c", service_id: "web", agent_run_spec: "job", origin, ..Check::default() };
        let result = Check { id: "c", service_id: "web", status: CheckStatus::Warning, ..Check::default() };
        assert_eq!(check_to_write(result.clone(), &stored), Ok(Check { status: result.status, ..stored.clone() }));
        for change in [Check { service_id: "", ..result.clone() }, Check { agent_run_spec: "other", ..result }] {
            assert_eq!(check_to_write(change, &stored), Err(DefinedByFile::check("c")));
        }
    }
}
