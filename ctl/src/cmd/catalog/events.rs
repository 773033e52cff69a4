//! `konsulctl events`: events that clients send to each other.

use super::{WatchFlag, decode_or_default};
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    feed::OptionalBody,
    output::{self, Cell},
};
use konsul_api::{event::Event, text};

/// `konsulctl events`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Shows the newest 256 events that are addressed to this node.\n\n\
                        Examples:\n  konsulctl events\n  konsulctl events deploy --watch\n  \
                        konsulctl events fire deploy v2 --service web")]
pub(crate) struct EventsArgs {
    #[command(subcommand)]
    action: Option<EventsCommand>,
    /// Only events with this name
    #[arg(value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    watch_flag: WatchFlag,
}

#[derive(Debug, clap::Subcommand)]
enum EventsCommand {
    /// Fire an event
    Fire(FireArgs),
}

/// `konsulctl events fire`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  konsulctl events fire deploy v2\n  konsulctl events fire restart --service web --tag 'v1|v2'"
)]
struct FireArgs {
    /// Name of the event
    #[arg(value_name = "NAME")]
    name: String,
    /// Payload, up to 4096 bytes
    #[arg(value_name = "PAYLOAD", default_value = "", hide_default_value = true)]
    payload: String,
    /// Only for hosts whose names match this regular expression
    #[arg(long, value_name = "REGEX")]
    node: Option<String>,
    /// Only for hosts with a service that matches
    #[arg(long, value_name = "REGEX")]
    service: Option<String>,
    /// Only for hosts where such a service has a tag that matches
    #[arg(long, value_name = "REGEX", requires = "service")]
    tag: Option<String>,
}

pub(crate) async fn run(args: &EventsArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(EventsCommand::Fire(args)) = &args.action {
        return fire(args, context).await;
    }
    let path = Path::new("/v1/event/list").with_optional_param("name", args.name.as_ref());
    args.watch_flag.show_once_or_watch(vec![path], context, |bodies| show(bodies, context)).await
}

fn show(bodies: &[OptionalBody], context: &Context) -> anyhow::Result<Exit> {
    let events: Vec<Event> = decode_or_default(&bodies[0])?;
    let columns = ["INDEX", "NAME", "PAYLOAD", "ONLY FOR"];
    context.output.print_list(&events, "no events", || output::table(&columns, events.iter().map(event_row)))
}

fn event_row(event: &Event) -> Vec<Cell> {
    let mut filters = Vec::new();
    for (kind, filter) in [("node", &event.node_filter), ("service", &event.service_filter), ("tag", &event.tag_filter)]
    {
        if !filter.is_empty() {
            filters.push(format!("{kind} {filter}"));
        }
    }
    output::row(&[&event.l_time, &event.name, &text::escape_multiline(&event.payload), &filters.join(", ")])
}

async fn fire(args: &FireArgs, context: &Context) -> anyhow::Result<Exit> {
    let path = Path::of_object("/v1/event/fire/", &args.name)
        .with_optional_param("node", args.node.as_ref())
        .with_optional_param("service", args.service.as_ref())
        .with_optional_param("tag", args.tag.as_ref());
    let request = ApiRequest::put(path).bytes(args.payload.clone());
    context.send_and_print(&request, |fired: &Event| format!("fired: {} ({})", fired.name, fired.id)).await
}
