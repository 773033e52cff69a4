//! `konsulctl acl policy`: named sets of rules.

use super::object::{DeleteGrantArgs, ObjectNameArg};
use crate::{
    acl::{POLICY_KIND, check_rule_names},
    client::{ApiRequest, Client},
    context::Context,
    exit::Exit,
    file,
    format::{hcl, json::str_field},
};
use serde_json::{Value, json};

/// `konsulctl acl policy …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create a policy, or replace its rules
    Write(WritePolicyArgs),
    /// List all policies
    #[command(after_help = "Examples:\n  konsulctl acl policy list")]
    List,
    /// Print the rules of a policy
    #[command(after_help = "Examples:\n  konsulctl acl policy show web")]
    Show(ObjectNameArg),
    /// Delete a policy that is not in use
    #[command(after_help = "Examples:\n  konsulctl acl policy delete web")]
    Delete(DeleteGrantArgs),
}

/// `konsulctl acl policy write`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Rules are HCL or JSON, as in Consul: KIND \"NAME\" { policy = \"read\" }, or KIND_prefix for all \
                  names with this prefix. Names are no patterns: * is an ordinary \
                  character. Kinds: key, service, node, session, event, query, agent; without a name: \
                  operator = \"read\", acl, keyring.\n\n\
                  Examples:\n  echo 'key_prefix \"app/\" { policy = \"write\" }' | konsulctl acl policy write app -\n  \
                  konsulctl acl policy write web web.hcl --description \"for the web servers\""
)]
pub(crate) struct WritePolicyArgs {
    /// Letters, digits, - and _
    #[arg(value_name = "POLICY")]
    name: String,
    /// File with the rules; `-` reads stdin
    #[arg(value_name = "FILE")]
    file: String,
    /// Description
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

pub(super) async fn run(policies: PolicyCommand, context: &Context) -> anyhow::Result<Exit> {
    match policies {
        PolicyCommand::Write(args) => write(&args, context).await,
        PolicyCommand::List => POLICY_KIND.list(context).await,
        PolicyCommand::Show(ObjectNameArg { name }) => {
            let policy = POLICY_KIND.read(&name, context).await?;
            context.output.print_result(&policy, || str_field(&policy, "Rules").trim_end().to_owned())
        }
        PolicyCommand::Delete(args) => POLICY_KIND.delete_unless_used(&args, context).await,
    }
}

async fn write(args: &WritePolicyArgs, context: &Context) -> anyhow::Result<Exit> {
    let WritePolicyArgs { name, file, description } = args;
    // The client converts the line ends, because servers of all versions must read a stored policy alike.
    let rules = hcl::convert_cr_line_ends(file::read_text(file)?);
    let before = POLICY_KIND.find_summary(&[name], context).await?.unwrap_or_default();
    let exists = !before.is_null();
    if rules.trim().is_empty() && exists && has_rules(name, context).await? {
        anyhow::bail!(
            "the file is empty, so the policy {name} was not changed; to remove all its rules, write a file with only a comment"
        );
    }
    check_rule_names(&format!("policy {name}"), &rules, context)?;
    let description = description.as_deref().unwrap_or_else(|| str_field(&before, "Description"));
    // Without its datacenters, a policy for another datacenter would begin to apply here.
    let datacenters = before["Datacenters"].as_array().cloned().unwrap_or_default();
    let policy = json!({ "Name": name, "Rules": rules, "Description": description, "Datacenters": datacenters });
    POLICY_KIND.write(&policy, context).await
}

async fn has_rules(name: &str, context: &Context) -> anyhow::Result<bool> {
    let policy = POLICY_KIND.read(name, context).await?;
    Ok(!str_field(&policy, "Rules").trim().is_empty())
}

/// Creates a policy, unless there is one of this name, which an operator may have changed.
pub(super) async fn create_if_missing(policy: &Value, client: &Client) -> anyhow::Result<()> {
    if exists(policy, client).await? {
        return Ok(());
    }
    let created: Result<Value, _> = client.send_for_json(&ApiRequest::put(POLICY_KIND.object_path).json(policy)?).await;
    // The same script may run on several hosts at once.
    if let Err(error) = created
        && !exists(policy, client).await.unwrap_or(false)
    {
        return Err(error.into());
    }
    Ok(())
}

async fn exists(policy: &Value, client: &Client) -> anyhow::Result<bool> {
    Ok(POLICY_KIND.list_summaries(client).await?.iter().any(|known| known["Name"] == policy["Name"]))
}
