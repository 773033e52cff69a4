//! The two forms of a problem's text that `summary` rearranges. Finders write them only through this module, which also reads them.

const MEMBER_PREFIX: &str = "the member ";
const EFFECT_SEPARATOR: &str = ": ";

/// Returns "the member n1 does not answer".
pub(super) fn about_member(name: &str, condition: &str) -> String {
    format!("{MEMBER_PREFIX}{name} {condition}")
}

/// Returns "n1 does not answer". Other texts stay as they are.
pub(super) fn without_member_prefix(text: &str) -> &str {
    text.strip_prefix(MEMBER_PREFIX).unwrap_or(text)
}

/// Returns "the state is full: writes fail".
pub(super) fn with_effect(condition: &str, effect: &str) -> String {
    format!("{condition}{EFFECT_SEPARATOR}{effect}")
}

/// Returns the arguments of [`with_effect`].
pub(super) fn split_effect(text: &str) -> Option<(&str, &str)> {
    text.split_once(EFFECT_SEPARATOR)
}

/// Returns "the state is full, so writes fail", which a colon may follow.
pub(super) fn as_one_clause(text: &str) -> String {
    text.replace(EFFECT_SEPARATOR, ", so ")
}
