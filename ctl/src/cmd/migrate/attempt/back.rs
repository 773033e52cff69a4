//! The attempt to give the clients back to Consul. Both systems run aside meanwhile, and the relays decide which one gets requests.

use super::{
    conductor::{Conductor, STEP, copy_limit},
    keys, token,
};
use crate::{
    checksum::Checksum,
    client::{ApiRequest, Client},
    cmd::{
        acl::import::Mirror as AclMirror,
        discovery::import::mirror::{self, Mirror, To},
        migrate::{
            host::{Raft, Target},
            record::{Record, Step},
        },
        transfer::may_hide_entries,
    },
    context::Context,
    json::text,
};
use anyhow::{Context as _, ensure};
use hyper::header::HeaderValue;
use konsul_api::{
    acl::{Mode, ModeAnswer, description_for_way_back},
    kv::KvEntry,
};
use serde_json::{Value, json};
use std::{io::Write as _, time::Duration};
use tokio::time::{Instant, timeout};

/// The time for Consul to start and elect a leader, and for the servers of Konsul to restart one after the other.
const READY: Duration = Duration::from_secs(90);
/// Konsul writes fewer entries until the attempt is over.
const MARGIN: u64 = 1_000_000;

struct Copy {
    access: AclMirror,
    catalog: Mirror,
}

impl Copy {
    /// Returns the keys that are locked.
    async fn pass(&mut self, consul: &Context, conductor: &mut Conductor<'_>) -> anyhow::Result<Vec<KvEntry>> {
        let konsul = &conductor.konsul.client;
        keys::keep_sessions(konsul, &consul.client).await?;
        if conductor.state.accessor.is_some() {
            conductor.losses.extend(Box::pin(self.access.copy_to_consul(konsul, consul)).await?);
        }
        conductor.losses.extend(Box::pin(self.catalog.copy(konsul, &consul.client)).await?);
        let (held, losses) = Box::pin(keys::copy_to_consul(konsul, &consul.client)).await?;
        conductor.losses.extend(losses);
        conductor.losses.extend(keys::unguarded(&held, konsul, &consul.client).await?);
        Ok(held)
    }
}

pub(super) async fn run(mut conductor: Conductor<'_>) -> anyhow::Result<()> {
    let konsul = &conductor.konsul.client;
    let consul =
        Context::new(conductor.host.consul(Target::ConsulAside, conductor.token.clone()), conductor.konsul.output);
    let offered = token::take_offered()?;
    conductor.confirmed(READY).await?;
    // Consul may still be electing, or have lost a client for a moment.
    let anonymous = conductor.host.consul(Target::ConsulAside, HeaderValue::from_static("anonymous"));
    anonymous.json_within::<Value>(&ApiRequest::get("/v1/catalog/services?consistent"), STEP).await?;
    if conductor.state.accessor.is_some() {
        token::introduce(&conductor.token, offered, &conductor.state, &consul.client).await?;
    }
    ensure!(!may_hide_entries(&consul.client).await?, "the token is no management token of Consul; use --token-file");
    conductor.refuse_strangers(&consul.client, true).await?;
    keys::keep_sessions(konsul, &consul.client).await?;
    conductor.losses.extend(keys::bound_to_checks(konsul).await?);
    if conductor.state.accessor.is_some() {
        Box::pin(create_tokens(&conductor, &consul.client)).await?;
    } else if konsul.get::<ModeAnswer>("/v1/acl/mode").await?.mode != Mode::Off {
        conductor.losses.insert("access control: it is off in Consul, so every client may do everything".to_owned());
    }
    let index = Record::read(konsul).await?.index;
    if Raft::of(&consul.client).await?.last_index < index + MARGIN / 2 {
        keys::raise_index_of_consul(index + MARGIN, &consul.client).await?;
    }
    let own = &conductor.hosts | &mirror::members(&consul.client).await?;
    let mut copy = Copy { access: AclMirror::default(), catalog: Mirror::new(To::Consul, &own) };
    let began = Instant::now();
    copy.pass(&consul, &mut conductor).await?;
    let limit = copy_limit(began.elapsed());
    conductor.refuse_losses().await?;

    let began = Instant::now();
    let reports = conductor.take(Step::Holding, STEP).await?;
    conductor.note_losses_of(&reports);
    let last_copy = async {
        let held = copy.pass(&consul, &mut conductor).await?;
        conductor.refuse_losses().await?;
        conductor.refuse_strangers(&consul.client, true).await?;
        keys::hold_in_consul(&held, konsul, &consul.client).await
    };
    timeout(limit, Box::pin(last_copy)).await.with_context(|| format!("the last copy took more than {limit:?}"))??;
    conductor.commit(Step::Prepared, began.elapsed()).await
}

/// Gives each host a token for its own services, which its agent of Consul keeps using for them. The copy takes it to Consul.
async fn create_tokens(conductor: &Conductor<'_>, consul: &Client) -> anyhow::Result<()> {
    let konsul = &conductor.konsul.client;
    let in_consul = mirror::service_names(&conductor.hosts, consul).await?;
    let in_konsul = mirror::service_names(&conductor.hosts, konsul).await?;
    let policies: Vec<Value> = konsul.get("/v1/acl/policies").await?;
    let tokens: Vec<Value> = konsul.get("/v1/acl/tokens").await?;
    for name in &conductor.hosts {
        // Not every name of a host is valid in that of a policy.
        let mut checksum = Checksum::default();
        checksum.write_all(name.as_bytes())?;
        let policy_name = format!("services-of-host-{}", &checksum.into_hex()[..16]);
        let services = [&in_consul, &in_konsul].into_iter().filter_map(|all| all.get(name)).flatten();
        let rule = |kind: &str, name: &str| format!("{kind} {} {{ policy = \"write\" }}\n", Value::from(name));
        let rules: String = services.map(|service| rule("service", service)).chain([rule("node", name)]).collect();
        let about = description_for_way_back(name);
        let policy = json!({ "Name": policy_name, "Description": about, "Rules": rules });
        let known = policies.iter().find(|known| known["Name"] == policy["Name"]);
        let path = known.map_or_else(|| "/v1/acl/policy".to_owned(), |it| format!("/v1/acl/policy/{}", text(it, "ID")));
        konsul.json::<Value>(&ApiRequest::put(path).json(&policy)?).await?;
        if !tokens.iter().any(|token| token["Description"] == *about) {
            let token = json!({ "Description": about, "Policies": [{ "Name": policy_name }] });
            konsul.json::<Value>(&ApiRequest::put("/v1/acl/token").json(&token)?).await?;
        }
    }
    Ok(())
}
