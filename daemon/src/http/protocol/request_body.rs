//! The body of a request as it arrives. If the client of a write has given up, an error replaces its end, so that the write stays incomplete.

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Returns whether the client has given up. It is called when the whole body has arrived.
pub(crate) type GiveUpCheck = Box<dyn FnOnce() -> bool + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestBodyError {
    #[error(transparent)]
    Receive(#[from] hyper::Error),
    #[error("the client has given up")]
    GivenUp,
}

pub(crate) struct RequestBody {
    incoming: Incoming,
    check: Option<GiveUpCheck>,
}

impl RequestBody {
    pub(crate) fn new(incoming: Incoming, check: Option<GiveUpCheck>) -> RequestBody {
        RequestBody { incoming, check }
    }
}

impl From<Incoming> for RequestBody {
    fn from(incoming: Incoming) -> RequestBody {
        RequestBody::new(incoming, None)
    }
}

impl fmt::Debug for RequestBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.incoming.fmt(f)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = RequestBodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        let RequestBody { incoming, check } = self.get_mut();
        let frame = ready!(Pin::new(&mut *incoming).poll_frame(cx)).transpose()?;
        // The end of a chunked body shows only after its last frame.
        let is_last = !frame.as_ref().is_some_and(Frame::is_data) || incoming.is_end_stream();
        if is_last && check.take().is_some_and(|has_given_up| has_given_up()) {
            return Poll::Ready(Some(Err(RequestBodyError::GivenUp)));
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}
