//! Creates the first token. One log entry sets the access control mode and creates the token, so that no other client can bootstrap
//! the cluster in between.

use super::mode::authorize_mode_change;
use super::token::{secret_response, to_api};
use super::{AclMode, BODY_LIMIT, body::BootstrapBody, current_view_if_enabled};
use crate::audit::event;
use crate::go_format::object;
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, Upload};
use crate::raft::Consistency;
use konsul_api::acl::{BootstrapResponse, Mode, Token};
use konsul_state::{AclToken, AclWrite, EnableAcl, MANAGEMENT_POLICY_ID, View};
use uuid::Uuid;

/// Returns the mode that takes effect with the first token, if the client names one.
async fn requested_mode(context: &MemberContext, request: &ApiRequest<'_>) -> Result<Option<AclMode>, ApiError> {
    let mode = match request.query.first("mode") {
        None => return Ok(None),
        Some(b"watch") => AclMode::Watch,
        Some(b"on") => AclMode::On,
        Some(_) => return Err(ApiError::bad_request("the mode that begins with the first token is `watch` or `on`")),
    };
    let is_off = context.view(Consistency::Strong).await?.acl_mode()? == AclMode::Off;
    let current_mode = if is_off { Mode::Off } else { Mode::On };
    authorize_mode_change(context, request, current_mode).await?;
    Ok(Some(mode))
}

fn refuse_if_bootstrapped(view: &View) -> Result<(), ApiError> {
    let Some(at) = view.acl_bootstrap_index()? else { return Ok(()) };
    Err(ApiError::forbidden(format!("Permission denied: ACL bootstrap no longer allowed (reset index: {at})")))
}

/// Returns the secret of the new token: the one in the body, or a random one.
async fn given_or_random_secret(body: Upload) -> Result<String, ApiError> {
    let text = upload::read(body, BODY_LIMIT).await?;
    let BootstrapBody { secret } =
        if text.trim_ascii().is_empty() { BootstrapBody::default() } else { object::parse_body(&text)? };
    match secret.as_str() {
        "" => Ok(Uuid::new_v4().to_string()),
        given if Uuid::try_parse(given).is_ok() => Ok(secret),
        _ => Err(ApiError::bad_request("Invalid Token: BootstrapSecret is not a valid UUID")),
    }
}

/// Creates the first management token. With `?mode=`, the same log entry enables access control. Without it, access control must already be
/// enabled.
pub(super) async fn bootstrap(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let consensus = &context.cluster.consensus;
    let mode = requested_mode(context, request).await?;
    if mode.is_none() {
        drop(current_view_if_enabled(context).await?);
    }
    let accessor = Uuid::new_v4();
    let secret_id = given_or_random_secret(body).await?;
    let row = AclToken {
        accessor: accessor.into_bytes(),
        secret_hash: permissions::hash_secret(secret_id.as_bytes()),
        description: "Bootstrap Token (Global Management)",
        policies: vec![MANAGEMENT_POLICY_ID],
        created_ms: context.host.clock.wall().as_millis(),
        ..AclToken::default()
    };
    let attempt = AuditedOperation::begin(context, request, event::ACL_CHANGE, format!("first token {accessor}"));
    // A second bootstrap is refused before it writes a log entry, and the mode stays as it is.
    let precheck = refuse_if_bootstrapped(&consensus.state().view()?);
    let committed = match (precheck, mode) {
        (Err(refused), _) => Err(refused),
        (Ok(()), Some(mode)) => {
            consensus.propose(&EnableAcl { mode, token: row.clone() }).await.map_err(ApiError::from)
        }
        (Ok(()), None) => consensus.propose(&AclWrite::Bootstrap(row.clone())).await.map_err(ApiError::from),
    };
    let committed = match committed {
        // Another client was faster, so this one gets the same refusal.
        Ok(lost) if !lost.outcome => {
            context.view(Consistency::Strong).await.and_then(|view| refuse_if_bootstrapped(&view)).map(|()| lost)
        }
        committed => committed,
    };
    attempt.record_result(&committed);
    let index = committed?.index.get();
    let view = current_view_if_enabled(context).await?;
    let token = Token { create_index: index, modify_index: index, ..to_api(&view, &row)? };
    let token = Token { secret_id: secret_id.clone(), ..token };
    Ok(secret_response(request, &BootstrapResponse { id: secret_id, token }))
}
