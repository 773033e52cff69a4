//! Suggestions for unknown commands and options: typing errors, and the terms of Consul's command line.

use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};
use strsim::damerau_levenshtein;

/// Commands of other tools, and the equivalent here.
const COMMAND_EQUIVALENTS: [(&str, &str); 35] = [
    ("set", "konsulctl kv put"),
    ("del", "konsulctl kv delete"),
    ("rm", "konsulctl kv delete"),
    ("ls", "konsulctl kv list"),
    ("keys", "konsulctl kv list"),
    ("members", "konsulctl nodes"),
    ("node", "konsulctl nodes"),
    ("catalog nodes", "konsulctl nodes"),
    ("catalog datacenters", "konsulctl cluster links"),
    ("datacenters", "konsulctl cluster links"),
    ("maint", "konsulctl maintenance"),
    ("member", "konsulctl cluster peers"),
    ("service", "konsulctl services"),
    ("catalog", "konsulctl services"),
    ("info", "konsulctl cluster status"),
    ("force-leave", "konsulctl cluster remove"),
    ("token", "konsulctl cluster generate-token"),
    ("token list", "konsulctl acl token list"),
    ("token create", "konsulctl acl token create"),
    ("tokens", "konsulctl acl token list"),
    ("problems", "konsulctl status"),
    ("locks", "konsulctl sessions list"),
    ("dns", "dig @127.0.0.1 -p 8600 SERVICE.service.consul"),
    ("backup", "konsulctl snapshot backup"),
    ("version", "konsulctl --version"),
    ("config", "konsuld --print-config"),
    ("validate", "konsuld --check-config"),
    ("reload", "systemctl reload konsul"),
    ("monitor", "journalctl --unit konsul --follow"),
    ("log", "journalctl --unit konsul --follow"),
    ("logs", "journalctl --unit konsul --follow"),
    ("top", "konsulctl cluster status"),
    ("endpoint", "konsulctl cluster check"),
    ("ps", "konsulctl services"),
    ("acl bootstrap", "sudo konsulctl acl token create --management"),
];
/// Verbs that tools use for the same operation. The first one that exists is suggested.
const VERB_SYNONYMS: [&[&str]; 5] = [
    &["write", "create", "put", "add"],
    &["write", "set", "put", "update", "edit"],
    SHOW_VERBS,
    &["list", "ls"],
    &["delete", "remove", "destroy", "del", "rm"],
];
const SHOW_VERBS: &[&str] = &["show", "get", "info", "read", "inspect", "describe"];

/// Options that users guess, an option that the command must have for the advice to apply, and the advice. The first match is used.
const OPTION_ADVICE: [(&[&str], &str, &str); 10] = [
    (&["policy-name", "policy-id"], "policy", "use --policy POLICY"),
    (&["role-name", "role-id"], "role", "use --role ROLE"),
    (&["service-identity"], "service", "use --service SERVICE"),
    (&["prefix", "recursive", "r"], "recurse", "use --recurse for all keys under a prefix"),
    (&["recurse", "recursive", "r"], "prefix", "use --prefix PREFIX for all keys under a prefix"),
    (&["o", "output", "format"], "json", "use --json for JSON output"),
    (&["token"], "token-file", "use --token-file FILE, because other users can read the command line"),
    (&["token"], "server", "set KONSUL_HTTP_TOKEN, because other users can read the command line"),
    (&["token-file"], "server", "set KONSUL_HTTP_TOKEN_FILE to the file with the access token"),
    (&["http-addr", "addr", "endpoint", "endpoints", "url"], "server", "use --server URL to choose the server"),
];

/// Returns the error, except for Consul's `-http-addr=…`. The parser reads it as `-h`, and the printed help would look like success.
pub(crate) fn reject_accidental_help(error: Error, args: &[String]) -> Error {
    if error.kind() == ErrorKind::DisplayHelp
        && let Some(arg) = args.iter().find(|arg| arg.starts_with("-http-addr"))
    {
        let text = format!("unexpected argument '{arg}': the server is named with --server URL\n");
        return Error::raw(ErrorKind::UnknownArgument, text);
    }
    error
}

/// Adds a suggestion to an error of the parser.
pub(crate) fn add_suggestion(error: &mut Error, args: &[String], whole: &Command) {
    let given = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            given(ContextKind::InvalidSubcommand).and_then(|word| suggest_command(&word, args, whole))
        }
        ErrorKind::UnknownArgument => given(ContextKind::InvalidArg).and_then(|found| {
            suggest_separator(&found, args, whole)
                .or_else(|| suggest_option(&found, args, whole))
                .or_else(|| suggest_without_verb(args, whole))
        }),
        ErrorKind::ArgumentConflict => {
            given(ContextKind::InvalidSubcommand).and_then(|_| suggest_without_verb(args, whole))
        }
        _ => None,
    };
    if let Some(hint) = hint {
        // The parser's own suggestion only compares letters, and suggests "metrics" for "members".
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }
}

/// Returns whether the command in these arguments has this option, and the arguments do not use it.
pub(crate) fn has_unused_option(name: &str, args: &[String], whole: &Command) -> bool {
    has_option(&path(args, whole), name) && !args.contains(&format!("--{name}"))
}

fn has_option(path: &[&Command], name: &str) -> bool {
    path.iter().flat_map(|command| command.get_arguments()).any(|arg| arg.get_long() == Some(name))
}

/// Returns the commands that these arguments name, from the program itself to the last one that exists.
fn path<'c>(args: &[String], whole: &'c Command) -> Vec<&'c Command> {
    let mut path = vec![whole];
    for word in args {
        if let Some(next) = path.last().and_then(|last| last.find_subcommand(word)) {
            path.push(next);
        }
    }
    path
}

/// Returns a hint for an unknown command. It tries, in this order: the equivalent of another tool's command, a command of a group,
/// a similar command, and a key or prefix after `watch`.
fn suggest_command(word: &str, args: &[String], whole: &Command) -> Option<String> {
    // The arguments after the unknown word belong to the intended command.
    let before = args.iter().position(|arg| arg == word).map_or(args, |at| &args[..at]);
    let path = path(before, whole);
    let is_top_level = path.len() == 1;
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    let typed = [&names[1..], &[word]].concat().join(" ");
    let group = format!("{} ", names.join(" "));
    // The next word may show which command is meant: `token list`.
    let by_two_words = args.get(before.len() + 1).and_then(|next| equivalent_of(&format!("{typed} {next}")));
    // `kv rm` matches the entry for `rm`, because its equivalent is also in the group `kv`.
    let matches_entry = |(known, equivalent): &&(&str, &str)| {
        *known == typed || (!is_top_level && *known == word && equivalent.starts_with(&group))
    };
    if let Some(equivalent) =
        by_two_words.or_else(|| COMMAND_EQUIVALENTS.iter().find(matches_entry).map(|(_, equivalent)| *equivalent))
    {
        return Some(format!("did you mean `{equivalent}`?"));
    }
    if typed == "keygen" {
        return Some("Konsul needs no gossip key; hosts join with `konsulctl cluster generate-token`".to_owned());
    }
    // The word is a command of a group, written without the group.
    if is_top_level && let Some(group) = whole.get_subcommands().find(|group| group.find_subcommand(word).is_some()) {
        return Some(format!("did you mean `konsulctl {} {word}`?", group.get_name()));
    }
    if let Some(known) = similar_subcommand(path.last()?, word) {
        return Some(format!("did you mean `{group}{known}`?"));
    }
    if names[1..] != ["watch"] {
        return None;
    }
    let (kind, option) = if word.ends_with('/') { ("prefix", "--prefix ") } else { ("key", "") };
    Some(format!(
        "to print changes, use `konsulctl kv watch {option}{word}`; to run a command, `konsulctl watch {kind} {word} -- COMMAND`"
    ))
}

/// Returns the command that does here what these words do in another tool.
fn equivalent_of(words: &str) -> Option<&'static str> {
    COMMAND_EQUIVALENTS.iter().find(|(known, _)| *known == words).map(|(_, here)| *here)
}

/// Returns a command of this group that is a synonym of the word, or else one with nearly the same spelling.
fn similar_subcommand<'c>(group: &'c Command, word: &str) -> Option<&'c str> {
    let mut synonyms =
        VERB_SYNONYMS.iter().filter(|verbs| verbs.contains(&word)).flat_map(|verbs| verbs.iter().copied());
    if let Some(synonym) = synonyms.find(|verb| group.find_subcommand(verb).is_some()) {
        return Some(synonym);
    }
    let by_distance =
        group.get_subcommands().map(|known| (damerau_levenshtein(known.get_name(), word), known.get_name()));
    let (distance, nearest) = by_distance.min()?;
    // At most one letter in three may differ.
    (distance * 3 <= word.len()).then_some(nearest)
}

/// Suggests a line like `konsulctl services show web` or `konsulctl checks list` without its verb, which these commands do not have.
fn suggest_without_verb(args: &[String], whole: &Command) -> Option<String> {
    let path = path(args, whole);
    let [_, command] = path.as_slice() else { return None };
    let at = args.iter().position(|arg| arg == command.get_name())? + 1;
    let verb = args.get(at)?.as_str();
    let is_needless = verb == "list" || (SHOW_VERBS.contains(&verb) && command.get_positionals().next().is_some());
    is_needless.then(|| format!("did you mean `konsulctl {}`?", [&args[..at], &args[at + 1..]].concat().join(" ")))
}

/// Suggests `--` for a line like `konsulctl lock x sleep 1`, where it must precede the command to run.
fn suggest_separator(found: &str, args: &[String], whole: &Command) -> Option<String> {
    let runs_program = path(args, whole).last()?.get_positionals().any(clap::Arg::is_last_set);
    let is_missing = runs_program && !found.starts_with('-') && !args.iter().any(|arg| arg == "--");
    is_missing.then(|| format!("write -- before the command to run: -- {found} …"))
}

/// Suggests two dashes, or the equivalent of an option that other tools have.
fn suggest_option(found: &str, args: &[String], whole: &Command) -> Option<String> {
    // Finds the whole argument. Consul's options have one dash, so for `-recurse` the parser reports only `-r` as `found`.
    let typed = args.iter().find(|arg| found.starts_with('-') && arg.starts_with(found))?;
    let name = typed.trim_start_matches('-').split('=').next()?;
    // An option of Consul that has another name here.
    let name = if name == "modify-index" { "index" } else { name };
    let path = path(args, whole);
    if has_option(&path, name) {
        let has_one_dash = !typed.starts_with("--");
        return has_one_dash.then(|| format!("options begin with two dashes: --{name}"));
    }
    let is_kv_put = path.iter().skip(1).map(|command| command.get_name()).eq(["kv", "put"]);
    if is_kv_put && ["cas", "index"].contains(&name) {
        return Some("did you mean `konsulctl kv cas KEY VALUE --index N`?".to_owned());
    }
    let advice = OPTION_ADVICE.iter().find(|(guesses, needed, _)| guesses.contains(&name) && has_option(&path, needed));
    advice.map(|(_, _, advice)| (*advice).to_owned())
}

#[cfg(test)]
mod tests {
    use crate::args::Args;
    use clap::{CommandFactory as _, Parser as _};

    fn error_text(line: &str) -> String {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let mut error = Args::try_parse_from(&args).expect_err(line);
        super::add_suggestion(&mut error, &args[1..], &Args::command());
        error.render().to_string()
    }

    #[test]
    fn the_nearest_word_is_suggested() {
        for (line, meant) in [
            ("konsulctl kv gte a", "`konsulctl kv get`"),
            ("konsulctl custer status", "`konsulctl cluster`"),
            ("konsulctl get a", "`konsulctl kv get`"),
            ("konsulctl put a b", "`konsulctl kv put`"),
            ("konsulctl join x", "`konsulctl cluster join`"),
            ("konsulctl members", "`konsulctl nodes`"),
            ("konsulctl node list", "`konsulctl nodes`"),
            ("konsulctl catalog datacenters", "`konsulctl cluster links`"),
            ("konsulctl maint -enable", "`konsulctl maintenance`"),
            ("konsulctl keygen", "needs no gossip key"),
            ("konsulctl acl token create -policy-name web", "use --policy POLICY"),
            ("konsulctl kv put -cas -modify-index=7 a b", "`konsulctl kv cas KEY VALUE --index N`"),
            ("konsulctl kv put a b --cas", "`konsulctl kv cas KEY VALUE --index N`"),
            ("konsulctl version", "`konsulctl --version`"),
            ("konsulctl kv get -recurse app", "two dashes: --recurse"),
            ("konsulctl kv cas a b -modify-index=7", "two dashes: --index"),
            ("konsulctl kv rm a", "`konsulctl kv delete`"),
            ("konsulctl acl bootstrap", "`sudo konsulctl acl token create --management`"),
            ("konsulctl endpoint health", "`konsulctl cluster check`"),
            ("konsulctl problems", "`konsulctl status`"),
            ("konsulctl locks", "`konsulctl sessions list`"),
            ("konsulctl token list", "`konsulctl acl token list`"),
            ("konsulctl token", "`konsulctl cluster generate-token`"),
            ("konsulctl dns web", "`dig @127.0.0.1 -p 8600 "),
            ("konsulctl logs", "`journalctl --unit konsul --follow`"),
            ("konsulctl lock x sleep 1", "write -- before the command"),
            ("konsulctl watch key x sleep 1", "write -- before the command"),
            ("konsulctl watch app/color", "`konsulctl kv watch app/color`"),
            ("konsulctl watch app/", "`konsulctl watch prefix app/ -- COMMAND`"),
            ("konsulctl kv get --prefix app/", "use --recurse"),
            ("konsulctl kv watch app/ --recurse", "use --prefix PREFIX"),
            ("konsulctl services -o json", "use --json"),
            ("konsulctl kv get a --token=x", "set KONSUL_HTTP_TOKEN,"),
            ("konsulctl kv get -token x a", "set KONSUL_HTTP_TOKEN,"),
            ("konsulctl cluster join --token x", "use --token-file FILE"),
            ("konsulctl --endpoints x kv get a", "use --server URL"),
            ("konsulctl acl policy create web", "`konsulctl acl policy write`"),
            ("konsulctl acl role read web", "`konsulctl acl role show`"),
            ("konsulctl services show web", "`konsulctl services web`"),
            ("konsulctl nodes get n1", "`konsulctl nodes n1`"),
            ("konsulctl checks list --state critical", "`konsulctl checks --state critical`"),
        ] {
            let reported = error_text(line);
            assert!(reported.contains("tip: ") && reported.contains(meant), "{line}: {reported}");
        }
        let args = ["konsulctl", "-http-addr=x:1", "kv", "get", "a"].map(str::to_owned);
        let error = super::reject_accidental_help(Args::try_parse_from(&args).expect_err("it is read as -h"), &args);
        assert!(error.use_stderr() && error.to_string().contains("--server URL"), "{error}");
        for line in ["konsulctl nonsense", "konsulctl kv get a -x", "konsulctl kv get a --nonsense"] {
            assert!(
                !error_text(line).contains("tip: did you") && !error_text(line).contains("two dashes"),
                "{line}: {}",
                error_text(line)
            );
        }
    }
}
