//! `konsulctl txn` and `konsulctl batch`: several operations in one request.

use crate::{
    client::{ApiRequest, ApiResponse},
    context::Context,
    exit::Exit,
    file,
    keys::{display, prefix::check_prefix},
    output::{self, Cell},
};
use anyhow::bail;
use hyper::StatusCode;
use konsul_api::{
    batch::BatchResponse,
    text,
    txn::{TxnError, TxnResponse, TxnResult},
};
use serde_json::Value;

/// `konsulctl txn`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Values are base64. Exit code 1 if an operation failed; in this case, none was applied.\n\n\
                        Examples:\n  \
                        echo \
                        '[{\"KV\":{\"Verb\":\"set\",\"Key\":\"a\",\"Value\":\"Mg==\"}},{\"KV\":{\"Verb\":\"get\",\"Key\":\"a\"}}]' | konsulctl txn -")]
pub(crate) struct TxnArgs {
    /// A JSON array as for PUT /v1/txn; - is stdin
    file: String,
}

/// `konsulctl batch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Values are base64; ops are set, cas, delete, delete-cas and delete-tree. \
    Exit code 1 if an operation did not apply.\n\n\
    Examples:\n  \
    echo '{\"atomic\":true,\"ops\":[{\"op\":\"set\",\"key\":\"a\",\"value\":\"Mg==\"},{\"op\":\"delete\",\"key\":\"b\"}]}' \
    | konsulctl batch -")]
pub(crate) struct BatchArgs {
    /// A JSON object as for PUT /v1/batch; - is stdin
    file: String,
}

pub(crate) async fn run(txn: &TxnArgs, context: &Context) -> anyhow::Result<Exit> {
    let response: TxnResponse = send_operations(context, "/v1/txn", &txn.file).await?.json().await?;
    context.output.print_result(&response, || match &response.errors {
        None => format_results(response.results.as_deref().unwrap_or_default()),
        Some(errors) => format_failures(errors),
    })?;
    let Some(errors) = response.errors else { return Ok(Exit::Done) };
    bail!("{} of the operations failed, so none was applied", errors.len())
}

fn format_results(results: &[TxnResult]) -> String {
    if results.is_empty() {
        return "done".to_owned();
    }
    output::table(&["KEY", "INDEX", "FLAGS", "VALUE"], results.iter().map(result_row))
}

fn result_row(TxnResult { kv }: &TxnResult) -> Vec<Cell> {
    let key = text::escape_single_line(kv.name());
    output::row(&[&key, &kv.modify_index, &kv.flags, &display::value_as_table_cell(&kv.value)])
}

fn format_failures(errors: &[TxnError]) -> String {
    let row = |e: &TxnError| output::row(&[&e.op_index, &text::escape_single_line(e.what.as_bytes())]);
    output::table(&["OPERATION", "FAILURE"], errors.iter().map(row))
}

pub(crate) async fn run_batch(batch: &BatchArgs, context: &Context) -> anyhow::Result<Exit> {
    let response: BatchResponse = send_operations(context, "/v1/batch", &batch.file).await?.json().await?;
    let refused: Vec<String> =
        response.results.iter().enumerate().filter(|(_, held)| !**held).map(|(n, _)| n.to_string()).collect();
    context.output.print_result(&response, || {
        let applied_count = if response.applied { response.results.len() - refused.len() } else { 0 };
        format!("{applied_count} of {} operations applied, index {}", response.results.len(), response.index)
    })?;
    if refused.is_empty() {
        return Ok(Exit::Done);
    }
    let rest = if response.applied { "" } else { ", so none was applied" };
    bail!("the condition of operation {} was not met{rest}", refused.join(", "))
}

/// Sends the request. Status 409 is a valid response here: it lists the operations that failed.
async fn send_operations<'a>(context: &'a Context, path: &str, file: &str) -> anyhow::Result<ApiResponse<'a>> {
    let body = file::read_text(file)?;
    // The server reports invalid JSON, with its position.
    if let Ok(operations) = serde_json::from_str(&body) {
        check_tree_prefixes(&operations)?;
    }
    let request = ApiRequest::put(path).bytes(body);
    Ok(context.client.send_allowing_status(&request, StatusCode::CONFLICT).await?)
}

/// Checks the prefix of each operation on a tree in a transaction or a batch. Like the server, it ignores the case of names.
fn check_tree_prefixes(json: &Value) -> anyhow::Result<()> {
    match json {
        Value::Array(elements) => elements.iter().try_for_each(check_tree_prefixes),
        Value::Object(members) => {
            let text_of = |names: [&str; 2]| {
                let member = members.iter().find(|(name, _)| names.contains(&name.to_ascii_lowercase().as_str()));
                member.and_then(|(_, value)| value.as_str())
            };
            if let Some("delete-tree" | "get-tree") = text_of(["verb", "op"]) {
                return check_prefix(text_of(["key", "prefix"]).unwrap_or_default());
            }
            members.values().try_for_each(check_tree_prefixes)
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}
