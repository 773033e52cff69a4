//! The body of a request as it arrives. Its end can be withheld, so that a write whose client has given up stays incomplete.

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Returns whether the client still waits. It is first polled when the whole body has arrived.
pub(crate) type ClientCheck = Pin<Box<dyn Future<Output = bool> + Send + Sync>>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestBodyError {
    #[error(transparent)]
    Receive(#[from] hyper::Error),
    #[error("the client has given up")]
    GivenUp,
}

pub(crate) struct RequestBody {
    incoming: Incoming,
    check: Option<ClientCheck>,
    /// The last frame, while the check runs.
    withheld: Option<Frame<Bytes>>,
}

impl RequestBody {
    pub(crate) fn new(incoming: Incoming, check: Option<ClientCheck>) -> RequestBody {
        RequestBody { incoming, check, withheld: None }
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
        let RequestBody { incoming, check, withheld } = self.get_mut();
        let Some(is_waiting) = check else { return Pin::new(incoming).poll_frame(cx).map_err(Into::into) };
        if withheld.is_none() {
            // The end of a chunked body shows only after its last frame. It then stands for an empty one.
            match ready!(Pin::new(&mut *incoming).poll_frame(cx)).transpose()? {
                Some(frame) if frame.is_data() && !incoming.is_end_stream() => return Poll::Ready(Some(Ok(frame))),
                last => *withheld = Some(last.unwrap_or_else(|| Frame::data(Bytes::new()))),
            }
        }
        let is_waiting = ready!(is_waiting.as_mut().poll(cx));
        *check = None;
        let last = withheld.take();
        Poll::Ready(if is_waiting { last.map(Ok) } else { Some(Err(RequestBodyError::GivenUp)) })
    }

    fn is_end_stream(&self) -> bool {
        self.withheld.is_none() && self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.withheld.is_some() { SizeHint::default() } else { self.incoming.size_hint() }
    }
}
