//! The mode of access control, as the API names it.

use konsul_api::acl::Mode;
use konsul_state::AclMode;

pub(crate) fn api_mode(mode: AclMode) -> Mode {
    match mode {
        AclMode::Off => Mode::Off,
        AclMode::Watch => Mode::Watch,
        AclMode::On => Mode::On,
    }
}
