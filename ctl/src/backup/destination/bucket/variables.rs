//! The variables that configure the access to a bucket.

use crate::{
    backup_conf::{BackupConf, ENV_BACKUP_TO, s3_config_key},
    exit::precondition_error,
};
use hyper::Uri;
use konsul_net::WebProxy;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use rustix::fs::{Access, access};
use std::{env, path::Path};

/// The file with the keys of the services for backups.
pub(super) const SERVICE_CREDENTIALS_FILE: &str = "/etc/credstore/aws-credentials";
/// With one of these variables, a user chooses a store or keys.
const CHOOSING_VARIABLES: [&str; 6] = [
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ACCESS_KEY_ID",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
];

/// Returns whether only the keys of the services are at hand.
fn has_only_service_keys(configured: &BackupConf) -> bool {
    let has_user_file = env::var_os("HOME").is_some_and(|home| Path::new(&home).join(".aws/credentials").exists());
    !has_user_file
        && CHOOSING_VARIABLES.iter().all(|name| env::var_os(name).is_none())
        && (configured.value("AWS_ACCESS_KEY_ID").is_some()
            || access(SERVICE_CREDENTIALS_FILE, Access::READ_OK).is_ok())
}

/// Returns whether the settings configure this bucket. Another bucket than the named one gets its endpoint only together with the keys of
/// the services, which are of no use at another store.
fn applies_to(file: &BackupConf, bucket: &str, has_only_service_keys: bool) -> bool {
    let named = file.value(ENV_BACKUP_TO).and_then(|to| to.strip_prefix("s3://")?.split('/').next());
    named == Some(bucket) || (has_only_service_keys && file.value("AWS_ENDPOINT_URL").is_some())
}

/// The settings of the services if they apply to a bucket, and else only the environment.
pub(super) struct BucketEnvironment(Option<BackupConf>);

impl BucketEnvironment {
    pub(super) fn for_bucket(bucket: &str) -> Self {
        let configured = BackupConf::read_configured();
        let applies = applies_to(&configured, bucket, has_only_service_keys(&configured));
        Self(applies.then(BackupConf::read))
    }

    /// Returns whether the services for backups use this bucket, or its store.
    pub(super) fn is_backup_conf_bucket(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        match &self.0 {
            Some(conf) => conf.value(name).map(str::to_owned),
            None => env::var(name).ok(),
        }
    }

    pub(super) fn is_metadata_disabled(&self) -> bool {
        self.get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns the web proxy. A `backup.conf` of 1.1.0 may name one for buckets alone, until it is imported.
    pub(super) fn web_proxy(&self) -> anyhow::Result<WebProxy> {
        let configured = BackupConf::read_configured();
        let Some(url) = configured.value("AWS_PROXY_URL") else {
            return BackupConf::read().web_proxy();
        };
        let no_proxy =
            ["AWS_PROXY_EXCLUDES", "NO_PROXY", "no_proxy"].into_iter().find_map(|name| configured.value(name));
        WebProxy::new(url, url, no_proxy.unwrap_or_default())
            .map_err(|error| precondition_error(format!("AWS_PROXY_URL is not valid: {error}")))
    }

    /// Returns a builder with all variables that the library reads.
    pub(super) fn builder(&self) -> AmazonS3Builder {
        let Some(conf) = &self.0 else { return AmazonS3Builder::from_env() };
        let settings = conf.variables().filter_map(|(name, value)| Some((s3_config_key(name)?, value)));
        settings.fold(AmazonS3Builder::new(), |builder, (key, value)| builder.with_config(key, value))
    }
}

/// Fails unless the endpoint is a URL. The library accepts any text, and panics at its first request.
pub(super) fn check_endpoint(builder: &AmazonS3Builder) -> anyhow::Result<()> {
    let (variable, url) = if let Some(url) = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint) {
        ("AWS_ENDPOINT_URL_S3", url)
    } else if let Some(url) = builder.get_config_value(&AmazonS3ConfigKey::Endpoint) {
        ("AWS_ENDPOINT_URL", url)
    } else {
        return Ok(());
    };
    if url.parse::<Uri>().is_ok_and(|url| url.scheme().is_some()) {
        return Ok(());
    }
    Err(precondition_error(format!("{variable} is not a URL; write it like https://s3.example.net, without a comment")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_has_to_be_a_url() {
        let check = |url| check_endpoint(&AmazonS3Builder::new().with_endpoint(url));
        assert!(check("https://s3.example.net/").is_ok() && check("http://[::1]:9000").is_ok());
        for url in ["s3.example.net", "127.0.0.1:9000", "http://127.0.0.1:9000 # MinIO", ""] {
            assert!(check(url).unwrap_err().to_string().starts_with("AWS_ENDPOINT_URL is not a URL"), "{url}");
        }
    }

    #[test]
    fn the_keys_of_the_services_go_only_to_the_endpoint_of_the_services() {
        let file =
            BackupConf::parse(b"KONSUL_BACKUP_TO=s3://backups/konsul\nAWS_ENDPOINT_URL=https://s3.example.net\n");
        assert!(applies_to(&file, "backups", false) && applies_to(&file, "other", true));
        assert!(!applies_to(&file, "other", false), "a user with other keys chooses the store");
    }
}
