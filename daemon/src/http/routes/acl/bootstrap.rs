//! Consul's request for the first management token. It is always refused, because reaching a port is no permission.

use super::current_view_if_enabled;
use crate::http::context::MemberContext;
use crate::http::protocol::error::{ApiError, ApiResult};
use konsul_state::Index;

/// The error begins with Consul's words, by which tools recognize a cluster that is already set up.
pub(super) async fn refuse(context: &MemberContext) -> ApiResult {
    let index = current_view_if_enabled(context).await?.acl_bootstrap_index()?.unwrap_or(Index::ZERO);
    Err(ApiError::forbidden(format!(
        "Permission denied: ACL bootstrap no longer allowed (reset index: {index}); on a server, `sudo konsulctl acl token \
         create --management` creates such a token"
    )))
}
