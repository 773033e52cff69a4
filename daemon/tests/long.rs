//! The tests of the daemon that take long, or need root or other programs. Each module is a step of `scripts/test`, except that the step
//! `faults` also runs `surface`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::expect_used, reason = "tests")]

mod discovery;
mod faults;
#[allow(dead_code, unused_imports, clippy::explicit_write, reason = "the other tier uses the rest of it")]
mod support;
mod surface;
mod systemd;
