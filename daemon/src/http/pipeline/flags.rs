//! Checks the parameters that are true or false, before anything else reads them.
//!
//! A false flag is removed from the request. So no handler, cache or permission check can mistake it for a true one, and neither can a
//! server or a linked datacenter of version 1.1.0, which only tests whether a flag is present.

use crate::http::protocol::error::ApiError;
use crate::http::protocol::query::QueryString;
use crate::http::proxy::forwarded_read::without_params;
use crate::http::route::{ParamKind, Route};
use hyper::Uri;

/// Returns the target without its false flags, or `None` if it has none. Fails if a boolean parameter has another value.
///
/// The target is on the heap, so that the future of a blocking query stays small.
pub(super) fn without_false_flags(
    route: &Route,
    target: &Uri,
    query: &QueryString<'_>,
) -> Result<Option<Box<Uri>>, ApiError> {
    let mut false_flags = Vec::new();
    for param in route.boolean_params() {
        if query.boolean(param.name)? == Some(false) && param.kind == ParamKind::Flag {
            false_flags.push(param.name.as_bytes());
        }
    }
    if false_flags.is_empty() {
        return Ok(None);
    }
    Ok(Some(Box::new(without_params(target, |name| false_flags.contains(&name)))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::router::ROUTES;

    #[test]
    fn every_false_flag_of_every_route_is_removed_and_other_parameters_stay_as_sent() {
        for route in &ROUTES {
            for param in route.boolean_params() {
                let checked = |value: &str| {
                    let target: Uri = format!("/a%2Fb?x=%20&{}{value}&y", param.name).parse().unwrap();
                    let query = QueryString::parse(target.query()).unwrap();
                    without_false_flags(route, &target, &query).unwrap().map(|target| target.to_string())
                };
                let expected = (param.kind == ParamKind::Flag).then(|| "/a%2Fb?x=%20&y".to_owned());
                let found = [checked(""), checked("=true"), checked("=false")];
                assert_eq!(found, [None, None, expected], "{} {}", route.template(), param.name);
            }
        }
    }
}
