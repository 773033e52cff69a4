//! Determines which discovery methods are completely configured, and which of them are used.

use super::{Key, Validator, keys};
use crate::cluster::discovery::{AwsConfig, AwsEnvironment, DiscoveryConfig, DnsConfig, Method};

/// Keys that only have an effect together with another key.
const KEY_DEPENDENCIES: [(&Key, &Key); 4] = [
    (&keys::DISCOVERY_DNS_PORT.key, &keys::DISCOVERY_DNS_DOMAIN.key),
    (&keys::DISCOVERY_AWS_REGION.key, &keys::DISCOVERY_AWS_TAG_KEY.key),
    (&keys::DISCOVERY_AWS_TAG_VALUE.key, &keys::DISCOVERY_AWS_TAG_KEY.key),
    (&keys::DISCOVERY_AWS_ENDPOINT.key, &keys::DISCOVERY_AWS_TAG_KEY.key),
];

impl Validator<'_> {
    pub(super) fn discovery_section(&mut self) -> DiscoveryConfig {
        for (key, needed) in KEY_DEPENDENCIES {
            if self.settings.value(key).is_some() && self.settings.value(needed).is_none() {
                self.report_problem(
                    key,
                    format!("`{}` is set without `{}`; set both or neither", key.path, needed.path),
                );
            }
        }
        let mut config = DiscoveryConfig {
            dns: self.dns_discovery(),
            seeds: self.get(&keys::DISCOVERY_SEEDS),
            aws: self.aws_discovery(),
            dns_server: self.get(&keys::DISCOVERY_DNS_SERVER),
        };
        if let Some(used) = self.get(&keys::DISCOVERY_METHODS) {
            self.check_methods_configured(&used, &config);
            let uses = |method: Method| used.iter().any(|name| name == method.name());
            if !uses(Method::Dns) {
                config.dns = None;
            }
            if !uses(Method::Static) {
                config.seeds.clear();
            }
            if !uses(Method::Aws) {
                config.aws = None;
            }
        }
        config
    }

    /// Reports each method in `used` whose required key is not set.
    fn check_methods_configured(&mut self, used: &[String], config: &DiscoveryConfig) {
        let required_keys = [
            (Method::Dns, config.dns.is_some(), keys::DISCOVERY_DNS_DOMAIN.path),
            (Method::Static, !config.seeds.is_empty(), keys::DISCOVERY_SEEDS.path),
            (Method::Aws, config.aws.is_some(), keys::DISCOVERY_AWS_TAG_KEY.path),
        ];
        for (method, is_set, key) in required_keys {
            let name = method.name();
            if !is_set && used.iter().any(|used| used == name) {
                let text = format!(
                    "`discovery.methods` contains \"{name}\", but `{key}` is not set; set the key, or remove the method"
                );
                self.report_problem(&keys::DISCOVERY_METHODS, text);
            }
        }
    }

    fn dns_discovery(&self) -> Option<DnsConfig> {
        Some(DnsConfig {
            domain: self.get(&keys::DISCOVERY_DNS_DOMAIN)?,
            service: self.get(&keys::DISCOVERY_DNS_SERVICE),
            port: self.get(&keys::DISCOVERY_DNS_PORT),
        })
    }

    fn aws_discovery(&self) -> Option<AwsConfig> {
        Some(AwsConfig {
            region: self.get(&keys::DISCOVERY_AWS_REGION),
            tag_key: self.get(&keys::DISCOVERY_AWS_TAG_KEY)?,
            tag_value: self.get(&keys::DISCOVERY_AWS_TAG_VALUE),
            endpoint: self.get(&keys::DISCOVERY_AWS_ENDPOINT),
            port: self.get(&keys::DISCOVERY_AWS_PORT),
            // The environment is not a setting; the caller fills it in.
            environment: AwsEnvironment::default(),
        })
    }
}
