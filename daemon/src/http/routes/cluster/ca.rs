//! `/v1/cluster/ca`: shows and replaces the cluster's own certificate authority. Errors are JSON with accurate status codes.

use crate::cluster::ca::{CaGeneration, RotationStage};
use crate::cluster::identity::{
    ClusterCa, ClusterCaError, JoinPrerequisitesError, TrustState, encode_pem, mark_compromised_before,
};
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, PRETTY, Param, Route, RouteBuilder};
use konsul_api::ca::{CaInfo, CaRotation, CaStage, CaStatus, RotationBlocker};
use konsul_api::text::hex;
use konsul_api::time::rfc3339;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{CertInfo, fingerprint};

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/ca", "Read the cluster's own certificate authority")
        .handler(Handler::OnMember(|context, request, _| Box::pin(status(context, request)))),
    RouteBuilder::cluster_api_write(
        Method::Post,
        "/v1/cluster/ca/rotate",
        "Start to replace the cluster's own certificate authority",
    )
    .params(&[COMPROMISED, PRETTY])
    .handler(Handler::OnMember(|context, request, _| Box::pin(rotate(context, request)))),
];

const COMPROMISED: Param =
    Param::flag("compromised", "HTTPS clients that trust only an earlier CA can no longer verify the servers.");

impl MemberContext {
    /// Creates the CA of a single node that has not needed one yet.
    pub(crate) async fn ensure_ca(&self) -> Result<(), ApiError> {
        let Some(setup) = &self.cluster.certificates.join_prerequisites else { return Ok(()) };
        setup.ensure_ca().await.map_err(|error| match error {
            JoinPrerequisitesError::Stopping => ApiError::stopping(),
            error => ApiError::conflict(chain(&error)).with_reason_of(&error),
        })
    }
}

async fn cluster_ca(context: &MemberContext) -> Result<&ClusterCa, ApiError> {
    context.ensure_ca().await?;
    context.cluster.certificates.ca.as_ref().ok_or_else(|| to_api_error(&ClusterCaError::NoCa))
}

/// All of these errors depend on the present state of the cluster, so the same request may succeed later.
fn to_api_error(error: &ClusterCaError) -> ApiError {
    ApiError::conflict(chain(error)).with_reason_of(error)
}

async fn status(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let ca = cluster_ca(context).await?;
    let stored = ca.read_record().map_err(|error| to_api_error(&error))?;
    let record = stored.ok_or_else(|| to_api_error(&ClusterCaError::NoCa))?.record;
    let trust = ca.trust_state();
    let authorities = record.generations().iter().map(|generation| describe_ca(generation, &trust)).collect();
    let waiting = ca.rotation_blockers().await.ok().map(|blockers| blockers.into_iter().map(blocker_to_api).collect());
    let roots = ca.tls().file_credentials().map(|files| files.roots).unwrap_or_default();
    Ok(request.respond_json(&CaStatus {
        authorities,
        rotating: !record.is_rotation_idle(),
        waiting,
        file_authorities: roots.iter().map(|root| encode_pem("CERTIFICATE", root)).collect(),
        has_https_cert_file: context.host.config.https.tls.files.is_some(),
    }))
}

fn blocker_to_api(blocker: crate::cluster::identity::RotationBlocker) -> RotationBlocker {
    RotationBlocker { id: blocker.node_id, name: blocker.name, why: blocker.why }
}

fn describe_ca(generation: &CaGeneration, trust: &TrustState) -> CaInfo {
    let CaGeneration { number, stage, certificate, sealing_key_id, .. } = generation;
    let (from, until) = match CertInfo::parse(certificate) {
        Ok(info) => (info.validity.not_before_ms, info.validity.not_after_ms),
        Err(_) => (0, 0),
    };
    CaInfo {
        number: *number,
        stage: match stage {
            RotationStage::Active => CaStage::Active,
            RotationStage::Next => CaStage::Next,
            RotationStage::Retiring => CaStage::Retiring,
        },
        fingerprint: hex(&fingerprint(certificate)),
        not_before: rfc3339(from),
        not_after: rfc3339(until),
        sealing_key: sealing_key_id.to_string(),
        can_sign: trust.sealing_key_ids.contains(sealing_key_id),
        certificate: encode_pem("CERTIFICATE", certificate),
    }
}

async fn rotate(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let ca = cluster_ca(context).await?;
    let mut attempt = AuditedOperation::begin(context, request, "ca.rotate", "authority".to_owned());
    let rotation = async {
        let number = ca.request_rotation().await?;
        if request.query.has(COMPROMISED.name) {
            mark_compromised_before(ca, number).await?;
        }
        Ok(number)
    };
    let rotated = rotation.await.map_err(|error| to_api_error(&error));
    if let Ok(number) = &rotated {
        attempt.set_description(format!("authority {number}"));
    }
    attempt.record_result(&rotated);
    Ok(request.respond_json(&CaRotation { number: rotated? }))
}
