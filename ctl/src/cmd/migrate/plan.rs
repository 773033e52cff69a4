//! `konsulctl migrate plan`: gives each object and each setting of Consul a verdict.

use super::{
    consul::{configuration, effects, objects, process},
    host::{self, surroundings},
};
use crate::{
    client::ApiRequest,
    cmd::transfer::{self, Datacenters, Forecast, Item, Verdict},
    context::Context,
    exit::Exit,
    output::counted,
    server::Server,
};
use konsul_api::{number::to_u64, text::shown_name};
use serde::Serialize;
use std::path::PathBuf;

/// `konsulctl migrate plan`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Reads the objects of Consul's cluster, and the command line and configuration files of the Consul \
                  agent on this host. Each object and each setting comes along, is not needed, or stays behind. The \
                  plan also names what works differently in Konsul. The \
                  command changes nothing, prints no secrets, and needs no running Konsul. Run it on each host whose \
                  configuration differs.\n\n\
                  Exit code 7 if something stays behind, and 3 if the token may not read everything.\n\n\
                  Examples:\n  sudo konsulctl migrate plan --token-file consul.token\n  \
                  konsulctl migrate plan http://consul.example:8500 --config ./consul.d --json"
)]
pub(crate) struct Plan {
    /// A server or an agent of Consul [default: the agent on this host, else http://127.0.0.1:8500]
    #[arg(value_name = "URL")]
    from: Option<Server>,
    /// File with a management token of Consul; `-` reads stdin [default: the token in the environment]
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Read this file or directory of Consul's configuration, and not that of the running agent; may be repeated
    #[arg(long, value_name = "PATH")]
    config: Vec<PathBuf>,
}

/// The objects and settings, by their verdicts.
#[derive(Debug, Default, Serialize)]
struct Verdicts {
    comes_along: Vec<Line>,
    not_needed: Vec<Line>,
    /// Behaviour that changes with every move.
    differs: Vec<Line>,
    stays_behind: Vec<Line>,
}

#[derive(Debug, Serialize)]
struct Line {
    what: String,
    /// How it comes along, or why it does not.
    detail: String,
}

pub(super) async fn run(args: &Plan, context: &Context) -> anyhow::Result<Exit> {
    let documents = if args.config.is_empty() { configuration::of_agents()? } else { configuration::at(&args.config)? };
    let agents = if args.config.is_empty() { process::agents()? } else { Vec::new() };
    let local = || agents.first().filter(|_| agents.len() == 1).and_then(|agent| host::find_api(agent, &documents));
    let usual = || Server::Tcp { host: "127.0.0.1".to_owned(), port: 8500, tls: false };
    let from = args.from.clone().or_else(local).unwrap_or_else(usual);
    let source = transfer::source(&from, args.token_file.as_deref(), context)?;
    let mut items = Box::pin(objects::forecast(&source, &from)).await?;
    items.extend(effects::forecast(&documents, &Datacenters::read(&source).await?));
    for agent in &agents {
        let unknown = |error| vec![Item::stays_behind("the unit of Consul", format!("it is unknown: {error:#}"))];
        items.extend(surroundings::forecast(agent, &documents).await.unwrap_or_else(unknown));
    }
    let has_access_control = source.send(&ApiRequest::get("/v1/acl/token/self")).await?.status != 401;
    let differs = effects::differences(has_access_control).into_iter();
    let differs = differs.map(|it| Line { what: it.what.to_owned(), detail: it.effect.to_owned() }).collect();
    let verdicts = Verdicts { differs, ..Verdicts::of(items) };
    context.output.result(&verdicts, || verdicts.in_words())?;
    Ok(if verdicts.stays_behind.is_empty() { Exit::Done } else { Exit::Partial })
}

impl Verdicts {
    fn of(items: Vec<Forecast>) -> Self {
        let mut verdicts = Self::default();
        for Item { what, verdict } in items {
            match verdict {
                Verdict::ComesAlong(detail) => verdicts.comes_along.push(Line { what, detail }),
                Verdict::NotNeeded(detail) => verdicts.not_needed.push(Line { what, detail }),
                Verdict::StaysBehind(detail) => verdicts.stays_behind.push(Line { what, detail }),
            }
        }
        verdicts
    }

    /// Lists what stays behind last, where it remains on the screen.
    fn in_words(&self) -> String {
        let groups = [
            ("Comes along", &self.comes_along),
            ("Not needed", &self.not_needed),
            ("Works differently", &self.differs),
            ("Stays behind", &self.stays_behind),
        ];
        let mut text = String::new();
        for (heading, lines) in groups.into_iter().filter(|(_, lines)| !lines.is_empty()) {
            text.push_str(&format!("{heading}:\n"));
            for Line { what, detail } in lines {
                text.push_str(&format!("  {}: {detail}\n", shown_name(what.as_bytes())));
            }
            text.push('\n');
        }
        match self.stays_behind.len() {
            0 => text + "Nothing stays behind. Check whether a client depends on what works differently.",
            count => format!("{text}The move would leave {} behind.", counted(to_u64(count), "item")),
        }
    }
}
