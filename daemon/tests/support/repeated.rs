//! Work that a thread repeats beside a test.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The work ends when this value is dropped, also if the test fails.
pub(crate) struct Repeated(Option<(Sender<()>, JoinHandle<()>)>);

impl Repeated {
    pub(crate) fn start(pause: Duration, mut work: impl FnMut() + Send + 'static) -> Repeated {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            work();
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                work();
            }
        });
        Repeated(Some((stop, thread)))
    }
}

impl Drop for Repeated {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.0.take() else { return };
        drop(stop);
        assert!(thread.join().is_ok() || thread::panicking(), "the repeated work has failed");
    }
}
