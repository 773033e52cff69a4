//! `konsulctl tenant`: issuers of signed tokens.

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    format::duration,
    output,
    terminal::prompt::YesArg,
};
use konsul_api::identity::{DeleteResponse, KeyRotationRequest, KeyStage, Tenant, TenantRequest};
use std::time::Duration;

/// `konsulctl tenant …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TenantCommand {
    /// Create a tenant: an issuer of signed tokens with its own keys
    #[command(
        after_help = "Applications that accept its tokens must reach the issuer's address, over HTTPS, at any node or \
        through a proxy. The address is part of every token and does not change.\n\n\
        Examples:\n  \
        konsulctl tenant create acme --issuer https://id.example.net/t/acme\n  \
        konsulctl tenant create shop --issuer https://login.shop.example   # a host name of its own"
    )]
    Create {
        /// Lower-case letters, digits, dots, - and _
        #[arg(value_name = "TENANT")]
        name: String,
        /// https://HOST/t/TENANT, or https://HOST
        #[arg(long, value_name = "URL")]
        issuer: String,
        /// How long its tokens are valid, 1m to 24h [default: 15m]
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        ttl: Option<Duration>,
    },
    /// List all tenants
    #[command(after_help = "Examples:\n  konsulctl tenant list\n  konsulctl tenant list --json")]
    List,
    /// Show a tenant with its signing keys
    #[command(after_help = "Examples:\n  konsulctl tenant show acme")]
    Show {
        /// Its name
        #[arg(value_name = "TENANT")]
        name: String,
    },
    /// Change how long the tokens of a tenant are valid
    #[command(after_help = "Existing tokens keep their lifetime.\n\nExamples:\n  konsulctl tenant set acme --ttl 5m")]
    Set {
        /// Its name
        #[arg(value_name = "TENANT")]
        name: String,
        /// How long its tokens are valid, 1m to 24h
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        ttl: Duration,
    },
    /// Sign with the next key from now on
    #[command(
        after_help = "The leader does this every 30 days. Applications that accept the tokens know the next key \
                      already, so none is refused.\n\n\
                      With --compromised, all existing tokens become invalid. Applications fetch the new keys when \
                      their cached keys expire. Until then, they refuse new tokens and accept those that a thief signs \
                      with a stolen key. Restart the applications to avoid this.\n\n\
                      Examples:\n  \
                      konsulctl tenant rotate acme\n  \
                      konsulctl tenant rotate acme --compromised"
    )]
    Rotate {
        /// Its name
        #[arg(value_name = "TENANT")]
        name: String,
        /// The keys were stolen: replace all of them
        #[arg(long)]
        compromised: bool,
        #[command(flatten)]
        confirmation: YesArg,
    },
    /// Delete a tenant with its keys and clients
    #[command(
        after_help = "Its tokens are no longer accepted. No new tenant can have its name, because verifiers may still \
                      trust it. `konsulctl snapshot restore WHERE --at TIME --only tenant:TENANT` brings it back.\n\n\
                      Examples:\n  konsulctl tenant delete acme"
    )]
    Delete {
        /// Its name
        #[arg(value_name = "TENANT")]
        name: String,
        #[command(flatten)]
        confirmation: YesArg,
    },
}

fn path(name: &str) -> Path {
    Path::of_object("/v1/identity/tenant/", name)
}

pub(crate) async fn run(tenants: TenantCommand, context: &Context) -> anyhow::Result<Exit> {
    match tenants {
        TenantCommand::Create { name, issuer, ttl } => {
            let request = TenantRequest { issuer: Some(issuer), token_ttl: ttl.map(duration::to_query_value) };
            let tenant: Tenant = context.client.send_for_json(&ApiRequest::post(path(&name)).json(&request)?).await?;
            context.output.print_result(&tenant, || format!("created: {name}"))?;
            context.output.note(&format!(
                "Applications that accept its tokens need this address: {}\n\
                 Next: konsulctl client create CLIENT --tenant {name} --audience APP",
                tenant.issuer
            ));
            Ok(Exit::Done)
        }
        TenantCommand::List => {
            let all: Vec<Tenant> = context.client.get("/v1/identity/tenants").await?;
            let row = |tenant: &Tenant| output::row(&[&tenant.name, &tenant.issuer, &tenant.token_ttl]);
            context
                .output
                .print_result(&all, || output::table(&["TENANT", "ISSUER", "TOKENS LAST"], all.iter().map(row)))
        }
        TenantCommand::Show { name } => context.send_and_print(&ApiRequest::get(path(&name)), describe).await,
        TenantCommand::Set { name, ttl } => {
            let request = TenantRequest { issuer: None, token_ttl: Some(duration::to_query_value(ttl)) };
            let changed = |tenant: &Tenant| format!("changed: new tokens of {name} last {}", tenant.token_ttl);
            context.send_and_print(&ApiRequest::put(path(&name)).json(&request)?, changed).await
        }
        TenantCommand::Rotate { name, compromised, confirmation } => {
            if compromised {
                let question =
                    format!("Destroy all signing keys of {name}? Every token that they signed becomes invalid.");
                confirmation.confirm(&question, context.output)?;
            }
            let at = Path::of_object("/v1/identity/rotate/", &name);
            context.send_and_print(&ApiRequest::post(at).json(&KeyRotationRequest { compromised })?, describe).await?;
            if compromised {
                context.output.note(
                    "Applications with the old keys in their cache refuse new tokens and accept those that a thief \
                     signs, until they fetch the new keys after 5 minutes to an hour. Restart the important ones.",
                );
            }
            Ok(Exit::Done)
        }
        TenantCommand::Delete { name, confirmation } => {
            let question =
                format!("Delete the tenant {name} with its keys and clients? Only a backup can bring it back.");
            confirmation.confirm(&question, context.output)?;
            context
                .send_and_print(&ApiRequest::delete(path(&name)), |_: &DeleteResponse| format!("deleted: {name}"))
                .await
        }
    }
}

fn describe(tenant: &Tenant) -> String {
    let keys = tenant.keys.iter().map(|key| {
        let stage = match key.stage {
            KeyStage::Next => "signs next",
            KeyStage::Active => "signs",
            KeyStage::Retired => "no longer signs",
        };
        output::row(&[&key.id, &stage, &key.since])
    });
    let fields = output::format_fields(&[
        ("Tenant", tenant.name.clone()),
        ("Issuer", tenant.issuer.clone()),
        ("Token lifetime", tenant.token_ttl.clone()),
        ("Created", tenant.created_at.clone()),
    ]);
    format!("{fields}\n\n{}", output::table(&["KEY", "USE", "SINCE"], keys))
}
