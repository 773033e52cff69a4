//! `/v1/cluster/ca`: shows and replaces the cluster's own certificate authority. Errors are JSON with accurate status codes.

use crate::cluster::ca::{Generation, Stage};
use crate::cluster::identity::{Authority, AuthorityError, Shown, pem};
use crate::http::audited::Attempt;
use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, Route, RouteBuilder};
use crate::telemetry::chain;
use crate::tls::{CertInfo, fingerprint};
use konsul_api::ca::{CaInfo, CaRotation, CaStage, CaStatus, RotationBlocker};
use konsul_api::text::hex;
use konsul_api::time::rfc3339;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster(Method::Get, "/v1/cluster/ca", "Read the cluster's own certificate authority")
        .handler(Handler::Member(|context, request, _| Box::pin(status(context, request)))),
    RouteBuilder::cluster_write(
        Method::Post,
        "/v1/cluster/ca/rotate",
        "Start to replace the cluster's own certificate authority",
    )
    .handler(Handler::Member(|context, request, _| Box::pin(rotate(context, request)))),
];

fn authority(context: &Context) -> Result<&Authority, ApiError> {
    context.cluster.certificates.authority.as_ref().ok_or_else(|| refused(&AuthorityError::None))
}

/// All of these errors depend on the present state of the cluster, so the same request may succeed later.
fn refused(error: &AuthorityError) -> ApiError {
    ApiError::conflict(chain(error))
}

async fn status(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let authority = authority(context)?;
    let stored = authority.stored().map_err(|error| refused(&error))?;
    let record = stored.ok_or_else(|| refused(&AuthorityError::None))?.record;
    let shown = authority.shown();
    let authorities = record.generations().iter().map(|generation| describe(generation, &shown)).collect();
    let waiting = authority.waiting().await.ok().map(|waiting| {
        let one = |w: crate::cluster::identity::Waiting| RotationBlocker { id: w.node_id, name: w.name, why: w.why };
        waiting.into_iter().map(one).collect()
    });
    Ok(request.serialized(&CaStatus { authorities, rotating: !record.is_settled(), waiting }))
}

fn describe(generation: &Generation, shown: &Shown) -> CaInfo {
    let Generation { number, stage, certificate, sealing_key, .. } = generation;
    let validity = CertInfo::of(certificate).map(|facts| facts.validity);
    let (from, until) = validity.map_or((0, 0), |validity| (validity.not_before_ms, validity.not_after_ms));
    CaInfo {
        number: *number,
        stage: match stage {
            Stage::Active => CaStage::Active,
            Stage::Next => CaStage::Next,
            Stage::Retiring => CaStage::Retiring,
        },
        fingerprint: hex(&fingerprint(certificate)),
        not_before: rfc3339(from),
        not_after: rfc3339(until),
        sealing_key: sealing_key.to_string(),
        can_sign: shown.sealing_keys.contains(sealing_key),
        certificate: pem("CERTIFICATE", certificate),
    }
}

async fn rotate(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let authority = authority(context)?;
    let mut attempt = Attempt::begin(context, request, "ca.rotate", "authority".to_owned());
    let rotated = authority.rotate().await.map_err(|error| refused(&error));
    if let Ok(number) = &rotated {
        attempt.was(format!("authority {number}"));
    }
    attempt.end(&rotated);
    Ok(request.serialized(&CaRotation { number: rotated? }))
}
