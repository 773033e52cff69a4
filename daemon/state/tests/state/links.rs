//! Links between datacenters, and the permissions of their requests.

use crate::common::TestStore;
use konsul_state::{
    Command, FormCluster, IncomingLink, Level, Link, Outcome, Permissions, Resource, Rule, VERSION_OF_LINKS, WriteLink,
};
use proptest::prelude::*;
use proptest::sample::select;

#[test]
fn a_link_is_written_only_at_the_expected_index_and_ends_with_its_last_direction() {
    let node = TestStore::new();
    node.apply(1, &Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_LINKS }));
    let write = |at, name: &str, incoming, index| {
        let link = Link { datacenter: name.to_owned(), incoming, ..Link::default() };
        node.apply(at, &Command::Link(WriteLink { link, index, event: None })).0
    };
    let incoming = || Some(IncomingLink::default());
    assert_eq!(write(2, "dc2", incoming(), 0), Outcome::Written(true));
    assert_eq!(write(3, "DC2", incoming(), 0), Outcome::Written(false));
    assert_eq!(write(4, "dc2", None, 3), Outcome::Written(false));
    assert_eq!(node.store.view().unwrap().links().unwrap().len(), 1);
    assert_eq!(write(5, "dc2", None, 2), Outcome::Written(true));
    assert_eq!(node.store.view().unwrap().links().unwrap(), []);
}

const NAMES: [&str; 7] = ["", "a", "aa", "ab", "aab", "b", "ba"];

fn permissions() -> impl Strategy<Value = Permissions> {
    let rule = (select(&["key", "key_prefix"]), select(&NAMES), select(&["deny", "read", "list", "write"]))
        .prop_map(|(kind, name, level)| format!("{kind} {name:?} {{ policy = {level:?} }}\n"));
    (prop::collection::vec(rule, 0..6), any::<bool>()).prop_map(|(rules, needs_list_level)| {
        Permissions::from_rules(&Rule::parse(&rules.concat()).unwrap()).with_list_level(needs_list_level)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn an_intersection_allows_exactly_what_both_sides_allow(sides in [permissions(), permissions()]) {
        let both = sides[0].intersection(&sides[1]);
        assert_eq!(both, sides[1].intersection(&sides[0]));
        for name in NAMES.iter().flat_map(|name| [(*name).to_owned(), format!("{name}x")]) {
            let key = name.as_bytes();
            for level in [Level::Read, Level::Write] {
                let allows = |side: &Permissions| side.allows(Resource::Key, key, level);
                assert_eq!(allows(&both), sides.iter().all(allows), "{level:?} on {name:?}: {sides:?}");
            }
            let lists = |side: &Permissions| side.allows_listing(key);
            assert!(!lists(&both) || sides.iter().all(lists), "list of {name:?}: {sides:?}");
            let deletes = |side: &Permissions| side.allows_deleting_tree(key);
            assert_eq!(deletes(&both), sides.iter().all(deletes), "tree of {name:?}: {sides:?}");
        }
    }
}
