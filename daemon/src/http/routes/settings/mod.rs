//! `/v1/cluster/settings`: the settings of backups, notifications and the web proxy, which the cluster stores once.
//!
//! Operators read them without secrets. Only the services on a server get the secrets, through its admin socket.

mod change;
pub(super) mod import;
mod secrets;
mod trial;

use crate::cluster_settings::{self, ALL_HOSTS, StoredSettings};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, Method, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder};
use konsul_api::settings::{
    ClusterSettings, HostSettingsResponse, PROXY_EXCEPT, PROXY_URL, SettingsChange, SettingsSource, ShownSetting,
    TrialAnswer,
};
use konsul_net::WebProxy;
use std::sync::Once;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(Method::Get, PATH, "Read the settings of backups, notifications and the web proxy")
        .read_params(ReadParamSupport::Consistency)
        .handler(Handler::OnMember(|context, request, _| Box::pin(show(context, request)))),
    // A new destination receives all keys, so this needs the permission to gain any other.
    RouteBuilder::cluster_api(Method::Put, PATH, "Change settings, after every voter has tried them")
        .permission(RequiredPermission::Management)
        .body(RequestBody::json::<SettingsChange>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(update(context, request, body)))),
    RouteBuilder::cluster_api(Method::Post, "/v1/cluster/settings/import", "Import the file backup.conf of the voters")
        .permission(RequiredPermission::Management)
        .handler(Handler::OnMember(|context, request, _| Box::pin(import::on_request(context, request)))),
    RouteBuilder::cluster_api(
        Method::Get,
        HOST_PATH,
        "Read the settings of this server with their secrets, for its services",
    )
    .permission(RequiredPermission::Administrator)
    .handler(Handler::OnMember(|context, request, _| Box::pin(async { read_for_host(context, request) }))),
    RouteBuilder::cluster_api(
        Method::Put,
        HOST_PATH,
        "Report the result of trying settings, for this server's services",
    )
    .permission(RequiredPermission::Administrator)
    .body(RequestBody::json::<TrialAnswer>())
    .handler(Handler::OnMember(|context, request, body| Box::pin(answer(context, request, body)))),
];

const PATH: &str = "/v1/cluster/settings";
const HOST_PATH: &str = "/v1/internal/settings/host";
const BODY_LIMIT: BodyLimit = BodyLimit { bytes_max: 128 << 10, error_advice: "A value has at most 4096 bytes." };

impl Object<'_> for SettingsChange {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("host", &mut self.host, "The only server to which the change applies. Default: all servers.");
        list.field("set", &mut self.set, "The new values, by the names of their settings.");
        list.field("unset", &mut self.unset, "The names of the settings to remove.");
        list.field("dry_run", &mut self.dry_run, "Let the servers try the change, and store nothing.");
    }
}

impl Object<'_> for TrialAnswer {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("id", &mut self.id, "The id of the trial.");
        list.field("notifier", &mut self.notifier, "Whether the service for notifications answers.");
        list.field("done", &mut self.done, "Whether the task has ended. Otherwise it has begun.");
        list.field("error", &mut self.error, "Why the task has failed.");
        list.field("values", &mut self.values, "For an import: the settings in the files of this server.");
        list.field("own_copy", &mut self.own_copy, "For an import: whether this server has a destination of its own.");
        list.field("fingerprint", &mut self.fingerprint, "For an import: the fingerprint of backup.conf.");
        list.require(&["id"]);
    }
}

async fn show(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let permit = context.permit(request.options).await?;
    let view = context.cluster.consensus.view(&permit)?;
    let settings = StoredSettings::in_force(&view)?.settings.into_iter().map(|setting| {
        let secret = !setting.sealed.is_empty();
        let value = if secret { None } else { Some(setting.value) };
        ShownSetting { name: setting.name, value, secret, host: setting.host }
    });
    Ok(request
        .respond_json(&ClusterSettings { source: cluster_settings::source(&view)?, settings: settings.collect() }))
}

async fn update(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let body = upload::read(body, BODY_LIMIT).await?;
    let wanted: SettingsChange = object::parse_konsul_body(&body).map_err(ApiError::bad_request)?;
    Ok(request.respond_json(&Box::pin(change::apply(context, request, &wanted)).await?))
}

/// An agent forwards the requests of its administrators, who must not get the secrets of the servers.
fn require_own_admin_socket(request: &ApiRequest<'_>) -> Result<(), ApiError> {
    match request.client {
        Client::AdminSocket(_) => Ok(()),
        Client::PlainTcp(_) | Client::Tls(..) | Client::Agent(_) | Client::Link(_) => {
            Err(ApiError::forbidden("only the services on a server get its settings, through the admin socket"))
        }
    }
}

/// Reads the state of this node, because the notifier and `snapshot save --stale` need their settings without a leader.
fn read_for_host(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    require_own_admin_socket(request)?;
    let (source, stored, pending) = {
        let view = context.cluster.consensus.state().view()?;
        (cluster_settings::source(&view)?, StoredSettings::in_force(&view)?, trial::Trial::read(&view)?)
    };
    let mut settings = secrets::open_for_host(context, &stored, &context.cluster.consensus.identity().name);
    settings.source = source;
    let trial = pending.and_then(|trial| trial.request_to_own_host(context));
    Ok(request.respond_json(&HostSettingsResponse { settings, trial }))
}

async fn answer(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    require_own_admin_socket(request)?;
    let body = upload::read(body, BODY_LIMIT).await?;
    let answer: TrialAnswer = object::parse_konsul_body(&body).map_err(ApiError::bad_request)?;
    trial::record_answer(context, answer).await?;
    Ok(request.respond_json(&true))
}

/// Returns the web proxy through which logins fetch the keys of issuers.
pub(super) fn web_proxy(context: &MemberContext) -> Result<WebProxy, ApiError> {
    let (source, stored) = {
        let view = context.cluster.consensus.state().view()?;
        (cluster_settings::source(&view)?, StoredSettings::in_force(&view)?)
    };
    let values = match source {
        SettingsSource::Files => context.cluster.acl.proxy_of_config().clone(),
        SettingsSource::Cluster => {
            let opened = secrets::open_for_host(context, &stored, ALL_HOSTS);
            if opened.unreadable.iter().any(|name| name == PROXY_URL) {
                return Err(ApiError::conflict("this server cannot open the setting proxy.url; set it again"));
            }
            if !opened.values.contains_key(PROXY_URL) && context.cluster.acl.proxy_of_config().contains_key(PROXY_URL) {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::warn!(
                        "proxy.url in the configuration has no effect; use `konsulctl settings set proxy.url=…`"
                    );
                });
            }
            opened.values
        }
    };
    let value = |name| values.get(name).map_or("", String::as_str);
    WebProxy::new(value(PROXY_URL), value(PROXY_URL), value(PROXY_EXCEPT))
        .map_err(|error| ApiError::conflict(error.to_string()))
}
