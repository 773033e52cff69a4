//! `konsulctl nodes allow` and `withdraw`: the applications for which an agent acts.

use crate::{client::ApiRequest, context::Context, exit::Exit};
use konsul_api::app::{GrantRequest, GrantResponse, invalid_name_reason};

/// A host and some applications.
#[derive(Debug, clap::Args)]
pub(super) struct GrantArgs {
    /// Name of the agent
    #[arg(value_name = "HOST")]
    host: String,
    /// Names of the applications, separated by spaces or commas
    #[arg(value_name = "APP", required = true, value_delimiter = ',', value_parser = parse_app)]
    apps: Vec<String>,
}

fn parse_app(name: &str) -> Result<String, String> {
    invalid_name_reason(name).map_or_else(|| Ok(name.to_owned()), Err)
}

pub(super) async fn allow(args: &GrantArgs, context: &Context) -> anyhow::Result<Exit> {
    change("/v1/cluster/allow", args, context).await
}

pub(super) async fn withdraw(args: &GrantArgs, context: &Context) -> anyhow::Result<Exit> {
    change("/v1/cluster/withdraw", args, context).await
}

async fn change(path: &'static str, args: &GrantArgs, context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::post(path).json(&GrantRequest { node: args.host.clone(), apps: args.apps.clone() })?;
    let response: GrantResponse = context.client.send_for_json(&request).await?;
    let exit = context.output.print_result(&response, || describe(&response))?;
    for warning in &response.warnings {
        context.output.note(&format!("Note: {warning}"));
    }
    Ok(exit)
}

fn describe(response: &GrantResponse) -> String {
    let GrantResponse { node, apps, changed, .. } = response;
    match (changed, apps.is_empty()) {
        (true, true) => format!("{node} now acts for no application"),
        (true, false) => format!("{node} now acts for {}", apps.join(", ")),
        (false, true) => format!("unchanged: {node} has no grants"),
        (false, false) => format!("unchanged: {node} acts for {}", apps.join(", ")),
    }
}
