//! Places of archives: a path on this host, or a bucket of an object store.

use super::age::Readable;
use crate::{
    backup_conf::{BACKUP_TO, BackupConf},
    context::Context,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use std::pin::pin;
use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

/// The default place of backups. The services of the packages use it, too.
pub(crate) const DEFAULT_PLACE: &str = "/var/lib/konsul-backup";
/// The default place of earlier versions. Hosts that have this directory still use it.
const FORMER_PLACE: &str = "/var/backups/konsul";

/// Number of concurrent requests for small objects.
const AT_ONCE: usize = 16;

/// A path, or an address like `s3://bucket/prefix`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Location {
    /// A file or a directory.
    Path(PathBuf),
    /// An object, or the common prefix of several objects.
    Bucket(super::bucket::Address),
}

impl Location {
    /// Returns the place that commands use if none is specified: the backup destination of the services.
    pub(crate) fn usual() -> Self {
        let former = Path::new(FORMER_PLACE);
        let default = || Self::Path(if former.is_dir() { former.to_owned() } else { DEFAULT_PLACE.into() });
        Self::configured(&BackupConf::read()).unwrap_or_else(default)
    }

    /// Returns the backup destination that the settings name.
    pub(crate) fn configured(conf: &BackupConf) -> Option<Self> {
        // An invalid address keeps its text, so that the command line refuses it as the default of an option.
        conf.value(BACKUP_TO).map(|text| text.parse().unwrap_or_else(|_| Self::Path(text.into())))
    }

    /// Returns the local path, on whose disk archives need space. `None` for a bucket.
    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Self::Path(path) => Some(path),
            Self::Bucket(_) => None,
        }
    }
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            None => Ok(Self::Path(text.into())),
            Some(("s3", rest)) => rest.parse().map(Self::Bucket),
            Some(_) => Err(format!("'{text}' is neither a path nor a supported address")),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Bucket(address) => write!(f, "{address}"),
        }
    }
}

impl Location {
    /// Describes the place of the file with this name.
    pub(super) fn below(&self, name: &str) -> String {
        match self {
            Self::Path(dir) => dir.join(name).display().to_string(),
            Self::Bucket(address) => format!("{address}/{name}"),
        }
    }

    /// Returns whether all nodes share the content of the place.
    pub(super) fn is_shared(&self) -> bool {
        self.path().is_none()
    }

    /// Returns whether this is a place of archives, and not an archive.
    pub(super) async fn is_directory(&self, context: &Context) -> anyhow::Result<bool> {
        match self {
            Self::Path(path) => Ok(path.is_dir()),
            Self::Bucket(address) => {
                Ok(!super::bucket::Bucket::open(address, context.output).await?.is_object().await?)
            }
        }
    }

    /// Returns the archive in this place, and fetches it first if it is in a bucket.
    pub(super) async fn fetch(&self, context: &Context) -> anyhow::Result<Readable> {
        match self {
            Self::Path(path) => Readable::open(path),
            Self::Bucket(address) => {
                let scratch = super::bucket::Bucket::open(address, context.output).await?.fetch().await?;
                Ok(Readable::scratch(address.to_string(), scratch))
            }
        }
    }

    /// Reads small files below this place in the order of their arrival, and passes each to `keep` with its position in `names`.
    pub(super) async fn fetch_each(
        &self,
        names: &[&str],
        context: &Context,
        mut keep: impl FnMut(usize, Readable) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        match self {
            Self::Path(dir) => {
                names.iter().enumerate().try_for_each(|(number, name)| keep(number, Readable::open(&dir.join(name))?))
            }
            Self::Bucket(address) => {
                let bucket = &super::bucket::Bucket::open(address, context.output).await?;
                let read = |(number, name): (usize, &&str)| {
                    let name = (*name).to_owned();
                    async move { anyhow::Ok((number, bucket.read(&name).await?)) }
                };
                let fetched = stream::iter(names.iter().enumerate()).map(read).buffer_unordered(AT_ONCE);
                let mut fetched = pin!(fetched);
                while let Some((number, scratch)) = fetched.try_next().await? {
                    keep(number, Readable::scratch(self.below(names[number]), scratch))?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Location;

    #[test]
    fn a_location_that_is_not_a_url_is_a_path() {
        for path in ["backup.kbs", "/var/lib/konsul-backup", "s3:bucket"] {
            assert_eq!(path.parse(), Ok(Location::Path(path.into())));
        }
        for wrong in ["gs://bucket/x", "s3://", "s3:///key"] {
            assert!(wrong.parse::<Location>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_address_is_shown_as_it_was_written() {
        for address in ["s3://bucket", "s3://bucket/a/b", "s3://bucket/a.kbs"] {
            assert_eq!(address.parse::<Location>().map(|place| place.to_string()), Ok(address.to_owned()));
        }
        assert_eq!("s3://bucket/a/".parse::<Location>().map(|place| place.to_string()), Ok("s3://bucket/a".to_owned()));
    }
}
