//! The body of a response, which is either complete or streamed while it is produced.

use bytes::Bytes;
use hyper::Response;
use hyper::body::{Frame, SizeHint};
use konsul_api::number::to_u64;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc;

/// The body of a response.
#[derive(Debug)]
pub(crate) enum Body {
    /// The complete body. It is small, or already counted in the memory for responses.
    Full(Bytes),
    /// The complete body, written for this request alone. The pipeline counts it before it is sent.
    FullUnbudgeted(Bytes),
    /// Produced while it is sent. An error truncates it, which the client detects.
    Stream(mpsc::Receiver<io::Result<Bytes>>),
}

impl Body {
    pub(crate) const EMPTY: Body = Body::Full(Bytes::new());
}

/// Returns a copy of a response for other clients, or `None` if the response is produced while it is sent.
pub(crate) fn clone_unless_streamed(response: &Response<Body>) -> Option<Response<Bytes>> {
    let (Body::Full(bytes) | Body::FullUnbudgeted(bytes)) = response.body() else { return None };
    let mut copy = Response::new(bytes.clone());
    *copy.status_mut() = response.status();
    copy.headers_mut().clone_from(response.headers());
    Some(copy)
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Body {
        Body::FullUnbudgeted(Bytes::from(bytes))
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match self.get_mut() {
            Body::Full(bytes) | Body::FullUnbudgeted(bytes) if bytes.is_empty() => Poll::Ready(None),
            Body::Full(bytes) | Body::FullUnbudgeted(bytes) => {
                Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes)))))
            }
            Body::Stream(chunks) => chunks.poll_recv(cx).map(|chunk| chunk.map(|chunk| chunk.map(Frame::data))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Full(bytes) | Body::FullUnbudgeted(bytes) => bytes.is_empty(),
            Body::Stream(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Full(bytes) | Body::FullUnbudgeted(bytes) => SizeHint::with_exact(to_u64(bytes.len())),
            Body::Stream(_) => SizeHint::default(),
        }
    }
}
