//! Golden tests: `testdata/<case>.toml` has the input, with environment and flags in comments, and `<case>.golden` the expected
//! result. UPDATE=1 rewrites the golden files; review their diff.

use super::*;
use crate::metrics::Metrics;
use clap::Parser;
use konsul_replication::storage::{Identity, Storage};
use konsul_replication::watch::Watches;
use std::fmt::Write;

/// Runs a case. Lines that start with `#env NAME=VALUE` or `#flag --name value` set the environment and the flags.
fn run_case(text: &str) -> Result<Config, ConfigError> {
    resolve_case(text).map(|(config, _)| config)
}

/// Returns the warnings, followed by the configuration or the problems.
fn outcome_of_case(text: &str) -> String {
    let layers = layers_of_case(text);
    let warnings: String = layers.warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
    match layers.build() {
        Ok(config) => format!("{warnings}{config:#?}\n"),
        Err(problems) => format!("{warnings}{}\n", ConfigError::Invalid { problems }),
    }
}

fn resolve_case(text: &str) -> Result<(Config, Settings), ConfigError> {
    let layers = layers_of_case(text);
    let config = layers.build().map_err(|problems| ConfigError::Invalid { problems })?;
    Ok((config, layers.settings))
}

pub(super) fn layers_of_case(text: &str) -> MergedLayers {
    let words =
        |prefix: &str| text.lines().filter_map(move |line| line.strip_prefix(prefix)).map(str::to_owned).collect();
    let variables: Vec<String> = words("#env ");
    let flags: Vec<String> = words("#flag ");
    let flags = flags.iter().flat_map(|line| line.splitn(2, ' '));
    let split = |pair: &String| pair.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).unwrap();
    let credential = |(key, path): (String, String)| (keys::find(&key).unwrap(), PathBuf::from(path));
    merge_layers(UnparsedLayers {
        file: Some((Path::new("/etc/konsul/konsul.toml"), text)),
        env_variables: variables.iter().map(split).collect(),
        credentials: words("#credential ").iter().map(split).map(credential).collect(),
        args: &Args::try_parse_from(std::iter::once("konsuld").chain(flags)).unwrap(),
        host_name: "host-7".into(),
    })
}

fn load(text: &str) -> Config {
    run_case(text).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn a_flag_with_an_ipv6_address_is_not_read_as_toml() {
    let config = load("#flag --http [::1]:8500\n#env KONSUL_NODE_META=rack=r1,zone=eu-1\n");
    assert_eq!(config.http.listen, ["[::1]:8500".parse().unwrap()]);
    assert_eq!(
        config.agent.host_meta,
        [("rack", "r1"), ("zone", "eu-1")].map(|(name, value)| (name.to_owned(), value.to_owned()))
    );
    let lists = load("#env KONSUL_HTTP_LISTEN=[ \"[::1]:8500\" ]\n#env KONSUL_NODE_META=[\"rack=r1\"]\n");
    assert_eq!((lists.http.listen, lists.agent.host_meta.len()), (config.http.listen, 1));
}

#[test]
fn every_case_in_testdata_matches_its_golden_file() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/config/testdata");
    let update = std::env::var_os("UPDATE").is_some();
    let (mut cases, mut wrong) = (0, String::new());
    for entry in std::fs::read_dir(&dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "toml") {
            continue;
        }
        cases += 1;
        let found = outcome_of_case(&std::fs::read_to_string(&path).unwrap());
        let golden = path.with_extension("golden");
        if update {
            std::fs::write(&golden, &found).unwrap();
        }
        let expected = std::fs::read_to_string(&golden).unwrap_or_default();
        if found != expected {
            writeln!(wrong, "{}:\n-- expected --\n{expected}-- found --\n{found}", golden.display()).unwrap();
        }
    }
    assert!(cases >= 10, "{cases} cases in {}", dir.display());
    assert!(wrong.is_empty(), "{wrong}(UPDATE=1 rewrites the golden files)");
}

#[test]
fn the_default_file_sets_every_key_to_its_default_value() {
    let text = keys::render_default_config();
    let mut written = load(&text);
    // A configured port is required, even if Consul runs on the same host.
    assert!(!std::mem::replace(&mut written.dns.is_listen_default, true));
    // On an agent, a key that is set applies instead of the value of its server.
    assert_eq!(std::mem::take(&mut written.dns.overrides).only_passing, Some(false));
    assert_eq!(written.dns.records.addresses_max.take(), Some(0));
    // A name that is set applies instead of that of the cluster.
    assert_eq!(written.cluster.datacenter.take().as_deref(), Some("dc1"));
    assert_eq!(written, load(""));
    for key in KEYS {
        let name = key.name();
        let line = |prefix: &str| text.lines().any(|line| line.starts_with(&format!("{prefix}{name} = ")));
        assert!(line("") || line("# "), "{} is not in the default file", key.path);
        assert!(!key.doc.is_empty() && key.doc.iter().all(|line| line.len() <= 118), "manual text of {}", key.path);
    }
}

#[test]
fn the_examples_of_keys_without_a_default_are_valid() {
    // Keys that this build refuses have their own tests below.
    let refused = |key: &Key| !cfg!(feature = "otlp") && key.path.starts_with("telemetry.otlp_");
    let section = |name: &str| {
        let keys = KEYS.iter().filter(|key| key.section() == name && !refused(key));
        let line = |key: &Key| format!("{} = {}\n", key.name(), key.default_or_example);
        format!("[{name}]\n{}", keys.map(line).collect::<String>())
    };
    let text: String = SECTIONS.iter().map(|(name, _)| section(name)).collect();
    // These two ways to enter a cluster exclude each other.
    let (token, peers) = text.lines().partition::<Vec<_>, _>(|line| line.starts_with("join_token_file = "));
    assert_eq!(token.len(), 1);
    let config = load(&peers.join("\n"));
    assert_eq!((config.node.name.as_str(), config.node.id), ("n1", Some(1)));
    assert!(config.tls.files.is_some());
}

#[test]
fn every_config_key_is_unique_and_belongs_to_a_known_section() {
    for key in KEYS {
        assert!(SECTIONS.iter().any(|(section, _)| *section == key.section()), "{}", key.path);
        assert_eq!(KEYS.iter().filter(|other| other.path == key.path).count(), 1, "{} is there twice", key.path);
    }
}

#[test]
fn every_key_can_be_set_by_file_variable_and_flag() {
    for key in KEYS {
        let value = key.default_or_example;
        let plain = value.trim_matches('"').replace('_', if value.starts_with('"') { "_" } else { "" });
        let given = env::read([(key.env_variable(), plain.clone())]).layer;
        assert!(given.problems.is_empty(), "{}: {:?}", key.env_variable(), given.problems);
        let flag = format!("{}={plain}", key.path);
        let args = Args::try_parse_from(["konsuld", "--set", &flag]).unwrap();
        let Layer { assignments: by_flag, problems, .. } = args.settings();
        assert!(problems.is_empty(), "{flag}: {problems:?}");
        for given in [&given.assignments[0], &by_flag[0]] {
            let from_file = key.kind.parse_value(&raw::parse_toml_value(value).unwrap());
            assert_eq!(key.kind.parse_value(&given.raw), from_file, "{} by {}", key.path, given.origin);
        }
    }
}

/// Kubernetes, and links between Docker containers, set such variables for a service called konsul.
#[test]
fn service_link_variables_are_ignored() {
    let names = ["KONSUL_SERVICE_HOST=10.96.0.10", "KONSUL_SERVICE_PORT=8500", "KONSUL_SERVICE_PORT_HTTP=8500"];
    let more = [
        "KONSUL_PORT=tcp://10.96.0.10:8500",
        "KONSUL_PORT_8500_TCP=tcp://10.96.0.10:8500",
        "KONSUL_PORT_8500_TCP_PROTO=tcp",
    ];
    // This variable has the same name as a setting.
    let text: String = names
        .iter()
        .chain(&more)
        .chain(&["KONSUL_DISCOVERY_DNS_PORT=tcp://10.96.0.10:53"])
        .map(|line| format!("#env {line}\n"))
        .collect();
    assert_eq!(load(&text), load(""));
    let warnings = layers_of_case(&text).warnings;
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].to_string().contains("as do 6 others"), "{}", warnings[0]);
}

#[test]
fn switching_tls_off_where_it_stays_on_is_a_warning() {
    let warnings = layers_of_case("#env KONSUL_RAFT_TLS_ENABLED=false\n[cluster]\nform = \"init\"\n").warnings;
    assert!(matches!(&warnings[..], [only] if only.to_string().contains("this has no effect")), "{warnings:?}");
}

#[test]
fn the_variable_for_tls_overrides_the_mode_off_if_there_are_certificates() {
    let peers =
        "[node]\nname = \"n1\"\n[cluster]\npeers = [{ id = 1, name = \"n1\", rpc = \"h:1\" }]\n[tls]\nmode = \"off\"\n";
    let files = "cert_file = \"/c\"\nkey_file = \"/k\"\nca_file = \"/a\"\n";
    for (is_on, files, mode, warnings) in
        [(true, files, TlsMode::Required, 1), (false, files, TlsMode::Off, 0), (true, "", TlsMode::Off, 1)]
    {
        let text = format!("#env KONSUL_RAFT_TLS_ENABLED={is_on}\n{peers}{files}");
        assert_eq!((load(&text).tls.mode, layers_of_case(&text).warnings.len()), (mode, warnings), "{text}");
    }
}

#[test]
fn a_relative_path_in_a_flag_is_resolved_against_the_working_directory() {
    let here = std::env::current_dir().unwrap();
    assert_eq!(load("#flag --data-dir data\n").storage.data_dir, here.join("data"));
    for (line, why) in
        [("#flag --data-dir=~/data", "`~` is not replaced here"), ("#flag --data-dir=", "an absolute path")]
    {
        let error = run_case(line).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    let error = run_case("[storage]\ndata_dir = \"/a\\nUser=root\"\n").unwrap_err().to_string();
    assert!(
        error.contains("is \"/a\\nUser=root\", expected an absolute path") && error.lines().count() == 1,
        "{error}"
    );
}

#[tokio::test]
async fn a_member_keeps_its_name_when_its_host_is_renamed() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let flags = ["konsuld", "--config", "/dev/null", "--set", "storage.log_prealloc=0", "--data-dir"];
    let args = Args::try_parse_from(flags.into_iter().chain([data_dir.to_str().unwrap()])).unwrap();
    let fresh = LoadedConfig::load(&args).unwrap();
    assert!(fresh.warnings().is_empty());

    let metrics = Metrics::new("n", "dc1");
    let mut storage = Storage::open(&fresh.config().storage(), Watches::new(), &metrics.storage).unwrap();
    let identity = Identity { cluster_id: [7; 16], node_id: 1, name: "before".into(), is_founder: true, epoch: 0 };
    storage.become_member(identity).await.unwrap();
    // `--print-config` reads the data directory like this while a daemon runs.
    storage.close().await.unwrap();
    drop(storage);

    let member = LoadedConfig::load(&args).unwrap();
    assert_eq!(member.config().node.name, "before");
    assert!(member.warnings()[0].to_string().contains("konsuld data rename"), "{}", member.warnings()[0]);
    assert_eq!(member.reread().unwrap().new_config.config().node.name, "before");
    let named = Args::try_parse_from([
        "konsuld",
        "--config",
        "/dev/null",
        "--node-name",
        "n9",
        "--data-dir",
        data_dir.to_str().unwrap(),
    ]);
    assert_eq!(LoadedConfig::load(&named.unwrap()).unwrap().config().node.name, "n9", "what is set is not guessed");
}

#[test]
fn flags_win_over_the_environment_and_the_environment_over_the_file() {
    let file = "[node]\nname = \"file\"\n[log]\nlevel = \"warn\"\n[http]\ndatacenter = \"file\"\n";
    let config =
        load(&format!("{file}#env KONSUL_NODE_NAME=variable\n#env KONSUL_LOG_LEVEL=debug\n#flag --node-name flag\n"));
    assert_eq!(config.node.name, "flag");
    assert_eq!(config.log.filter.to_string(), "debug");
    assert_eq!(config.http.datacenter, "file");
}

#[test]
fn a_standalone_node_needs_no_tls_and_binds_no_peer_port() {
    let config = load("");
    assert_eq!((config.peer.listen, config.tls.files), (None, None));
    assert_eq!(config.node.name, "host-7");
    assert_eq!(config.http.advertise, "http://127.0.0.1:8500");
}

#[test]
fn discovery_is_on_as_soon_as_one_of_its_methods_is_set() {
    assert!(load("").discovery.is_off());
    assert!(load("[discovery]\ndns_server = \"10.0.0.2\"\n").discovery.is_off());
    let found = load("[discovery]\ndns_domain = \"example.net\"\nseeds = [\"n1:8300\"]\nmethods = [\"static\"]\n");
    assert_eq!((found.discovery.dns, found.discovery.seeds), (None, vec!["n1:8300".to_owned()]));
}

#[test]
fn trace_settings_require_a_binary_built_with_tracing_support() {
    let found = run_case("[telemetry]\notlp_endpoint = \"http://127.0.0.1:4318\"\notlp_sample_ratio = 0.5\n");
    if cfg!(feature = "otlp") {
        let traces = found.unwrap().traces.unwrap();
        assert_eq!((traces.endpoint.as_str(), traces.sample_ratio), ("http://127.0.0.1:4318", 0.5));
    } else {
        assert!(found.unwrap_err().to_string().contains("`otlp`"));
    }
    let off = run_case("[telemetry]\notlp_sample_ratio = 1\n").unwrap();
    assert_eq!(off.traces, None, "without an endpoint nothing is traced");
    for bad in ["1.5", "-0.1", "\"half\"", "nan"] {
        let error = run_case(&format!("[telemetry]\notlp_sample_ratio = {bad}\n")).unwrap_err().to_string();
        assert!(error.contains("a number from 0 to 1"), "{bad}: {error}");
    }
    let error = run_case("[telemetry]\notlp_ca_file = \"/ca.pem\"\n").unwrap_err().to_string();
    assert!(error.contains("https://"), "{error}");
}

#[test]
fn aws_discovery_needs_only_a_tag() {
    let aws = run_case("[discovery]\naws_tag_key = \"konsul\"\n").unwrap().discovery.aws.unwrap();
    assert_eq!((aws.tag_key.as_str(), aws.port, aws.region), ("konsul", 8300, None));
}

#[test]
fn a_wildcard_listen_address_is_advertised_with_the_host_name() {
    assert_eq!(load("[http]\nlisten = [\"0.0.0.0:8501\"]\n").http.advertise, "http://host-7:8501");
}

#[test]
fn an_explicitly_given_config_file_must_exist() {
    let args = Args::try_parse_from(["konsuld", "--config", "/nowhere/konsul.toml"]).unwrap();
    assert!(matches!(args.render_requested_output(|_| Ok(Vec::new())), Err(ConfigError::ReadFile { .. })));
}

#[test]
fn the_argument_definitions_are_valid() {
    use clap::CommandFactory;
    Args::command().debug_assert();
}

#[test]
fn the_printed_configuration_parses_back_to_the_same_settings() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/config/testdata");
    let mut valid = 0;
    for entry in std::fs::read_dir(&dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "toml") {
            continue;
        }
        let Ok((config, settings)) = resolve_case(&std::fs::read_to_string(&path).unwrap()) else { continue };
        valid += 1;
        let shown = print::render(&settings);
        let mut again = load(&shown);
        again.dns.is_listen_default = config.dns.is_listen_default;
        again.dns.overrides = config.dns.overrides.clone();
        again.dns.records.addresses_max = config.dns.records.addresses_max;
        again.cluster.datacenter.clone_from(&config.cluster.datacenter);
        assert_eq!(format!("{:#?}", again), format!("{config:#?}"), "{}\n{shown}", path.display());
    }
    assert!(valid >= 5, "{valid} valid cases in {}", dir.display());
}

#[test]
fn a_joined_node_uses_the_cluster_ca_even_if_its_file_sets_tls_mode_off() {
    for (mode, alone) in [("required", true), ("off", false)] {
        let text = format!("[node]\nname = \"n1\"\n[tls]\nmode = \"{mode}\"\n");
        let config = resolve_case(&text).unwrap().0;
        assert_eq!(config.has_own_ca(), alone, "{mode}");
        assert!(config.for_joined_node().has_own_ca(), "{mode}");
    }
}

#[test]
fn a_node_with_certificate_files_that_also_accepts_plain_connections_has_no_cluster_ca() {
    let text =
        "[tls]\nmode = \"permissive\"\ncert_file = \"/t/n1.pem\"\nkey_file = \"/t/n1.key\"\nca_file = \"/t/ca.pem\"\n";
    assert!(!resolve_case(text).unwrap().0.has_own_ca());
}

#[test]
fn durations_are_written_as_on_the_command_line_and_rounded_up() {
    let audit_keep_ms = |text: &str| {
        let config = run_case(&format!("[cluster]\naudit_keep = \"{text}\"\n"));
        config.ok().map(|config| config.cluster.audit_keep.as_millis())
    };
    let of_api =
        [("1m30s", 90_000), ("1.5h", 5_400_000), ("72h0m0s", 259_200_000), ("0", 0), ("2000µs", 2), ("1ns", 1)];
    for (text, ms) in
        of_api.into_iter().chain([("1d 1min", 86_460_000), ("10 s", 10_000), ("05m ", 300_000), ("90d", 7_776_000_000)])
    {
        assert_eq!(audit_keep_ms(text), Some(ms), "{text}");
    }
    for text in ["", "10", "s", "-1s", "1 0s", "1m30", "3651d", "87601h", "9999999999h"] {
        assert_eq!(audit_keep_ms(text), None, "{text}");
    }
}

#[test]
fn each_shown_value_has_its_origin() {
    let (_, settings) = resolve_case("[node]\nname = \"n1\"\n").unwrap();
    let shown = print::render(&settings);
    assert!(shown.contains("[node]\nname = \"n1\" # /etc/konsul/konsul.toml:2\n"), "{shown}");
    assert!(shown.contains("data_dir = \"/var/lib/konsul\" # default\n"), "{shown}");
}

#[test]
fn all_optional_features_are_built_by_default() {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml")).unwrap();
    let features = text.parse::<toml::Table>().unwrap()["features"].as_table().unwrap().clone();
    // Features without dependencies are for measurements only.
    let brings = |parts: &toml::Value| parts.as_array().is_some_and(|parts| !parts.is_empty());
    let all = features.iter().filter(|(name, parts)| *name != "default" && brings(parts));
    let all: Vec<&str> = all.map(|(name, _)| name.as_str()).collect();
    let default: Vec<&str> = features["default"].as_array().unwrap().iter().filter_map(toml::Value::as_str).collect();
    assert!(!all.is_empty() && all.iter().all(|name| default.contains(name)), "{default:?} of {all:?}");
}
