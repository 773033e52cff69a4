//! `konsulctl acl login`: exchanges the signed token of another issuer for an access token.

use crate::{client::ApiRequest, context::Context, exit::Exit, file};
use konsul_api::acl::{Login as Request, Token};
use std::collections::BTreeMap;

/// `konsulctl acl login`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The file contains a signed token (JWT) from an issuer that the auth method accepts, such as Nomad, \
                  Kubernetes or an identity provider. Only the access token is written to stdout.\n\n\
                  Examples:\n  \
                  CONSUL_HTTP_TOKEN=$(konsulctl acl login kubernetes \
                  /var/run/secrets/kubernetes.io/serviceaccount/token)"
)]
pub(crate) struct LoginArgs {
    /// Name of the auth method
    #[arg(value_name = "METHOD")]
    method: String,
    /// File with the signed token; `-` reads stdin
    #[arg(value_name = "FILE")]
    file: String,
}

pub(super) async fn login(args: &LoginArgs, context: &Context) -> anyhow::Result<Exit> {
    let bearer_token = file::read_text(&args.file)?.trim().to_owned();
    let request = Request { auth_method: args.method.clone(), bearer_token, meta: BTreeMap::new() };
    let token: Token = context.client.send_for_json(&ApiRequest::post("/v1/acl/login").json(&request)?).await?;
    context.output.print_result(&token, || token.secret_id.clone())?;
    context.output.note("To delete it: konsulctl acl logout");
    Ok(Exit::Done)
}
