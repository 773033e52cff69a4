//! Checks the size of the host's memory pages, which a kernel for arm64 can set to 4, 16 or 64 KiB.

/// The sizes with which the tests have run. LMDB and the other modules are also written for 64 KiB. A test needs a kernel with such pages:
/// `qemu-aarch64 -p` maps only the existing part of a file, and LMDB crashes when the file has grown.
const SUPPORTED_PAGE_BYTES: [usize; 2] = [4096, 16384];

/// The host has memory pages of another size.
#[derive(Debug, thiserror::Error)]
#[error(
    "this host has memory pages of {bytes} bytes, but konsuld supports only {} and {}; boot a kernel with such pages",
    SUPPORTED_PAGE_BYTES[0],
    SUPPORTED_PAGE_BYTES[1]
)]
pub struct PageSizeError {
    bytes: usize,
}

/// Returns an error if the host's memory pages, which are `bytes` long, are not supported.
pub fn check_page_size(bytes: usize) -> Result<(), PageSizeError> {
    if SUPPORTED_PAGE_BYTES.contains(&bytes) { Ok(()) } else { Err(PageSizeError { bytes }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_pages_above_16_kib_are_refused() {
        check_page_size(4096).unwrap();
        check_page_size(16384).unwrap();
        let refused = check_page_size(65536).unwrap_err().to_string();
        assert!(refused.contains("pages of 65536 bytes, but konsuld supports only 4096 and 16384;"), "{refused}");
    }
}
