//! Keys that no longer exist. They only cause a warning, because a server has to start with its configuration after an upgrade.

use super::keys;

/// The path of each removed key, and what applies instead.
const REMOVED_KEYS: [(&str, &str); 2] = [
    ("storage.state_dir", "the state is in the data directory. Delete the other one after `upgrade finalize`"),
    ("storage.log_prealloc_step", "`storage.log_prealloc` alone sets the size of the log's files"),
];

/// Returns the warning for this `section.key`, if it was removed.
pub(super) fn warning_for_key(path: &str) -> Option<String> {
    let (_, instead) = REMOVED_KEYS.iter().find(|(removed, _)| *removed == path)?;
    Some(format!("`{path}` no longer exists, and is ignored; remove it: {instead}"))
}

/// Returns the warning for this environment variable, if its key was removed.
pub(super) fn warning_for_variable(name: &str) -> Option<String> {
    let (path, _) = REMOVED_KEYS.iter().find(|(path, _)| keys::env_variable(path) == name)?;
    warning_for_key(path)
}

#[cfg(test)]
mod tests {
    use super::super::tests::layers_of_case;
    use super::*;

    #[test]
    fn a_removed_key_causes_a_warning_and_changes_nothing_wherever_it_is_set() {
        let usual = layers_of_case("").build().unwrap();
        for (path, _) in REMOVED_KEYS {
            assert!(keys::find(path).is_none(), "{path}");
            let in_environment = format!("#env {}=any", keys::env_variable(path));
            for case in [format!("{path} = \"any\""), in_environment, format!("#flag --set {path}=any")] {
                let layers = layers_of_case(&case);
                assert_eq!(layers.build().as_ref(), Ok(&usual), "{case}");
                let [warning] = layers.warnings.as_slice() else { panic!("{case}: {:?}", layers.warnings) };
                assert!(warning.to_string().contains(&format!("`{path}` no longer exists")), "{warning}");
            }
        }
    }
}
