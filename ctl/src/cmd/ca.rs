//! `konsulctl ca`: the cluster's own certificate authority.

use super::membership::CHANGE_TIMEOUT;
use crate::{
    client::ApiRequest,
    cluster::https,
    context::Context,
    exit::{Exit, ExitError},
    output::{self, ApiNameCell, Cell, yes_no},
    terminal::prompt,
};
use konsul_api::ca::{CaInfo, CaRotation, CaStatus};
use konsul_api::join_token::{JoinTokenInfo, JoinTokenRevoked};
use konsul_api::number::to_u64;
use konsul_api::text::escape_single_line;
use serde::Serialize;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A rotation takes seconds if all members run.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);

/// `konsulctl ca …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CaCommand {
    /// Show the certificate authority (CA) that signs node certificates, and the progress of a rotation
    #[command(after_help = "Examples:\n  konsulctl ca status\n  konsulctl ca status --json")]
    Status,
    /// Print the CA certificates as PEM, for clients that connect by https://
    #[command(
        after_help = "While the CA is being replaced, it has two certificates. Clients need both. A server with \
                            tls.cert_file prints the CAs of its tls.ca_file.\n\n\
                            Examples:\n  konsulctl ca export >konsul-ca.pem\n  \
                            KONSUL_CACERT=konsul-ca.pem konsulctl --server https://n1:8501 kv get app/color\n  \
                            curl --cacert konsul-ca.pem https://n1:8501/v1/status/leader"
    )]
    Export,
    /// Start a CA rotation, which completes when every member has a certificate from the new CA
    #[command(after_help = "Both CAs are trusted until then. The new CA does not expire. If a server was stolen, \
                      use --compromised and follow runbooks/stolen-host.md.\n\nExamples:\n  konsulctl ca rotate\n  \
    konsulctl ca status\n  sudo konsulctl ca rotate --compromised")]
    Rotate {
        /// Also revoke all join tokens, and wait until the old CA is no longer trusted
        #[arg(long)]
        compromised: bool,
        /// Do not ask for confirmation on a terminal, as with --json
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(ca: &CaCommand, context: &Context) -> anyhow::Result<Exit> {
    if let CaCommand::Rotate { yes: false, .. } = ca {
        let question = "Replace the CA of the cluster? The old one cannot be brought back.";
        prompt::confirm_at_terminal(question, context.output)?;
    }
    match ca {
        CaCommand::Status => context.send_and_print(&ApiRequest::get("/v1/cluster/ca"), describe).await,
        CaCommand::Export => export(context).await,
        CaCommand::Rotate { compromised: true, .. } => replace_compromised(context).await,
        CaCommand::Rotate { compromised: false, .. } => begin_rotation(context).await,
    }
}

async fn begin_rotation(context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::post("/v1/cluster/ca/rotate").extend_timeout(CHANGE_TIMEOUT);
    let describe = |rotation: &CaRotation| {
        format!("the replacement by CA {} has started; see `konsulctl ca status`", rotation.number)
    };
    context.send_and_print(&request, describe).await
}

/// The result of `rotate --compromised`.
#[derive(Serialize)]
struct RotationResult {
    number: u64,
    revoked_join_tokens: Vec<String>,
}

/// Invalidates everything with which a stolen server could join. It can be repeated after an interruption.
async fn replace_compromised(context: &Context) -> anyhow::Result<Exit> {
    // The join tokens are revoked first, because a host that joined during the rotation would receive the new sealing key.
    let mut revoked_join_tokens = revoke_join_tokens(context).await?;
    // A rotation that is under way has to end first, because the stolen server may have its keys.
    let before = wait_for_single_ca(0, context).await?;
    let begun: CaRotation = context
        .client
        .send_for_json(&ApiRequest::post("/v1/cluster/ca/rotate?compromised").extend_timeout(CHANGE_TIMEOUT))
        .await?;
    let after = wait_for_single_ca(begun.number, context).await?;
    revoked_join_tokens.extend(revoke_join_tokens(context).await?);
    if after.sealing_key == before.sealing_key {
        let text = "the stolen sealing key also decrypts the new CA; add a new key to the file of \
                    cluster.sealing_key_file on every server, restart them, and repeat this command";
        return Err(ExitError::with_code(Exit::PartlyDone, text));
    }
    let count = output::count_with_noun(to_u64(revoked_join_tokens.len()), "join token");
    let text = || format!("Revoked {count}. Only CA {} is trusted now.", after.number);
    context.output.print_result(&RotationResult { number: after.number, revoked_join_tokens }, text)?;
    context.output.note("HTTPS clients need the new output of `konsulctl ca export`. Access tokens and signing keys are still valid; runbooks/stolen-host.md has the next steps.");
    Ok(Exit::Done)
}

/// Returns the ids of the tokens that it has revoked. A used-up token is among them, because it still admits the key that has used it.
async fn revoke_join_tokens(context: &Context) -> anyhow::Result<Vec<String>> {
    let tokens: Vec<JoinTokenInfo> = context.client.get("/v1/cluster/join-token").await?;
    let mut ids = Vec::new();
    for token in tokens.iter().filter(|token| token.revoked_at.is_none()) {
        let request = ApiRequest::delete(format!("/v1/cluster/join-token/{}", token.id));
        ids.push(context.client.send_for_json::<JoinTokenRevoked>(&request).await?.id);
    }
    Ok(ids)
}

/// Waits until the cluster trusts only one CA, which has at least this number.
async fn wait_for_single_ca(number_min: u64, context: &Context) -> anyhow::Result<CaInfo> {
    let busy = context.output.spinner("waiting until all servers use the new CA".to_owned());
    let end = Instant::now() + ROTATION_TIMEOUT;
    loop {
        let status: CaStatus = context.client.get("/v1/cluster/ca").await?;
        if let [only] = status.authorities.as_slice()
            && only.number >= number_min
        {
            return Ok(only.clone());
        }
        if let Some(server) = status.waiting.iter().flatten().next() {
            let text = format!("waiting until {} uses the new CA: {}", server.name, server.why);
            busy.set_message(escape_single_line(text.as_bytes()));
        }
        if Instant::now() >= end {
            let why = describe_rotation(&status).unwrap_or_else(|| "The replacement was cancelled.".to_owned());
            let text =
                format!("the old CA is still trusted; start or remove silent servers, and repeat this command\n{why}");
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn describe(status: &CaStatus) -> String {
    let columns = ["CA", "STAGE", "VALID UNTIL", "SEALING KEY", "CAN SIGN HERE", "FINGERPRINT"];
    let authorities = output::table(&columns, status.authorities.iter().map(ca_row));
    match describe_rotation(status) {
        Some(progress) => format!("{authorities}\n\n{progress}"),
        None => authorities,
    }
}

fn ca_row(ca: &CaInfo) -> Vec<Cell> {
    let CaInfo { number, not_after, sealing_key, fingerprint, .. } = ca;
    output::row(&[number, &ApiNameCell(ca.stage), not_after, sealing_key, &yes_no(ca.can_sign), fingerprint])
}

async fn export(context: &Context) -> anyhow::Result<Exit> {
    let status: CaStatus = context.client.get("/v1/cluster/ca").await?;
    let certificates = https::ca_certificates(&status);
    if status.has_https_cert_file {
        context
            .output
            .warn("this server presents https.cert_file; if another CA has issued it, clients need that CA instead");
    }
    context.output.print_result(&certificates, || certificates.join("\n"))
}

fn describe_rotation(status: &CaStatus) -> Option<String> {
    if !status.rotating {
        return None;
    }
    Some(match &status.waiting {
        None => {
            "The CA is being replaced. The progress is unknown, because the leader could not be reached.".to_owned()
        }
        Some(waiting) if waiting.is_empty() => "The CA is being replaced.".to_owned(),
        Some(waiting) => {
            let lines: Vec<String> = waiting
                .iter()
                .map(|server| format!("  {} (node {}): {}", server.name, server.id, server.why))
                .collect();
            format!("The CA is being replaced. The replacement waits for\n{}", lines.join("\n"))
        }
    })
}
