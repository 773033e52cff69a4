//! Locations of archives: a path on this host, or a bucket of an object store.

use crate::{
    backup::archive::{
        age::{ArchiveFile, Recipients},
        extra_copy_key,
    },
    backup_conf::{BackupConf, ENV_BACKUP_TO, FileAccess},
    context::Context,
    output::Output,
};
use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use konsul_api::archive::{BackupDestination, DEFAULT_DESTINATION};
use std::{
    fmt,
    path::{Path, PathBuf},
    pin::pin,
    str::FromStr,
};

/// The default backup destination. The services of the packages use it, too.
pub(crate) const DEFAULT_DIRECTORY: &str = DEFAULT_DESTINATION;

/// Number of concurrent requests for small objects.
const CONCURRENT_REQUESTS: usize = 16;

/// A path, or an address like `s3://bucket/prefix`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BackupLocation {
    /// A file or a directory.
    Path(PathBuf),
    /// An object, or the common prefix of several objects.
    Bucket(super::bucket::BucketAddress),
}

impl BackupLocation {
    /// Returns the destination that commands use if none is specified: the backup destination of the services.
    pub(crate) fn default_destination() -> Self {
        Self::from_conf(&BackupConf::read()).unwrap_or_else(|| Self::Path(DEFAULT_DIRECTORY.into()))
    }

    /// Returns the backup destination that the settings name.
    pub(crate) fn from_conf(conf: &BackupConf) -> Option<Self> {
        // An invalid address keeps its text, so that the command line refuses it as the default of an option.
        conf.value(ENV_BACKUP_TO).map(|text| text.parse().unwrap_or_else(|_| Self::Path(text.into())))
    }

    /// Returns the backup destination of the services, or `None` if this host has no settings that this user can see.
    pub(crate) fn scheduled_destination(conf: &BackupConf) -> Option<Self> {
        match Self::from_conf(conf) {
            Some(configured) => Some(configured),
            None if conf.file_access == FileAccess::Readable => Some(Self::Path(DEFAULT_DIRECTORY.into())),
            None => None,
        }
    }

    /// Returns whether the services of this host have another destination, so that this one only has extra copies.
    pub(crate) fn holds_only_extra_copies(&self) -> bool {
        Self::scheduled_destination(&BackupConf::read()).is_some_and(|configured| !self.is_same(&configured))
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let real = |location: &Self| location.path()?.canonicalize().ok();
        self == other || real(self).is_some_and(|path| Some(path) == real(other))
    }

    /// Returns the name for reports. It is the same for all spellings of the configured destination.
    pub(crate) fn reported_name(&self) -> String {
        let configured = Self::scheduled_destination(&BackupConf::read()).filter(|configured| self.is_same(configured));
        match configured.as_ref().unwrap_or(self) {
            Self::Path(path) => {
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                path.components().collect::<PathBuf>().display().to_string()
            }
            Self::Bucket(address) => address.to_string(),
        }
    }

    /// Returns the recipients of new files in this location: those that the command line has `named`, or else those of the settings.
    ///
    /// If an extra copy inherits the recipients of the settings, this prints a note. For such a copy in a directory, it also adds the
    /// user's own key, which it creates on first use.
    pub(crate) fn effective_recipients(&self, named: &Recipients, output: Output) -> anyhow::Result<Recipients> {
        let mut recipients = named.or_from_backup_conf()?;
        let inherits_recipients = named.is_unspecified() && !recipients.is_empty();
        if inherits_recipients && self.holds_only_extra_copies() && *self != Self::default_destination() {
            let mut note =
                "Note: without --no-encryption, this copy is encrypted for the recipients of the backups".to_owned();
            if let Self::Path(_) = self {
                match extra_copy_key::get_or_create_recipient() {
                    Ok(user_recipient) => {
                        recipients.add(user_recipient);
                        note.push_str(", and for this user on this host");
                    }
                    Err(error) => note.push_str(&format!(", but not for this user: {error:#}")),
                }
            }
            output.warn(&note);
        }
        Ok(recipients)
    }

    /// Describes files in this location for a report.
    pub(crate) fn to_report(&self, recipients: &Recipients) -> BackupDestination {
        BackupDestination { location: self.reported_name(), encryption: recipients.hash() }
    }

    /// Returns the local path, on whose disk archives need space. `None` for a bucket.
    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Self::Path(path) => Some(path),
            Self::Bucket(_) => None,
        }
    }
}

impl FromStr for BackupLocation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            None => Ok(Self::Path(text.into())),
            Some(("s3", rest)) => rest.parse().map(Self::Bucket),
            Some(_) => Err(format!("'{text}' is neither a path nor a supported address")),
        }
    }
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Bucket(address) => write!(f, "{address}"),
        }
    }
}

impl BackupLocation {
    /// Describes the location of the file with this name.
    pub(crate) fn display_file(&self, name: &str) -> String {
        match self {
            Self::Path(dir) => dir.join(name).display().to_string(),
            Self::Bucket(address) => format!("{address}/{name}"),
        }
    }

    /// Returns whether all nodes share the content of the destination.
    pub(crate) fn is_shared_by_nodes(&self) -> bool {
        self.path().is_none()
    }

    /// Returns whether this is a backup destination, and not an archive.
    pub(crate) async fn is_directory(&self, context: &Context) -> anyhow::Result<bool> {
        match self {
            Self::Path(path) => Ok(path.is_dir()),
            Self::Bucket(address) => super::bucket::Bucket::open(address, context.output).await?.is_prefix().await,
        }
    }

    /// Returns whether this file, directory or object exists. An object counts as present if the keys may not read it.
    pub(crate) async fn exists(&self, output: Output) -> anyhow::Result<bool> {
        match self {
            Self::Path(path) => path.try_exists().with_context(|| format!("read {}", path.display())),
            Self::Bucket(address) => match super::bucket::Bucket::open(address, output).await?.has_object().await {
                Err(error) if error.is::<super::bucket::CredentialsRejected>() => Ok(true),
                found => found,
            },
        }
    }

    /// Returns the archive in this location, and fetches it first if it is in a bucket.
    pub(crate) async fn fetch(&self, context: &Context) -> anyhow::Result<ArchiveFile> {
        match self {
            Self::Path(path) => ArchiveFile::open(path),
            Self::Bucket(address) => {
                let scratch =
                    super::bucket::Bucket::open(address, context.output).await?.fetch_addressed_object().await?;
                Ok(ArchiveFile::from_scratch_file(address.to_string(), scratch))
            }
        }
    }

    /// Reads small files below this location in the order of their arrival, and passes each to `keep` with its position in `names`.
    pub(crate) async fn fetch_each(
        &self,
        names: &[&str],
        context: &Context,
        mut keep: impl FnMut(usize, ArchiveFile) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        match self {
            Self::Path(dir) => {
                for (number, name) in names.iter().enumerate() {
                    keep(number, ArchiveFile::open(&dir.join(name))?)?;
                }
                Ok(())
            }
            Self::Bucket(address) => {
                let bucket = &super::bucket::Bucket::open(address, context.output).await?;
                let read = |(number, name): (usize, &&str)| {
                    let name = (*name).to_owned();
                    async move { anyhow::Ok((number, bucket.read_small_object(&name).await?)) }
                };
                let fetched = stream::iter(names.iter().enumerate()).map(read).buffer_unordered(CONCURRENT_REQUESTS);
                let mut fetched = pin!(fetched);
                while let Some((number, scratch)) = fetched.try_next().await? {
                    keep(number, ArchiveFile::from_scratch_file(self.display_file(names[number]), scratch))?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BackupLocation;

    #[test]
    fn a_location_that_is_not_a_url_is_a_path() {
        for path in ["backup.kbs", "/var/lib/konsul-backup", "s3:bucket"] {
            assert_eq!(path.parse(), Ok(BackupLocation::Path(path.into())));
        }
        for wrong in ["gs://bucket/x", "s3://", "s3:///key"] {
            assert!(wrong.parse::<BackupLocation>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_s3_location_is_displayed_as_its_url_without_a_trailing_slash() {
        for address in ["s3://bucket", "s3://bucket/a/b", "s3://bucket/a.kbs"] {
            assert_eq!(address.parse::<BackupLocation>().map(|location| location.to_string()), Ok(address.to_owned()));
        }
        assert_eq!(
            "s3://bucket/a/".parse::<BackupLocation>().map(|location| location.to_string()),
            Ok("s3://bucket/a".to_owned())
        );
    }
}
