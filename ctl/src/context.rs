//! The environment that every command uses.

use crate::{
    client::{ApiRequest, Client},
    exit::Exit,
    output::Output,
};
use serde::{Serialize, de::DeserializeOwned};
use std::cell::Cell;

pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) output: Output,
    /// Whether the command has already printed which nodes answer.
    pub(crate) has_printed_reachability: Cell<bool>,
}

impl Context {
    pub(crate) fn new(client: Client, output: Output) -> Self {
        Self { client, output, has_printed_reachability: Cell::new(false) }
    }

    /// Sends a request and prints the response: as JSON if requested, otherwise as the text that `text` returns.
    pub(crate) async fn send_and_print<T: DeserializeOwned + Serialize>(
        &self,
        request: &ApiRequest,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<Exit> {
        let response: T = self.client.send_for_json(request).await?;
        self.output.print_result(&response, || text(&response))
    }
}
