//! The configuration from which the systemd units are derived.

use super::{Args, Config, ConfigError, MergedLayers, keys, read_layers};

impl Config {
    /// Reads the file, the environment of the process and the flags. The name of the node may be another one.
    ///
    /// systemd runs this early in the boot, when the host may not have received its name yet (from DHCP or cloud-init). If the
    /// configuration were invalid then, systemd would open sockets with default addresses and keep them. Therefore the
    /// configuration counts as valid if it is valid for any of its nodes.
    pub fn load_for_units(args: &Args) -> Result<Config, ConfigError> {
        build_with_any_node_name(&read_layers(args)?).map_err(|problems| ConfigError::Invalid { problems })
    }
}

fn build_with_any_node_name(layers: &MergedLayers) -> Result<Config, Vec<super::Problem>> {
    layers.build().or_else(|problems| {
        let peers = layers.settings.get(&keys::CLUSTER_PEERS);
        let mut names = peers.iter().map(|peer| peer.name.as_str()).chain(["unnamed"]);
        names.find_map(|name| layers.build_with_default_name(name).ok()).ok_or(problems)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{UnparsedLayers, merge_layers};
    use clap::Parser;
    use std::path::Path;

    fn build_config(text: &str, host_name: &str) -> Result<Config, String> {
        let args = Args::try_parse_from(["konsuld"]).unwrap();
        let file = Some((Path::new("/etc/konsul/konsul.toml"), text));
        let (env_variables, credentials) = (Vec::new(), Vec::new());
        let layers =
            merge_layers(UnparsedLayers { file, env_variables, credentials, args: &args, host_name: host_name.into() });
        build_with_any_node_name(&layers).map_err(|problems| problems[0].to_string())
    }

    #[test]
    fn listen_addresses_for_units_are_derived_even_before_the_host_name_is_set() {
        let peers = "[cluster]\npeers = [\"1=n1@10.0.0.1:8300\", \"2=n2@10.0.0.2:8300\"]\n[tls]\nmode = \"off\"\n";
        for more in ["", "[node]\nid = 2\n"] {
            let text = format!("{peers}{more}[http]\nlisten = [\"10.0.0.2:8500\"]\n");
            let named = build_config(&text, "n2").unwrap();
            assert_eq!(named.http.listen, ["10.0.0.2:8500".parse().unwrap()]);
            for host_name in ["localhost", "(none)", ""] {
                let early = build_config(&text, host_name).unwrap();
                assert_eq!((early.http.listen, early.peer.listen), (named.http.listen.clone(), named.peer.listen));
                assert_eq!((early.dns.listen, early.storage), (named.dns.listen.clone(), named.storage.clone()));
            }
        }
        let alone = build_config("[http]\nlisten = [\"10.0.0.2:8500\"]\n", "(none)").unwrap();
        assert_eq!((alone.http.listen.len(), alone.peer.listen), (1, None));
        let error = build_config("[http]\nlisten = [\"n2:8500\"]\n", "(none)").unwrap_err();
        assert!(error.contains("konsul.toml:2"), "{error}");
    }
}
