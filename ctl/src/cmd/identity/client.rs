//! `konsulctl client`: applications that receive signed tokens of a tenant.

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    output::{self, Cell},
    terminal::prompt::YesArg,
};
use konsul_api::identity::{DeleteResponse, Tenant, TenantClient, TenantClientRequest};

/// `konsulctl client …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClientCommand {
    /// Create a client, and print its secret once
    #[command(after_help = "Only the secret is written to stdout. The client exchanges it for tokens:\n  \
                            curl -u web -d grant_type=client_credentials https://id.example.net/t/acme/token\n\n\
                            Examples:\n  konsulctl client create web --tenant acme --audience orders >web.secret\n  \
                            konsulctl client create web --tenant acme --audience orders --audience stock --scope read")]
    Create {
        #[command(flatten)]
        client: ClientName,
        /// Application that accepts the tokens (audience); may be repeated. The first one is the default
        #[arg(long, value_name = "APP", required = true)]
        audience: Vec<String>,
        /// Scope that the client may request; may be repeated
        #[arg(long, value_name = "SCOPE")]
        scope: Vec<String>,
    },
    /// List the clients of a tenant
    #[command(after_help = "Examples:\n  konsulctl client list --tenant acme")]
    List(TenantArg),
    /// Show a client
    #[command(after_help = "Examples:\n  konsulctl client show web --tenant acme")]
    Show(ClientName),
    /// Change the audiences and scopes of a client
    #[command(after_help = "Each option replaces all previous values of its kind.\n\n\
                            Examples:\n  konsulctl client set web --tenant acme --scope read --scope write\n  \
                            konsulctl client set web --tenant acme --no-scopes")]
    Set {
        #[command(flatten)]
        client: ClientName,
        /// Application that accepts the tokens (audience); may be repeated
        #[arg(long, value_name = "APP")]
        audience: Vec<String>,
        /// Scope that the client may request; may be repeated
        #[arg(long, value_name = "SCOPE")]
        scope: Vec<String>,
        /// Remove all scopes
        #[arg(long, conflicts_with = "scope")]
        no_scopes: bool,
    },
    /// Create a second secret for a client, and print it once
    #[command(
        after_help = "Both secrets are valid until the older one is deleted, so that the application can be changed in \
                            between.\n\n\
                            Examples:\n  konsulctl client secret web --tenant acme >web.secret\n  \
                            konsulctl client secret web --tenant acme --delete-old"
    )]
    Secret {
        #[command(flatten)]
        client: ClientName,
        /// Delete the older secret, and create none
        #[arg(long)]
        delete_old: bool,
        #[command(flatten)]
        confirmation: YesArg,
    },
    /// Stop issuing tokens to a client
    #[command(after_help = "Existing tokens are accepted until they expire; `konsulctl tenant show` prints their \
                            lifetime.\n\n\
                            Examples:\n  konsulctl client disable web --tenant acme")]
    Disable(ClientName),
    /// Issue tokens to a client again
    #[command(after_help = "Examples:\n  konsulctl client enable web --tenant acme")]
    Enable(ClientName),
    /// Delete a client
    #[command(after_help = "Its name cannot be used again in this tenant, because verifiers may still trust it.\n\n\
        Examples:\n  konsulctl client delete web --tenant acme")]
    Delete {
        #[command(flatten)]
        client: ClientName,
        #[command(flatten)]
        confirmation: YesArg,
    },
}

/// The tenant.
#[derive(Debug, clap::Args)]
pub(crate) struct TenantArg {
    /// Tenant of the client
    #[arg(long, value_name = "TENANT")]
    tenant: String,
}

/// An existing object.
#[derive(Debug, clap::Args)]
pub(crate) struct ClientName {
    /// Its name
    #[arg(value_name = "CLIENT")]
    id: String,
    #[command(flatten)]
    tenant: TenantArg,
}

impl ClientName {
    fn path(&self, what: &str) -> Path {
        Path::of_object(&format!("/v1/identity/{what}/"), &format!("{}/{}", self.tenant.tenant, self.id))
    }
}

pub(crate) async fn run(clients: ClientCommand, context: &Context) -> anyhow::Result<Exit> {
    match clients {
        ClientCommand::Create { client, audience, scope } => {
            let request = TenantClientRequest { audiences: Some(audience), scopes: Some(scope), enabled: None };
            create(&client, &request, context).await
        }
        ClientCommand::List(tenant) => list(&tenant, context).await,
        ClientCommand::Show(client) => context.send_and_print(&ApiRequest::get(client.path("client")), describe).await,
        ClientCommand::Set { client, audience, scope, no_scopes } => {
            let request = TenantClientRequest {
                audiences: if audience.is_empty() { None } else { Some(audience) },
                scopes: if scope.is_empty() && !no_scopes { None } else { Some(scope) },
                enabled: None,
            };
            if request == TenantClientRequest::default() {
                return Err(usage_error("specify the change with --audience, --scope or --no-scopes"));
            }
            update_client(&client, &request, context).await
        }
        ClientCommand::Secret { client, delete_old: false, .. } => add_secret(&client, context).await,
        ClientCommand::Secret { client, delete_old: true, confirmation } => {
            let question = format!("Delete the older secret of {}? It cannot be brought back.", client.id);
            confirmation.confirm(&question, context.output)?;
            let deleted = |_: &TenantClient| format!("deleted: only the newest secret of {} is valid", client.id);
            context.send_and_print(&ApiRequest::delete(client.path("secret")), deleted).await
        }
        ClientCommand::Disable(client) => {
            let request = TenantClientRequest { enabled: Some(false), ..TenantClientRequest::default() };
            update_client(&client, &request, context).await
        }
        ClientCommand::Enable(client) => {
            let request = TenantClientRequest { enabled: Some(true), ..TenantClientRequest::default() };
            update_client(&client, &request, context).await
        }
        ClientCommand::Delete { client, confirmation } => {
            let question = format!("Delete the client {}? Its name cannot be used again.", client.id);
            confirmation.confirm(&question, context.output)?;
            let deleted = |_: &DeleteResponse| format!("deleted: {}", client.id);
            context.send_and_print(&ApiRequest::delete(client.path("client")), deleted).await
        }
    }
}

async fn create(client: &ClientName, request: &TenantClientRequest, context: &Context) -> anyhow::Result<Exit> {
    let made: TenantClient =
        context.client.send_for_json(&ApiRequest::post(client.path("client")).json(request)?).await?;
    context.output.print_result(&made, || made.secret.clone().unwrap_or_default())?;
    let tenant = Path::of_object("/v1/identity/tenant/", &client.tenant.tenant);
    let Tenant { issuer, .. } = context.client.get(tenant).await?;
    context.output.note(&format!(
        "This is the secret of {}, which is not shown again. The application gets its tokens at {issuer}/token",
        client.id
    ));
    Ok(Exit::Done)
}

async fn list(TenantArg { tenant }: &TenantArg, context: &Context) -> anyhow::Result<Exit> {
    let path = Path::of_object("/v1/identity/clients/", tenant);
    let all: Vec<TenantClient> = context.client.get(path).await?;
    let columns = ["CLIENT", "ENABLED", "AUDIENCES", "SCOPES", "SECRETS"];
    context.output.print_result(&all, || output::table(&columns, all.iter().map(client_row)))
}

fn client_row(client: &TenantClient) -> Vec<Cell> {
    let secrets = match client.secrets.last() {
        Some(newest) => format!("{}, newest {newest}", client.secrets.len()),
        None => "none".to_owned(),
    };
    let audiences = client.audiences.join(" ");
    let scopes = client.scopes.join(" ");
    output::row(&[&client.id, &output::yes_no(client.enabled), &audiences, &scopes, &secrets])
}

fn describe(client: &TenantClient) -> String {
    output::format_fields(&[
        ("Client", client.id.clone()),
        ("Enabled", output::yes_no(client.enabled).to_owned()),
        ("Audiences", client.audiences.join(" ")),
        ("Scopes", client.scopes.join(" ")),
        ("Created", client.created_at.clone()),
        ("Secrets created", client.secrets.join(", ")),
    ])
}

async fn update_client(client: &ClientName, request: &TenantClientRequest, context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::put(client.path("client")).json(request)?;
    context.send_and_print(&request, |_: &TenantClient| format!("changed: {}", client.id)).await
}

async fn add_secret(client: &ClientName, context: &Context) -> anyhow::Result<Exit> {
    let made: TenantClient = context.client.send_for_json(&ApiRequest::post(client.path("secret"))).await?;
    context.output.print_result(&made, || made.secret.clone().unwrap_or_default())?;
    context.output.note(
        "The older secret is still valid. When the application uses the new one, delete the older one with \
         --delete-old",
    );
    Ok(Exit::Done)
}
