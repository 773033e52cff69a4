//! A bucket of an object store with the S3 API. Archives are written once, and fetched as a whole.
//!
//! The library `object_store` signs requests, retries them and finds keys. Region, endpoint and keys come from the environment, the settings
//! and the files that all S3 programs read. If a store rejects a feature that not all stores support, the request is repeated
//! without it.

mod credentials;
mod http;
mod progress;
mod region;
mod variables;

pub(crate) use credentials::{add_keys_of_service_file, keys_in_file};

use crate::{exit::precondition_error, file::ScratchFile, output::Output};
use anyhow::{Context as _, anyhow};
use futures_util::TryStreamExt as _;
use http::{MetadataFailure, Refusal, UnsupportedFeature};
use konsul_api::{error::error_and_causes, number::to_u64, sync::lock};
use konsul_net::{ProxyRefusal, WebProxy};
use object_store::{
    BackoffConfig, MultipartUpload, ObjectStore as _, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    path::Path as Key,
};
use progress::TransferProgress;
use std::{
    fmt, fs,
    io::{Read as _, Seek as _, SeekFrom},
    path::Path,
    str::FromStr,
    sync::{Arc, Mutex},
    time::Duration,
};
use variables::BucketEnvironment;

/// Size of the parts of an upload or download. The minimum size that S3 allows is smaller.
const PART_BYTES: u64 = 16 << 20;
/// Up to this size an archive is one request, which the store itself refuses if the name is taken.
const SINGLE_PUT_BYTES_MAX: u64 = 32 << 20;
/// Time during which a request is retried. Its signature is created once, and is valid for longer.
const RETRY_TIME_MAX: Duration = Duration::from_secs(180);
/// Pause between the first two attempts. Later pauses grow up to 15 s.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum number of times a write is started again, each time in another way.
const WRITE_ATTEMPTS_MAX: usize = 5;

const KEYS_HINT: &str = "keys come from the setting backup.credentials or from AWS_… variables, else from the instance";

/// `s3://bucket/prefix`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketAddress {
    bucket: String,
    /// Without slashes at its ends. May be empty.
    prefix: String,
}

impl FromStr for BucketAddress {
    type Err = String;

    /// Parses the part after `s3://`.
    fn from_str(rest: &str) -> Result<Self, String> {
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() || !bucket.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b)) {
            return Err(format!("'s3://{rest}' does not contain a bucket; write it like s3://bucket/prefix"));
        }
        Ok(Self { bucket: bucket.to_owned(), prefix: prefix.trim_matches('/').to_owned() })
    }
}

impl fmt::Display for BucketAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.prefix.is_empty() { "" } else { "/" };
        write!(f, "s3://{}{slash}{}", self.bucket, self.prefix)
    }
}

/// The store rejects the keys of this program. They may have expired, and a program that reads new ones has to try again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CredentialsRejected(String);

/// The bucket that was opened last. Opening one loads the CAs, and may ask the instance's metadata service for the region and the keys.
static LAST_OPENED: Mutex<Option<(BucketAccess, Bucket)>> = Mutex::new(None);

/// The settings with which a bucket was opened. It is opened again if one of them changes.
#[derive(PartialEq, Eq)]
struct BucketAccess {
    bucket: String,
    store_settings: [Option<String>; 6],
    proxy: WebProxy,
}

impl BucketAccess {
    fn of(bucket: &str) -> anyhow::Result<Self> {
        use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, SecretAccessKey, Token};
        let variables = BucketEnvironment::for_bucket(bucket);
        let builder = credentials::add_access_keys(variables.builder(), &variables)?;
        let keys = [Endpoint, S3Endpoint, Region, AccessKeyId, SecretAccessKey, Token];
        let store_settings = keys.map(|key| builder.get_config_value(&key));
        Ok(Self { bucket: bucket.to_owned(), store_settings, proxy: variables.web_proxy()? })
    }
}

/// An open bucket, restricted to a prefix.
#[derive(Debug, Clone)]
pub(crate) struct Bucket {
    /// Adds a checksum to every write, because a bucket with Object Lock accepts nothing else.
    store: AmazonS3,
    /// For stores that do not support checksums.
    store_without_checksums: AmazonS3,
    address: BucketAddress,
    progress: Arc<TransferProgress>,
}

/// Optional features of a write, which not every store supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WriteFeatures {
    has_checksum: bool,
    /// Whether the store itself refuses to overwrite an object. Otherwise this client checks first that there is none.
    is_conditional: bool,
}

impl WriteFeatures {
    /// Returns the next combination to try after the store has rejected one.
    fn without(self, refused: &UnsupportedFeature) -> Option<Self> {
        match self {
            Self { has_checksum: true, .. } if refused.is_checksum => Some(Self { has_checksum: false, ..self }),
            Self { is_conditional: true, .. } => Some(Self { is_conditional: false, ..self }),
            Self { has_checksum: true, .. } => Some(Self { has_checksum: false, ..self }),
            Self { has_checksum: false, is_conditional: false } => None,
        }
    }
}

/// The content of an object, compared with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObjectComparison {
    Missing,
    /// It contains the bytes to write.
    Same,
    Different,
}

impl Bucket {
    /// Returns the open bucket if the settings are unchanged, and else opens it.
    pub(crate) async fn open(address: &BucketAddress, output: Output) -> anyhow::Result<Self> {
        let access = BucketAccess::of(&address.bucket)?;
        if let Some((last_access, last)) = lock(&LAST_OPENED).as_ref()
            && *last_access == access
        {
            return Ok(Self { address: address.clone(), ..last.clone() });
        }
        let bucket = Self::connect(address, RETRY_TIME_MAX, output).await?;
        *lock(&LAST_OPENED) = Some((access, bucket.clone()));
        Ok(bucket)
    }

    /// Opens a bucket without sending a request to it. A failed request is repeated for up to `retry_time`.
    pub(crate) async fn connect(address: &BucketAddress, retry_time: Duration, output: Output) -> anyhow::Result<Self> {
        let backoff = BackoffConfig { init_backoff: INITIAL_BACKOFF, ..BackoffConfig::default() };
        // Only the time limits the retries, not their number.
        let retry = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: retry_time };
        let variables = BucketEnvironment::for_bucket(&address.bucket);
        let builder = variables.builder();
        variables::check_endpoint(&builder)?;
        let progress = Arc::new(TransferProgress::new(output));
        let connector = http::Connector {
            progress: progress.clone(),
            metadata_url: region::metadata_url(&builder, &variables),
            is_metadata_disabled: variables.is_metadata_disabled(),
            proxy: variables.web_proxy()?,
        };
        let builder = credentials::add_access_keys(builder, &variables)?;
        let builder = region::add_region(builder, &variables, &connector).await;
        let builder = builder
            .with_bucket_name(&address.bucket)
            .with_metadata_endpoint(&connector.metadata_url)
            .with_http_connector(connector)
            .with_retry(retry)
            // Not every store can delete several objects in one request, and this program deletes them one by one.
            .with_disable_bulk_delete(true);
        let build = |builder: AmazonS3Builder| {
            builder.build().map_err(|error| precondition_error(format!("{address}: {error}")))
        };
        let with_checksums = match builder.get_config_value(&AmazonS3ConfigKey::Checksum) {
            Some(_) => builder.clone(),
            None => builder.clone().with_checksum_algorithm(Checksum::SHA256),
        };
        Ok(Self {
            store: build(with_checksums)?,
            store_without_checksums: build(builder)?,
            address: address.clone(),
            progress,
        })
    }

    fn object_key(&self, name: &str) -> anyhow::Result<Key> {
        let key =
            if self.address.prefix.is_empty() { name.to_owned() } else { format!("{}/{name}", self.address.prefix) };
        Key::parse(key.trim_end_matches('/')).with_context(|| format!("{name} is not the name of an object"))
    }

    /// Writes the file as a new object. An existing object is not replaced by other content.
    ///
    /// If the store rejects an optional feature, the write is repeated without it.
    pub(crate) async fn put(&self, name: &str, path: &Path) -> anyhow::Result<()> {
        let read = || format!("read {}", path.display());
        let file = fs::File::open(path).with_context(read)?;
        let length = file.metadata().with_context(read)?.len();
        let key = self.object_key(name)?;
        let mut features = WriteFeatures { has_checksum: true, is_conditional: true };
        let mut attempts = 0;
        loop {
            attempts += 1;
            (&file).seek(SeekFrom::Start(0)).with_context(read)?;
            let bar = self.progress.begin(length);
            let result = if length <= SINGLE_PUT_BYTES_MAX {
                let bytes = read_part(&file, SINGLE_PUT_BYTES_MAX).with_context(read)?;
                self.put_whole(&key, bytes, features).await
            } else {
                self.put_parts(&key, &file, &bar, features).await?
            };
            bar.finish_and_clear();
            let Err(error) = result else { return Ok(()) };
            if let Some(fewer) = UnsupportedFeature::find_in(&error).and_then(|refused| features.without(refused)) {
                features = fewer;
                continue;
            }
            // If a response was lost, the write is sent again. Then the object already exists, or its upload has already ended.
            let exists_already = matches!(error, object_store::Error::AlreadyExists { .. });
            let has_upload_ended = matches!(error, object_store::Error::NotFound { .. });
            if exists_already || has_upload_ended {
                match self.compare_object(&key, &file, length).await? {
                    ObjectComparison::Same => return Ok(()),
                    // The object was deleted in the meantime.
                    ObjectComparison::Missing if exists_already && attempts < WRITE_ATTEMPTS_MAX => continue,
                    ObjectComparison::Missing | ObjectComparison::Different => {}
                }
            }
            return Err(self.describe_error(name, error));
        }
    }

    fn store(&self, style: WriteFeatures) -> &AmazonS3 {
        if style.has_checksum { &self.store } else { &self.store_without_checksums }
    }

    /// Returns an error if the object exists.
    async fn ensure_absent(&self, key: &Key) -> object_store::Result<()> {
        match self.store.head(key).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
            Ok(_) => {
                let source = "it existed before".into();
                Err(object_store::Error::AlreadyExists { path: key.to_string(), source })
            }
        }
    }

    async fn put_whole(&self, key: &Key, bytes: Vec<u8>, style: WriteFeatures) -> object_store::Result<()> {
        let mode = if style.is_conditional {
            PutMode::Create
        } else {
            self.ensure_absent(key).await?;
            PutMode::Overwrite
        };
        self.store(style).put_opts(key, bytes.into(), mode.into()).await.map(drop)
    }

    /// Uploads a file in parts. The outer error is a failure to read the file, and the inner one comes from the store.
    ///
    /// The name of an archive contains its hash, so an existing object is the same archive. This does not check for one, because Ceph
    /// answers 403 for a missing object if the keys may list only a prefix.
    async fn put_parts(
        &self,
        key: &Key,
        file: &fs::File,
        bar: &indicatif::ProgressBar,
        style: WriteFeatures,
    ) -> anyhow::Result<object_store::Result<()>> {
        let mut upload = match self.store(style).put_multipart(key).await {
            Ok(upload) => upload,
            Err(error) => return Ok(Err(error)),
        };
        let sent = send_parts(upload.as_mut(), file, bar).await;
        if !matches!(sent, Ok(Ok(()))) {
            // Unfinished parts cost money. If this fails too, the first error is the one to report.
            drop(upload.abort().await);
        }
        sent
    }

    /// Compares the object with the file.
    async fn compare_object(&self, key: &Key, file: &fs::File, length: u64) -> anyhow::Result<ObjectComparison> {
        match self.store.head(key).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(ObjectComparison::Missing),
            Err(error) => return Err(self.describe_error("", error)),
            Ok(found) if found.size != length => return Ok(ObjectComparison::Different),
            Ok(_) => {}
        }
        let mut file = file;
        file.seek(SeekFrom::Start(0)).context("read the archive")?;
        let mut from = 0;
        while from < length {
            let to = length.min(from + PART_BYTES);
            let found = self.store.get_range(key, from..to).await.map_err(|error| self.describe_error("", error))?;
            if found != read_part(file, to - from).context("read the archive")? {
                return Ok(ObjectComparison::Different);
            }
            from = to;
        }
        Ok(ObjectComparison::Same)
    }

    /// Returns whether the address is a prefix rather than an object. It is a prefix if objects are listed below it, and else an object if
    /// one is found under its name. If neither is found, it is an empty prefix, unless the listing was refused.
    ///
    /// The listing comes first, because keys for one prefix may not ask for an object with the name of that prefix.
    pub(crate) async fn is_prefix(&self) -> anyhow::Result<bool> {
        let listing_refusal = match self.list().await {
            Ok(objects) if !objects.is_empty() => return Ok(true),
            Ok(_) => None,
            // Keys may be limited to reading one archive.
            Err(error) if error.is::<CredentialsRejected>() => Some(error),
            Err(error) => return Err(error),
        };
        if !self.address.prefix.is_empty() {
            match self.has_object().await {
                Ok(true) => return Ok(false),
                Ok(false) => {}
                Err(error) if error.is::<CredentialsRejected>() => {}
                Err(error) => return Err(error),
            }
        }
        match listing_refusal {
            Some(error) => Err(error),
            None => Ok(true),
        }
    }

    /// Returns whether the address itself names an object.
    pub(crate) async fn has_object(&self) -> anyhow::Result<bool> {
        match self.store.head(&self.object_key("")?).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.describe_error("", error)),
        }
    }

    /// Fetches the object that the address itself names.
    pub(crate) async fn fetch_addressed_object(&self) -> anyhow::Result<ScratchFile> {
        let key = self.object_key("")?;
        let failed = |error| self.describe_error("", error);
        let length = self.store.head(&key).await.map_err(failed)?.size;
        // Not every store supports ranges.
        if length <= PART_BYTES {
            return self.read_small_object("").await;
        }
        let bar = self.progress.begin(length);
        let mut scratch = ScratchFile::create()?;
        let mut from = 0;
        while from < length {
            let to = length.min(from + PART_BYTES);
            let bytes = self.store.get_range(&key, from..to).await.map_err(failed)?;
            scratch.write(&bytes)?;
            bar.inc(to - from);
            from = to;
        }
        bar.finish_and_clear();
        Ok(scratch)
    }

    /// Fetches a small object in one request.
    pub(crate) async fn read_small_object(&self, name: &str) -> anyhow::Result<ScratchFile> {
        let failed = |error| self.describe_error(name, error);
        let bytes = self.store.get(&self.object_key(name)?).await.map_err(failed)?.bytes().await.map_err(failed)?;
        let mut scratch = ScratchFile::create()?;
        scratch.write(&bytes)?;
        Ok(scratch)
    }

    /// Returns name and size of every object under the prefix.
    pub(crate) async fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        let prefix = Key::parse(&self.address.prefix).with_context(|| format!("{} is not an address", self.address))?;
        let objects = self.store.list(Some(&prefix)).try_collect::<Vec<_>>().await;
        let objects = objects.map_err(|error| self.describe_error("", error))?;
        let name = |key: &Key| {
            let parts = key.prefix_match(&prefix)?;
            Some(parts.map(|part| part.as_ref().to_owned()).collect::<Vec<_>>().join("/"))
        };
        Ok(objects.iter().filter_map(|object| Some((name(&object.location)?, object.size))).collect())
    }

    pub(crate) async fn remove(&self, name: &str) -> anyhow::Result<()> {
        match self.store.delete(&self.object_key(name)?).await {
            // If the request was sent twice, the second one may not find the object.
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.describe_error(name, error)),
        }
    }

    /// Returns the error for the user about the object `name`, or about the bucket if `name` is empty. The error is a
    /// [`CredentialsRejected`] if the store has refused the keys.
    fn describe_error(&self, name: &str, error: object_store::Error) -> anyhow::Error {
        let at = if name.is_empty() { self.address.to_string() } else { format!("{}/{name}", self.address) };
        // The region or the keys of the instance may be the cause, so the next request finds them anew.
        *lock(&LAST_OPENED) = None;
        if let Some(refusal) = error_and_causes(&error).find_map(|cause| cause.downcast_ref::<ProxyRefusal>()) {
            return anyhow!("{at}: {refusal}");
        }
        let words = words_of_store(&error.to_string());
        let are_keys_rejected = error_and_causes(&error).any(|cause| cause.is::<Refusal>());
        let lacks_keys = error_and_causes(&error).any(|cause| cause.is::<MetadataFailure>());
        let text = match (&error, words) {
            (object_store::Error::AlreadyExists { .. }, _) => {
                return precondition_error(format!("{at} exists already, and existing objects are never overwritten"));
            }
            (_, Some(words)) if are_keys_rejected => {
                format!("{at}: the store answers {words}; {KEYS_HINT}")
            }
            (_, Some(words)) if !words.starts_with("NoSuchKey") => {
                format!("{}: the store answers {words}", self.address)
            }
            (object_store::Error::NotFound { .. }, _) => {
                format!("{at} does not exist; `snapshot list` shows the archives")
            }
            _ if are_keys_rejected || lacks_keys => format!("{at}: {error}; {KEYS_HINT}"),
            (_, Some(_) | None) => format!("{at}: {error}"),
        };
        if are_keys_rejected { CredentialsRejected(text).into() } else { anyhow!(text) }
    }
}

/// Returns the code and the message of an error document of S3, if the text contains one.
fn words_of_store(text: &str) -> Option<String> {
    let words: Vec<&str> = ["Code", "Message"].into_iter().filter_map(|name| xml_element_text(text, name)).collect();
    if words.is_empty() {
        return None;
    }
    Some(words.join(": ").trim_end_matches('.').to_owned())
}

fn xml_element_text<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, after_tag) = document.split_once(&format!("<{name}>"))?;
    let (text, _) = after_tag.split_once('<')?;
    Some(text.trim())
}

/// Sends the rest of the file and completes the upload. The outer error is a failure to read the file, and the inner one comes from the
/// store.
async fn send_parts(
    upload: &mut dyn MultipartUpload,
    file: &fs::File,
    bar: &indicatif::ProgressBar,
) -> anyhow::Result<object_store::Result<()>> {
    loop {
        let bytes = read_part(file, PART_BYTES).context("read the archive")?;
        if bytes.is_empty() {
            return Ok(upload.complete().await.map(drop));
        }
        let count = to_u64(bytes.len());
        if let Err(error) = upload.put_part(PutPayload::from(bytes)).await {
            return Ok(Err(error));
        }
        bar.inc(count);
    }
}

/// Reads the next bytes of the file, up to a maximum.
fn read_part(file: &fs::File, bytes_max: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}
