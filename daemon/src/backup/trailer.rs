//! The end of an archive's content, which has the name of the datacenter.
//!
//! The name is not part of the state, and released versions refuse a header with a further field. So it follows the records as a skippable
//! frame of zstd: those versions include it in the hash of the content, and unpack only the first frame.

use konsul_api::number::to_u64;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The magic number of a skippable frame (RFC 8878, section 3.1.2).
const ZSTD_SKIPPABLE_MAGIC: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();
/// The last bytes of the frame. The length of the name precedes them, so that the frame is found without unpacking the records.
const FRAME_END_MARKER: &[u8] = b"KNSLDC";
/// More than the frame with the longest name.
const FRAME_BYTES_MAX: usize = 512;

/// Returns the frame with this name.
pub(super) fn encode(datacenter: &str) -> io::Result<Vec<u8>> {
    let name_bytes = u8::try_from(datacenter.len()).map_err(io::Error::other)?;
    let payload = [datacenter.as_bytes(), &[name_bytes], FRAME_END_MARKER].concat();
    let payload_bytes = u32::try_from(payload.len()).map_err(io::Error::other)?;
    Ok([&ZSTD_SKIPPABLE_MAGIC[..], &payload_bytes.to_le_bytes(), &payload].concat())
}

/// Returns the name at the end of an archive of this length; `None`: it has none.
pub(super) fn read_datacenter(archive: &File, bytes: u64) -> io::Result<Option<String>> {
    let mut end = vec![0; usize::try_from(bytes).unwrap_or(usize::MAX).min(FRAME_BYTES_MAX)];
    let from = bytes - to_u64(end.len());
    archive.read_exact_at(&mut end, from)?;
    Ok(decode(&end).map(str::to_owned))
}

fn decode(end: &[u8]) -> Option<&str> {
    let (name_bytes, before) = end.strip_suffix(FRAME_END_MARKER)?.split_last()?;
    let name_start = before.len().checked_sub(usize::from(*name_bytes))?;
    let name = str::from_utf8(&before[name_start..]).ok()?;
    end.ends_with(&encode(name).ok()?).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_datacenter_trailer_decodes_only_if_it_is_complete_and_zstd_skips_it() {
        let records = zstd::encode_all(&b"records"[..], 0).unwrap();
        let frame = encode("fra1").unwrap();
        assert_eq!(frame, b"\x50\x2a\x4d\x18\x0b\0\0\0fra1\x04KNSLDC");
        let content = [&records[..], &frame].concat();
        assert_eq!(decode(&content), Some("fra1"));
        assert_eq!(zstd::decode_all(&content[..]).unwrap(), b"records");
        assert_eq!(decode(&records), None);
        assert!((1..=frame.len()).all(|cut| decode(&frame[cut..]).is_none()));
    }
}
