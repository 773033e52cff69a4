//! Reads text files that people edit: configuration, tokens, keys and certificates. All of them are read here, so that each is
//! accepted in every encoding that editors use.

use konsul_api::number::to_u64;
use konsul_api::text;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The limit for a pipe or a device, which is far more than any of these files has. A mistaken path may name a device without an end.
const STREAM_BYTES_MAX: u64 = 16 << 20;

/// Reads a text file. Bytes that are not UTF-8 cause an error that names the line.
pub fn read(path: &Path) -> io::Result<String> {
    text::decode(&read_bytes(path)?).map_err(not_text_error)
}

/// Reads a file with certificates or a key.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    text::decode_pem_file(&read_bytes(path)?).map_err(not_text_error)
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = File::open(path)?;
    let bytes_max = file.metadata()?.len().max(STREAM_BYTES_MAX);
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if to_u64(bytes.len()) > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {} MiB", bytes_max >> 20)));
    }
    Ok(bytes)
}

fn not_text_error(error: text::TextDecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_in_any_text_encoding_and_binary_data_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("konsul.toml");
        std::fs::write(&path, "\u{feff}[node]\r\nname = \"n1\"\r\n").unwrap();
        assert_eq!(read(&path).unwrap(), "[node]\r\nname = \"n1\"\r\n");
        std::fs::write(&path, b"[node]\nname = \"caf\xe9\"\n").unwrap();
        let error = read(&path).unwrap_err();
        assert!(error.to_string().contains("line 2"), "{error}");
        assert!(read_pem(&path).unwrap().starts_with(b"[node]"), "a comment may have any encoding");
        assert_eq!(read(&dir.path().join("none")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_large_file_is_read_but_a_device_without_an_end_is_refused() {
        let large = tempfile::NamedTempFile::new().unwrap();
        large.as_file().set_len(STREAM_BYTES_MAX + 1).unwrap();
        assert_eq!(to_u64(read_bytes(large.path()).unwrap().len()), STREAM_BYTES_MAX + 1);
        assert_eq!(read_pem(Path::new("/dev/zero")).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
