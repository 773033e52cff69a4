//! Finds the full name of this host, as `hostname --fqdn` does, so that its certificate is valid for that name.

use nix::libc;
use std::convert::Infallible;
use std::ffi::{CStr, CString};
use std::ptr;
use std::time::Duration;
use tokio::sync::watch;

/// The name servers may not answer yet at a boot, and the domain may change.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(600);

/// Publishes the name whenever a lookup finds one.
pub(super) async fn look_up_periodically(full_name: watch::Sender<Option<String>>) -> Infallible {
    loop {
        if let Ok(Some(found)) = tokio::task::spawn_blocking(look_up).await {
            full_name.send_replace(Some(found));
        }
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
}

fn look_up() -> Option<String> {
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_ascii_lowercase();
    if host_name.contains('.') {
        return Some(host_name);
    }
    let canonical = canonical_name(&CString::new(host_name.as_str()).ok()?)?.to_ascii_lowercase();
    // Any other name is the target of an alias, such as `localhost.localdomain`.
    canonical.starts_with(&format!("{host_name}.")).then_some(canonical)
}

#[expect(unsafe_code, reason = "the standard library does not return the canonical name")]
fn canonical_name(host_name: &CStr) -> Option<String> {
    // SAFETY: the structure has only integers and pointers, for which zero means "not given".
    let mut hints: libc::addrinfo = unsafe { std::mem::zeroed() };
    hints.ai_flags = libc::AI_CANONNAME;
    let mut found = ptr::null_mut();
    // SAFETY: the name ends with a zero byte, and the other pointers are those of local variables.
    if unsafe { libc::getaddrinfo(host_name.as_ptr(), ptr::null(), &raw const hints, &raw mut found) } != 0 {
        return None;
    }
    // SAFETY: after a success, the list has at least one element, whose name is null or a C string. The name is copied before the list is
    // freed.
    unsafe {
        let name = (*found).ai_canonname;
        let name = if name.is_null() { None } else { CStr::from_ptr(name).to_str().ok().map(str::to_owned) };
        libc::freeaddrinfo(found);
        name
    }
}
