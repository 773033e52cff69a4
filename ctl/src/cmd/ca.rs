//! `konsulctl ca`: the cluster's own certificate authority.

use super::membership::CHANGE;
use crate::{
    client::ApiRequest,
    context::Context,
    exit::Exit,
    output::{self, Word, yes_no},
};
use konsul_api::ca::{CaAuthority, CaRotation, CaStatus};

/// `konsulctl ca …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Ca {
    /// Show the certificate authority (CA) that signs the nodes' certificates, and the members that its replacement waits for
    #[command(after_help = "Examples:\n  konsulctl ca status\n  konsulctl ca status --json")]
    Status,
    /// Print the CA certificates as PEM, for clients that connect by https://
    #[command(after_help = "While the CA is being replaced, it has two certificates. Clients need both.\n\n\
                            Examples:\n  konsulctl ca export >konsul-ca.pem\n  \
                            KONSUL_CACERT=konsul-ca.pem konsulctl --server https://n1:8501 kv get app/color\n  \
                            curl --cacert konsul-ca.pem https://n1:8501/v1/status/leader")]
    Export,
    /// Start to replace the CA; this is complete when every member uses a certificate from the new one
    #[command(
        after_help = "Both CAs are trusted until then. Do it after a server was stolen, and some years before the \
    CA expires.\n\nExamples:\n  konsulctl ca rotate\n  konsulctl ca status"
    )]
    Rotate,
}

pub(crate) async fn run(ca: &Ca, context: &Context) -> anyhow::Result<Exit> {
    match ca {
        Ca::Status => context.show(&ApiRequest::get("/v1/cluster/ca"), in_words).await,
        Ca::Export => export(context).await,
        Ca::Rotate => {
            let begun = |begun: &CaRotation| {
                format!("the replacement by CA {} has started; see `konsulctl ca status`", begun.number)
            };
            context.show(&ApiRequest::post("/v1/cluster/ca/rotate").patient(CHANGE), begun).await
        }
    }
}

fn in_words(status: &CaStatus) -> String {
    let row = |a: &CaAuthority| {
        output::row(&[&a.number, &Word(a.stage), &a.not_after, &a.sealing_key, &yes_no(a.can_sign), &a.fingerprint])
    };
    let columns = ["CA", "STAGE", "VALID UNTIL", "SEALING KEY", "CAN SIGN HERE", "FINGERPRINT"];
    let authorities = output::table(&columns, status.authorities.iter().map(row));
    match progress(status) {
        Some(progress) => format!("{authorities}\n\n{progress}"),
        None => authorities,
    }
}

async fn export(context: &Context) -> anyhow::Result<Exit> {
    let status: CaStatus = context.client.get("/v1/cluster/ca").await?;
    let certificates: Vec<&str> = status.authorities.iter().map(|authority| authority.certificate.trim_end()).collect();
    if certificates.iter().any(|certificate| certificate.is_empty()) {
        anyhow::bail!(
            "this server has an older version, which does not return the CA certificates: upgrade it, or \
             use another one"
        );
    }
    context.output.result(&certificates, || certificates.join("\n"))
}

fn progress(status: &CaStatus) -> Option<String> {
    if !status.rotating {
        return None;
    }
    Some(match &status.waiting {
        None => {
            "The CA is being replaced. The progress is unknown, because the leader could not be reached.".to_owned()
        }
        Some(waiting) if waiting.is_empty() => "The CA is being replaced.".to_owned(),
        Some(waiting) => {
            let each: Vec<String> =
                waiting.iter().map(|w| format!("  {} (node {}): {}", w.name, w.id, w.why)).collect();
            format!("The CA is being replaced. The replacement waits for\n{}", each.join("\n"))
        }
    })
}
