//! The variables that configure the access to a bucket.

use crate::backup_conf::{BackupConf, ENV_BACKUP_TO, s3_config_key};
use object_store::aws::AmazonS3Builder;
use std::env;

/// The environment and, for the bucket that `backup.conf` names, that file. Its endpoint and keys would be wrong for other buckets.
pub(super) struct BucketEnvironment(Option<BackupConf>);

impl BucketEnvironment {
    pub(super) fn for_bucket(bucket: &str) -> Self {
        let file = BackupConf::read_file_only();
        let named = file.value(ENV_BACKUP_TO).and_then(|to| to.strip_prefix("s3://")?.split('/').next());
        Self((named == Some(bucket)).then(BackupConf::read))
    }

    /// Returns whether the services for backups use this bucket.
    pub(super) fn is_backup_conf_bucket(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        match &self.0 {
            Some(conf) => conf.value(name).map(str::to_owned),
            None => env::var(name).ok(),
        }
    }

    /// Returns a builder with all variables that the library reads.
    pub(super) fn builder(&self) -> AmazonS3Builder {
        let variables = self.0.iter().flat_map(BackupConf::variables);
        let settings = variables.filter_map(|(name, value)| Some((s3_config_key(name)?, value)));
        settings.fold(AmazonS3Builder::from_env(), |builder, (key, value)| builder.with_config(key, value))
    }
}
